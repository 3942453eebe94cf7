python3 peer.py &
await test -s port
$AF bash -c 'exec 3<>/dev/tcp/127.0.0.1/$1; (trap - PIPE; yes >&3); echo $?' _ $(cat port) 2>&1 |
    sed 's/.*: //'
wait
rm port
