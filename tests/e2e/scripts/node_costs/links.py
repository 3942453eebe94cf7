import os, sys
name = lambda number: os.readlink(f'/proc/self/fd/{number}')
file = os.open('a', os.O_CREAT)
print({name(file) for _ in range(int(sys.argv[1]))}, name(0), name(os.open('fifo', os.O_RDWR)))
os.rename('a', 'b'); print(name(file))
os.unlink('b'); print(name(file))
