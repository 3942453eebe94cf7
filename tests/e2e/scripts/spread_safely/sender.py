import fcntl, mmap, os, socket, sys
kind, file = sys.argv[0], os.memfd_create('flag', os.MFD_ALLOW_SEALING)
os.write(file, b'\1')
if kind == 'sealed':
    fcntl.fcntl(file, fcntl.F_ADD_SEALS, fcntl.F_SEAL_WRITE)
else:
    flag = mmap.mmap(file, 1)
if kind == 'immovable':
    # A process cannot move while it has a removed directory open.
    os.mkdir('gone'); os.open('gone', 0); os.rmdir('gone')
socket.send_fds(socket.socket(fileno=0), [b'.'], [file])
if kind == 'plain':
    while flag[0] != 2: pass
    flag[0] = 3
    while flag[0] != 4: pass
