mkfifo p
$AF bash -c 'echo another > /proc/$$/comm; cat /proc/$$/comm; echo ready; exec 3<>p; read <&3' > out &
S=$!
await grep -qs ready out
for i in $(seq 100); do
    grep -qx another /proc/$S/comm && echo renamed && break
    sleep 0.1
done
echo > p
wait $S
echo $?
cat out
rm p
