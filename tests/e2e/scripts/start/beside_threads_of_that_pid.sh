cat > choose <<'END'
. "$HELPERS"
echo 4194304 > /proc/sys/kernel/pid_max
mkfifo go
$AF python3 threads.py > up & await test -s up
for i in $(cat up); do echo $((i - 1)) > /proc/sys/kernel/ns_last_pid; $AF true || echo $?; done
echo > go; wait
eval $STOP_AGENT
END
unshare -Urpf --mount-proc bash choose
echo $?
rm go up choose
