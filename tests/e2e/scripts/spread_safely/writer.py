import mmap, os, subprocess
flag = mmap.mmap(os.open('flag', os.O_RDWR), 1)
flag[0] = 0
with subprocess.Popen(['./worker', 'reader.py'], stdout=subprocess.PIPE) as reader:
    flag[0] = int(reader.stdout.readline()) + 1
print(reader.returncode)
