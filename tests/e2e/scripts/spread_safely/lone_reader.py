import mmap, os, time
text = mmap.mmap(os.open(__file__, os.O_RDONLY), 6, prot=mmap.PROT_READ)
time.sleep(0.5)
print(text[:].decode())
