# A guest shares its output file with this shell, and writes while its `session` can open no descriptor.
mkfifo ready go
exec 5> log
afield run --on node bash -c 'echo first; echo >&3; read; echo second; echo $? >&3; read; echo third' 3> ready < go >&5 &
exec 3< ready 4> go
read -ru 3
echo home >&5

limit=$($AS_NODE prlimit --pid $session --nofile --output SOFT --noheadings --raw)
$AS_NODE prlimit --pid $session --nofile=0:
echo >&4
read -ru 3 status
$AS_NODE prlimit --pid $session --nofile=$limit:

echo >&4
wait $!
echo $status
cat log
