# Checkpoints a command. Prints the loss that afield names, its status if it fails, and the command's output.
save() {
    "$@" < /dev/null > out 2> errors &
    await test -e ready -o -s errors
    afield checkpoint -o image $! 2>&1 | grep -oE 'multicast|packet filter' || echo $?
    touch go; wait $!; cat out errors; : > out
}

restore() { afield restore --on node2 image 2> why || cat why; cat out; }
