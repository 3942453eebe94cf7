$BIN/meeting serve sink place > served &
await test -e place
$AF bash -c 'exec 3<>/dev/tcp/127.0.0.1/$(cat place) && echo connected >&3; exec 3>&-'
wait
cat served
(exec 3<> /dev/tcp/127.0.0.1/1) 2>&1 | grep -o refused
$AF bash -c '(exec 3<>/dev/tcp/127.0.0.1/1) 2>&1 | grep -o refused'
