python3 opener.py &
await test -e up
for i in 1 2 3 4 5; do $AF ./compare a b c d || echo $?; done
kill $!
wait
rm up
