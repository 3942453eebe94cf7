import mmap, os
file = os.open("punched", os.O_CREAT | os.O_RDWR); os.ftruncate(file, 12288)
memory = mmap.mmap(file, 0); memory[:] = b"x" * 12288
assert os.system("fallocate -p -o 512 -l 8192 punched") == 0
memory[:8400] = b"x" * 8400
