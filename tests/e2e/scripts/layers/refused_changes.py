import errno, fcntl, os
f = 'a/ro/file'; fd = os.open(f, os.O_RDONLY); open('new', 'w').close()
def fails(*calls):
    for call in calls:
        try: eval(call); yield call
        except OSError as error: yield errno.errorcode[error.errno]
print(*set(fails("open(f, 'a')", "open('link', 'w')", "open(f'/proc/self/fd/{fd}', 'w')", "os.open(f, os.O_TRUNC)",
    "os.truncate(f, 0)", "os.fchmod(fd, 0)", "os.utime(f)", "os.unlink(f)", "os.rename(f, 'x')", "os.rename('new', f)",
    "os.mkdir('a/ro/x')", "os.rmdir('a/ro/dir')", "os.symlink('x', 'a/ro/x')", "os.mkfifo('a/ro/x')",
    "os.link('new', 'a/ro/x')", "os.setxattr(f, 'user.x', b'')", "os.open('a/ro', os.O_TMPFILE | os.O_RDWR)")))
print(*fails("os.link(f, 'x')", "os.rename('a', 'b')", "os.mkdir('a/ro/dir')"), os.access(f, os.W_OK), os.read(fd, 4))
