# Compares the output of restored.py after a restore with its native output.

# save KIND [LAUNCHER...]
save() {
    touch go; python3 restored.py $1 9< /usr > native; rm go ready
    { "${@:2}" python3 restored.py $1 < /dev/null > out 2> errors & } 9< /usr
    await test -e ready
    afield checkpoint --exit -o image $! > why 2>&1 || cat why
    wait $! 2> /dev/null || touch go
}

compare() { : > out; afield restore "$@" image 2> why || cat why; diff native out; }
