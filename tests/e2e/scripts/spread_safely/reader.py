import mmap, os
flag = mmap.mmap(os.open('flag', os.O_RDONLY), 1, prot=mmap.PROT_READ)
print(flag[0], flush=True)
while not flag[0]: pass
