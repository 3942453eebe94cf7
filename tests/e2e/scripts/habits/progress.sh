export AFIELD_TEST_SHORT_TIMERS=progress
afield node add box me@box --options priority=normal
afield run --on box --node-volume v sh -c 'echo data >v/file'
mv bin/ssh bin/login
printf '#!/bin/sh\nuntil [ -e %s/open -o $1 = -G ]; do sleep 0.05; done; exec login "$@"\n' $PWD >bin/ssh
chmod +x bin/ssh

# shows TEXT COMMAND: the command shows TEXT while the file `open` is missing, and erases it afterwards.
shows() {
    rm -f open; : >screen
    TERM=xterm script -qfec "$2" /dev/null </dev/null >screen & terminal=$!
    await grep -aE "afield: $1 \([0-9]+ s\)" screen
    touch open; wait $terminal
    if grep -aP ' \(\d+ s\)(?!\r\e\[K)' screen; then exit 1; fi
}

# A copy waits for the lock on the record of copies.
afield node volumes box --copy v/file
flock "${XDG_STATE_HOME:-$HOME/.local/state}"/afield/copies/*.lock sh -c 'touch locked; until [ -e open ]; do sleep 0.05; done' &
await test -e locked
shows 'node box: copying from the volume.*' 'afield node volumes box --copy v/file'

afield agent stop
shows 'node box: connecting' 'afield run --on box true'
afield agent stop
shows 'node box: connecting' 'afield node volumes box'
shows 'testing 2 nodes' "afield node add 'lab[1-2]' --options priority=normal </dev/null"

# The quiet job has waited for longer than the other.
afield agent stop; rm open
TERM=xterm script -qfec 'afield run --quiet --on box true' /dev/null </dev/null >quiet & quiet=$!
shows 'node box: connecting' 'afield run --on box true'
wait $quiet; if grep -a connecting quiet; then exit 1; fi
