$BIN/meeting serve sink place > served &
await test -e place
exec 3<> /dev/tcp/127.0.0.1/$(cat place)
$AF python3 -c 'import socket
s = socket.socket(fileno=3)
print(s.family, s.type, s.getpeername()[0], s.getsockopt(socket.SOL_SOCKET, socket.SO_TYPE))
s.sendall(b"from the guest\n")
s.shutdown(socket.SHUT_WR)
'
wait
cat served
