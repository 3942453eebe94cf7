is_stopped() { grep -q '^State:.T' /proc/$1/status; }

$AF sh -c 'trap "echo caught; exit 7" USR1; : > a; while :; do sleep 0.02; done' &
await test -e a; kill -USR1 $!; wait $!; echo $?

$AF sh -c 'kill -STOP $$; echo continued' &
await is_stopped $!; echo stopped; kill -CONT $!; wait $!; echo $?

# Another process of the job ends each stop, once the caller has seen it.
for signal in CONT KILL; do
    $AF sh -c "(until test -e $signal.seen; do sleep 0.02; done; kill -$signal \$\$) & kill -STOP \$\$; echo continued" &
    await is_stopped $!; : > $signal.seen; wait $! 2> /dev/null; echo $?
done

# The next stop and its end may follow before home has heard of the first.
$AF sh -c 'sh -c "for n in \$(seq 50); do kill -STOP $$; kill -CONT $$; done"; echo survived'; echo $?

for signal in TERM KILL; do
    $AF sh -c "exec 9> lock; flock 9; : > $signal; exec sleep 1000" &
    await test -e $signal; kill -$signal $!; wait $! 2> /dev/null; echo $?
    flock lock echo released
done
