$AF $BIN/senders take > out &
p=$!
await test -s out
$BIN/senders send $p
wait $p
echo $?
cat out
