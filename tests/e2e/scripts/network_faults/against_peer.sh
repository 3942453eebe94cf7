python3 peer.py &
await test -s port
$AF python3 guest.py $(cat port)
s=$?
wait
echo $s
rm port
