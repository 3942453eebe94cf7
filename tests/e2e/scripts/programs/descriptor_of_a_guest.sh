$AF sleep 100 &
p=$!
await eval '[ "$(cat /proc/$p/comm)" = sleep ]'
$BIN/descriptors_of_processes $p
wait $p
echo $?
