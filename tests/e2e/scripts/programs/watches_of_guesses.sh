mkfifo go
$AF sh -c 'echo > up; read x < go; test -d d; test -e d/none' &
j=$!
await test -e up
mkdir d
inotifywait -q -m --format '%e %f' d > out &
p=$!
await eval 'grep -qs inotify /proc/$p/fdinfo/*'
echo x > d/a
echo > go
wait $j
mkdir d/z
rmdir d/z
await grep -qs DELETE out
kill $p
wait $p
grep -v ISDIR out
rm out
