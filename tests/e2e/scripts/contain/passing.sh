# A server copies between its client's standard descriptors, like an ssh master.
$AF python3 -Sc '
import os, socket
listener = socket.create_server("master", family=socket.AF_UNIX)
open("ready", "w").close()
client = listener.accept()[0]
source, target = socket.recv_fds(client, 1, 2)[1]
with open(target, "wb") as output:
    output.write(open(source, "rb").read())' &
await test -e ready

seq 100000 | $AF python3 -Sc '
import socket
master = socket.socket(socket.AF_UNIX)
master.connect("master")
socket.send_fds(master, [b"x"], [0, 1])
master.recv(1)' | cksum
wait $!
