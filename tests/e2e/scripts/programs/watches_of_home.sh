mkdir d
$AF inotifywait -q -m --format '%e %f' d > out 2> err &
p=$!
await eval '$AF true && grep -qs inotify /proc/$p/fdinfo/*'
echo x > d/a
mv d/a d/b
chmod 600 d/b
rm d/b
await grep -qs DELETE out
kill $p
wait $p
echo $?
grep -v ISDIR out
cat err
rm out
