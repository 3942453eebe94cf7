import os
def show(call, *arguments, **options):
    try: s = call(*arguments, **options); return *s[:7], s.st_mtime_ns, s.st_ctime_ns, s.st_blocks, s.st_blksize, s.st_rdev
    except OSError as error: return error.errno
names = 'd d/ d/. d/e/.. d/e/../f d/f d/f/ d/f/. d/f/x d/g d/l d/m d/m/ d/m/../f d/p d/none d/none/x /usr/bin/env d/.. / .'.split()
names += [start + name for start in ('d/', os.getcwd() + '/d/') for name in 'a/u a/../f m/u l/ l/x o n s'.split()]
d, f = os.open('d', 0), os.open('d/f', 0)
for _ in range(50):
    results = [(show(os.stat, name), show(os.lstat, name), show(os.stat, name[2:], dir_fd=d)) for name in names]
    results += show(os.fstat, f), show(os.fstat, d)
print(*results, sep='\n')
