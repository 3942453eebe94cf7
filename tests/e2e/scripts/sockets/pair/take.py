import socket, time
peer = socket.socket(socket.AF_UNIX)
while True:
    try:
        peer.connect('place')
        break
    except OSError:
        time.sleep(0.01)
for _ in range(3):
    message, fds, flags, address = socket.recv_fds(peer, 1, 4)
    end = socket.socket(fileno=fds[0])
    print(end.type, end.recv(100))
    for i in range(50):
        end.sendall(b'question %d' % i)
        assert end.recv(100) == b'QUESTION %d' % i
    end.sendall(b'enough')
    end.close()
peer.send(b'y')
