$AF $BIN/thread_ids join-state < /dev/null &> out & pid=$!
await test -e ready
if [[ $AF = *' run'* ]]; then
    { $BIN/afield checkpoint $pid -o $TMPDIR/saved --exit && { wait $pid; :; }; } &> $TMPDIR/log || cat $TMPDIR/log
    $BIN/afield restore $TMPDIR/saved --new-pid & pid=$!
fi
: > go
wait $pid && cat out && rm -f $TMPDIR/{log,saved}
