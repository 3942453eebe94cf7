import os, socket, tempfile
server, client = socket.socket(socket.AF_UNIX), socket.socket(socket.AF_UNIX)
server.bind('/tmp/socket'); server.listen(); client.connect(server.getsockname())
file = tempfile.TemporaryFile(buffering=0); file.write(b'passed')
socket.send_fds(client, [b'x'], [file.fileno()])
print(server.getsockname(), os.pread(socket.recv_fds(server.accept()[0], 1, 1)[1][0], 9, 0))
