# Checkpoints family.py, whose child lists the directory d through the inherited descriptor 9.
mkdir d
start() { "$@" < /dev/null > out 2> errors & await test -L child; }
move_child() { afield move $(readlink child) node > why; }
save() { afield checkpoint --exit -o image $! > why 2>&1 || cat why; wait $! 2> /dev/null || touch go; }
# At home, and then on a node.
restore() { for option in '' --on=node2; do : > out; afield restore $option image 2> why || cat why; cat out; done; }
is_refused() { afield checkpoint -o image $! 2> why || grep -c "$1" why; touch go; wait $!; }
