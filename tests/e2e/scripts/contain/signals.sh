await() { until "$@"; do sleep 0.02; done; }
is_stopped() { grep -q '^State:.T' /proc/$1/status; }

$AF sh -c 'trap "echo caught; exit 7" USR1; : > a; while :; do sleep 0.02; done' &
await test -e a; kill -USR1 $!; wait $!; echo $?

$AF sh -c 'kill -STOP $$; echo continued' &
await is_stopped $!; echo stopped; kill -CONT $!; wait $!; echo $?

for signal in TERM KILL; do
    $AF sh -c "exec 9> lock; flock 9; : > $signal; exec sleep 1000" &
    await test -e $signal; kill -$signal $!; wait $! 2> /dev/null; echo $?
    flock lock echo released
done
