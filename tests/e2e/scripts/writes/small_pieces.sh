$AF python3 -c 'import os
for flags in 0, os.O_APPEND:
    fd = os.open("f", os.O_WRONLY | os.O_CREAT | flags)
    for i in range(1000): os.write(fd, b"%05d" % i)
while True: pass' &
await eval '[ "$(stat -c %s f 2> /dev/null)" = 10000 ]'
kill $!
wait $!
echo $?
md5sum < f
