$AF $BIN/thread_ids $LAYOUT & pid=$!
await test -e ready
if [[ $AF = *' run'* ]]; then
    if why=$($BIN/afield move $pid home 2>&1); then
        [ $LAYOUT != unknown ] || echo moved
    else
        [[ $LAYOUT = unknown && $why = *'thread layout'* ]] || echo "$why"
    fi
fi
: > go
wait $pid
