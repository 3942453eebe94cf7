import mmap, os, socket, subprocess, sys
kind, (ours, theirs) = sys.argv[1], socket.socketpair()
with subprocess.Popen(['./worker', kind], stdin=theirs) as sender:
    [file] = socket.recv_fds(ours, 1, 1)[1]
    if kind == 'plain':
        flag = mmap.mmap(file, 1)
        flag[0] = 2
        while flag[0] != 3: pass
        flag[0] = 4
print(kind, sender.returncode, os.pread(file, 1, 0)[0])
