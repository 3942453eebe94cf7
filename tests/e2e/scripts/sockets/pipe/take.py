import os, socket, time
from multiprocessing import reduction
peer = socket.socket(socket.AF_UNIX)
while True:
    try:
        peer.connect('place')
        break
    except OSError:
        time.sleep(0.01)
message, fds, flags, address = socket.recv_fds(peer, 1, 4)
print(message, len(fds))
os.write(fds[0], b'from home')
os.close(fds[0])
peer.send(b'x')
with open(reduction.recv_handle(peer), 'rb') as pipe:
    print(pipe.read())
peer.send(b'y')
