$BIN/senders take > out &
p=$!
await test -s out
$AF $BIN/senders send $p
wait $p
echo $?
cat out
