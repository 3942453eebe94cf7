import mmap, os
data = os.urandom(4000000)
out = os.open('out', os.O_RDWR | os.O_CREAT)
os.ftruncate(out, len(data))
with mmap.mmap(out, 0) as mapped:
    mapped[:] = data
os.fsync(out)
os.posix_fadvise(out, 0, 0, os.POSIX_FADV_DONTNEED)
assert os.pread(out, 5000000, 0) == data
open('gate').read()
open('done').read()
assert os.pread(out, 8, 0) == b'home' + data[4:8]
