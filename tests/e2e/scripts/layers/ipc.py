import ctypes, os, socket, struct
os.mkdir('d'); os.chdir('d')
for name in 'relative', os.path.abspath('absolute'):
    server, client = socket.socket(socket.AF_UNIX), socket.socket(socket.AF_UNIX)
    assert not os.path.exists(name)
    server.bind(name); server.listen(); client.connect(server.getsockname())
    assert server.getsockname() == name and os.path.exists(name)
    with open('file', 'w') as file: file.write('data')
    socket.send_fds(client, [b'x'], [os.open('.', os.O_RDONLY)])
    assert 'file' in os.listdir(socket.recv_fds(server.accept()[0], 1, 1)[1][0])
datagrams = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
datagrams.bind('datagrams'); datagrams.sendto(b'x', 'datagrams'); assert datagrams.recv(1) == b'x'
libc = ctypes.CDLL(None); events = libc.inotify_init()
assert libc.inotify_add_watch(events, b'.', 0x100) > 0
os.mkfifo('fifo'); assert os.read(events, 4096)
fifo = os.open('fifo', os.O_RDWR); os.write(fifo, b'x'); assert os.read(fifo, 1) == b'x'
acl = struct.pack('<I' + 'HHi' * 3, 2, 1, 7, -1, 4, 0, -1, 32, 0, -1)
os.setxattr('file', 'system.posix_acl_access', acl); assert os.stat('file').st_mode & 0o777 == 0o700
assert all(map(os.isatty, os.openpty()))
