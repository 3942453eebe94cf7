"""Appends to a file and changes its mode, and looks at the result each time without `stat`."""
import os, sys, zlib

os.mkdir(sys.argv[1]); os.chdir(sys.argv[1])
os.close(os.open("log", os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o644))
for number in range(200):
    file = os.open("log", os.O_WRONLY | os.O_APPEND); os.write(file, b"line %d\n" % number * 9); os.close(file)
    file = os.open("log", os.O_RDONLY); print(zlib.crc32(os.read(file, 1 << 20))); os.close(file)
    for mode in 0o755, 0o644:
        os.chmod("log", mode); print(os.access("log", os.X_OK))
