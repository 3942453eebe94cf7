"""relay.py PORT: relays a link on loopback. Once the file `moving` exists, it stalls in the middle of a process's memory."""

import select
import signal
import socket
import sys
from pathlib import Path

# Only a process's memory makes a link carry this much.
MEMORY_BYTES = 1 << 20

listener = socket.create_server(("127.0.0.1", 0))
print(listener.getsockname()[1], flush=True)
peers, count = {}, 0
while True:
    end = select.select([listener, *peers], [], [])[0][0]
    if end is listener:
        home, node = listener.accept()[0], socket.create_connection(("127.0.0.1", int(sys.argv[1])))
        peers.update({home: node, node: home})
        for end in home, node:
            end.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    elif data := end.recv(1 << 16):
        if Path("moving").exists():
            count += len(data)
        if count > MEMORY_BYTES:
            Path("struck").touch()
            signal.pause()
        peers[end].sendall(data)
    else:
        del peers[peers.pop(end)]
