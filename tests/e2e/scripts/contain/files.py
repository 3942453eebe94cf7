"""Prints what `epoll` and `F_GETLK` say about home's files. Standard input is a regular file."""
import errno, fcntl, os, select, struct

poller = select.epoll()
created = os.open("lock", os.O_RDWR | os.O_CREAT)
for file in 0, created, created, os.open("/etc/passwd", os.O_RDONLY), os.open(".", os.O_RDONLY), os.pipe()[0]:
    try:
        print(poller.register(file, select.EPOLLIN))
    except OSError as error:
        print(errno.errorcode[error.errno], select.select([file], [], [])[0] == [file])
print(poller.poll(0))

holders = {os.getpid(): "first"}
fcntl.lockf(created, fcntl.LOCK_EX, 10, 0)
if os.fork() == 0:
    holders[os.getpid()] = "second"
    fcntl.lockf(created, fcntl.LOCK_SH, 0, 20)
    if os.fork() == 0:
        fcntl.lockf(created, fcntl.LOCK_SH, 0, 20)
        for start in 5, 15, 25:
            answer = fcntl.fcntl(created, fcntl.F_GETLK, struct.pack("hhqqi4x", fcntl.F_WRLCK, 0, start, 1, 0))
            *lock, pid = struct.unpack("hhqqi4x", answer)
            print(lock, holders.get(pid, pid))
        os._exit(0)
os.wait()
