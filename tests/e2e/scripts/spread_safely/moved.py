import mmap, os, subprocess
subprocess.run(['afield', 'move', str(os.getpid()), 'node'], stdout=2, check=True)
os.mkdir('gone'); os.open('gone', 0); os.rmdir('gone')
mmap.mmap(os.open('moved.py', os.O_RDWR), 1)
