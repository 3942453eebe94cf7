import socket, threading
listener = socket.socket(socket.AF_UNIX)
listener.bind('place')
listener.listen()
peer, _ = listener.accept()
for kind in socket.SOCK_STREAM, socket.SOCK_SEQPACKET, socket.SOCK_DGRAM:
    own, other = socket.socketpair(socket.AF_UNIX, kind)
    own.settimeout(60)
    own.send(b'already there')
    def talk():
        while (question := own.recv(100)) != b'enough': own.sendall(question.upper())
    thread = threading.Thread(target=talk)
    thread.start()
    socket.send_fds(peer, [b'x'], [other.fileno()])
    other.close()
    thread.join()
    print(kind, own.type, own.family, own.getsockname())
    own.close()
print(peer.recv(1))
