# A guest shares its output file with this shell, and writes while its `session` can open no descriptor.
mkfifo ready go
exec 5> log
afield run --on node python3 -c 'import os
os.write(1, b"first\n")
os.write(3, b"\n")
os.read(0, 1)
try:
    os.write(1, b"second\n")
    os.write(3, b"written\n")
except OSError:
    os.write(3, b"failed\n")
os.read(0, 1)
os.write(1, b"third\n")' 3> ready < go >&5 &
exec 3< ready 4> go
read -ru 3
echo home >&5

limit=$($AS_NODE prlimit --pid $session --nofile --output SOFT --noheadings --raw)
# A limit of 0 would also make `poll` fail.
$AS_NODE prlimit --pid $session --nofile=8:
echo >&4
read -ru 3 status
$AS_NODE prlimit --pid $session --nofile=$limit:

echo >&4
wait $!
echo $status
cat log
