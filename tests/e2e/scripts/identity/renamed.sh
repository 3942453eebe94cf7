$AF perl -e '$| = 1; $0 = "another name"; print "ready\n"; sleep 100' > out &
S=$!
await grep -qs ready out
cat /proc/$S/comm
for i in $(seq 100); do
    [ "$(tr -d '\0' < /proc/$S/cmdline)" = 'another name' ] && echo renamed && break
    sleep 0.1
done
kill $S
wait $S
echo $?
