import os, select, socket, subprocess
listener, client = socket.socket(socket.AF_UNIX), socket.socket(socket.AF_UNIX)
listener.bind(''); listener.listen(); client.connect(listener.getsockname())
with select.epoll() as poll:
    for _ in 'parent', 'child': socket.send_fds(client, [b'.'], [poll.fileno()])
subprocess.run(['afield', 'move', str(os.getpid()), 'node'], stdout=subprocess.DEVNULL, check=True)
connection, child = listener.accept()[0], os.fork()
assert socket.recv_fds(connection, 1, 1)[1]
if child: print(os.wait()[1])
