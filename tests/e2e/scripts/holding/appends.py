"""Appends to files and changes their modes, and looks at the result each time without `stat`.

Only a creation renews the node's lease on home's free space, and an append that has to wait ends its copy of the file. With a
single file, the number of waits would therefore depend on the machine's speed.
"""
import os, sys, zlib

os.mkdir(sys.argv[1]); os.chdir(sys.argv[1])
for number in range(200):
    log = f"log{number // 4}"
    if number % 4 == 0: os.close(os.open(log, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o644))
    file = os.open(log, os.O_WRONLY | os.O_APPEND); os.write(file, b"line %d\n" % number * 200); os.close(file)
    file = os.open(log, os.O_RDONLY); print(zlib.crc32(os.read(file, 1 << 20))); os.close(file)
    for mode in 0o755, 0o644:
        os.chmod(log, mode); print(os.access(log, os.X_OK))
