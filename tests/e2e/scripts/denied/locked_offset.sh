# A guest holds a record lock, and `rule` keeps its deputy from seeking to the guest's offset.
mkfifo ready go
deny "$rule" afield run --on node python3 -c 'import fcntl, os
file = os.open("file", os.O_RDWR | os.O_CREAT)
fcntl.lockf(file, fcntl.LOCK_EX)
os.write(file, bytes(77))
os.write(3, b"\n")
input()
print(os.lseek(file, 0, os.SEEK_CUR))' 3> ready < go &
exec 3< ready 4> go
read -ru 3
afield move $! home >&2 || echo refused
echo >&4
wait $!
