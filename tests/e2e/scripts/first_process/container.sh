contain="unshare --pid --mount-proc --kill-child $AF"

# The job waits until its orphan has been reaped.
echo input | $contain bash -c 'cat; orphan=$(true & echo $!); while [ -e /proc/$orphan ]; do sleep 0.02; done; exit 7'
echo "status $?"

# A container is stopped by a signal to its first process.
$contain bash -c 'trap "echo stopping; exit 3" TERM; : > ready; while :; do sleep 0.02; done' &
await test -e ready
kill "$(pgrep -P $!)"
wait $!
echo "status $?"

# An entry script logs through the first process, and ends the container with it.
for leader in '' setsid; do
    unshare --pid --mount-proc --kill-child $leader $AF bash -c 'echo log > /proc/1/fd/1
        trap "echo stopping; exit 3" TERM; kill 1; while :; do sleep 0.02; done' | cat
done
