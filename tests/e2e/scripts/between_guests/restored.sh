$AF python3 memory.py hold > held &
pid=$!
afield=${AF%% *}

await test -e step1
if [ -n "$AF" ]; then
    $afield checkpoint $pid --exit -o "$TMPDIR/saved" > /dev/null 2>&1
    wait $pid 2> /dev/null
    $afield restore "$TMPDIR/saved" &
    pid=$!
fi
touch go1 go2 go3
wait $pid
echo $?
rm -f "$TMPDIR/saved"
cat held
