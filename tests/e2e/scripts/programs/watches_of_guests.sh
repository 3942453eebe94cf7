mkdir d
inotifywait -q -m -e create,modify,close_write,move,attrib,delete --format '%e %f' d > out &
p=$!
await eval 'grep -qs inotify /proc/$p/fdinfo/*'
$AF sh -c 'echo x > d/a; mv d/a d/b; chmod 600 d/b; rm d/b'
await grep -qs DELETE out
kill $p
wait $p
cat out
