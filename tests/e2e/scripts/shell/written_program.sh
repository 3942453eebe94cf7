cp /bin/sleep prog
$AF ./prog 30 &
executed() { for e in /proc/[0-9]*/exe; do [ $e -ef prog ] && return; done; }
await executed
true 2> /dev/null >> prog
echo $?
kill $!
wait $!
echo $?
await eval 'echo >> prog' 2> /dev/null
echo $?
