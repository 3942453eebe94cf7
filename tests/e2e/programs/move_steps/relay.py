"""relay.py PORT FAULT: relays a link on loopback, and causes FAULT during the move of the pid that `victim` links to."""

import os
import select
import signal
import socket
import sys
import time
from pathlib import Path

# Only a process's memory makes a link carry this much.
MEMORY_BYTES = 1 << 20


def is_deputy(pid):
    return os.readlink(f"/proc/{pid}/exe").endswith("/afield")


def descendants(pid):
    for children in Path(f"/proc/{pid}/task").glob("*/children"):
        try:
            found = children.read_text().split()
        except OSError:
            continue
        for child in found:
            yield int(child)
            yield from descendants(child)


def kill_copy(pid, _):
    """The process becomes a deputy in the commit, before the order to run is sent."""
    if not is_deputy(pid):
        return False
    (copy,) = (other for other in descendants(sys.argv[3]) if Path(f"/proc/{other}/comm").read_text() == "holder\n")
    os.kill(copy, signal.SIGKILL)
    while Path(f"/proc/{copy}").exists():
        time.sleep(0.01)
    return True


def stall(_, count):
    if count > MEMORY_BYTES:
        Path("struck").touch()
        signal.pause()


def signals(pid, count):
    """Sends one signal during the pause, and another once the deputy has executed the program."""
    if count <= MEMORY_BYTES:
        return False
    os.kill(pid, signal.Signals[sys.argv[3]])
    if not os.fork():
        while is_deputy(pid):
            time.sleep(0.0002)
        os.kill(pid, signal.Signals[sys.argv[4]])
        Path("struck").touch()
        os._exit(0)
    return True


listener = socket.create_server(("127.0.0.1", 0))
print(listener.getsockname()[1], flush=True)
fault, peers, count, victim = globals()[sys.argv[2]], {}, 0, Path("victim")
while True:
    end = select.select([listener, *peers], [], [])[0][0]
    if end is listener:
        home, node = listener.accept()[0], socket.create_connection(("127.0.0.1", int(sys.argv[1])))
        peers.update({home: node, node: home})
        for end in home, node:
            end.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    elif data := end.recv(1 << 16):
        if fault and victim.is_symlink():
            count += len(data)
            if fault(int(os.readlink(victim)), count):
                fault = None
        peers[end].sendall(data)
    else:
        del peers[peers.pop(end)]
