import mmap, os, random
def apply(path):
    random.seed(1); fd = os.open(path, os.O_RDWR | os.O_CREAT)
    for _ in range(300):
        at, data = random.randrange(3 << 19), random.randbytes(random.randrange(1, 9000))
        kind = random.randrange(12)
        if kind == 0: os.truncate(path, at)
        elif kind == 1: os.posix_fallocate(fd, at, len(data))
        elif kind < 5:
            with open(path, 'wb' if kind == 2 else 'ab') as file: file.write(data)
        elif kind < 8 and at + len(data) <= os.fstat(fd).st_size:
            with mmap.mmap(fd, 0) as view: view[at:at + len(data)] = data
        else: os.pwrite(fd, data, at)
        if random.randrange(8) == 0:
            os.posix_fadvise(fd, 0, 0, os.POSIX_FADV_DONTNEED); yield hash(os.pread(fd, 1 << 22, 0))
print(list(apply('/tmp/file')) == list(apply('file')))
