$AF python3 -S stream.py &
afield=${AF%% *}

await test -s pids
read -r writer reader < pids
if [ -n "$AF" ]; then
    $afield move "$reader" node2 > /dev/null
    $afield move "$writer" home > /dev/null
fi
touch enough
wait $!
