import os, socket, subprocess, sys
kind = getattr(socket, 'SOCK_' + sys.argv[1])
ours, theirs = socket.socketpair(type=kind)
listener, client = socket.socket(socket.AF_UNIX), socket.socket(socket.AF_UNIX)
listener.bind(''); listener.listen(); client.connect(listener.getsockname())
ours.send(b'text')
for value, sender in enumerate([ours, ours, ours, client], 1): socket.send_fds(sender, [b'.'], [os.eventfd(value)])
subprocess.run(['afield', 'move', str(os.getpid()), 'node'], stdout=subprocess.DEVNULL, check=True)
assert theirs.recv(4, socket.MSG_PEEK) == theirs.recv(4, socket.MSG_PEEK) == theirs.recv(4) == b'text'
print(*(os.eventfd_read(socket.recv_fds(each, 1, 1)[1][0]) for each in [theirs, theirs, theirs, listener.accept()[0]]))
