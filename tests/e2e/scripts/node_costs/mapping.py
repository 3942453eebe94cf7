import mmap, os, sys
lock, out = open('lock', 'w+'), open('out', 'w+')
out.truncate(1)
memory = mmap.mmap(out.fileno(), 1)
if sys.argv[1] == 'closed': memory.close(); out.close()
for _ in range(100): os.mkdir('d'); os.rmdir('d')
