import mmap, os
file = os.open("sparse", os.O_CREAT | os.O_RDWR); os.ftruncate(file, 1 << 20)
memory = mmap.mmap(file, 0); memory[1 << 19] = 1
print(os.lseek(file, 0, os.SEEK_DATA) <= 1 << 19)
