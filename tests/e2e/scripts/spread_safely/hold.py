import mmap, os
page = mmap.mmap(os.open('hold.py', os.O_RDWR), 1)
print(flush=True)
os.close(1)
os.read(0, 1)
