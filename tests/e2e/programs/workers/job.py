"""The workers inherit 16 MiB that cannot be compressed, and each changes some pages. One more child only waits."""
import mmap, multiprocessing.synchronize, os, random, sys, tempfile, time, zlib

heap = bytearray(random.Random(1).randbytes(16 << 20))
shared = mmap.mmap(-1, 1 << 20) if 'shared' in sys.argv else None

if os.fork() == 0:
    while not os.path.exists('enough'):
        time.sleep(0.1)
    os._exit(0)

for n in range(1, int(sys.argv[1]) + 1):
    if os.fork() == 0:
        lock = multiprocessing.Lock() if 'lock' in sys.argv else None
        maps = open('/proc/self/maps') if 'reading' in sys.argv else None
        if maps:
            maps.readline()
        open(f'started.{os.getpid()}', 'w').close()
        heap[n << 12::1 << 20] = bytes([n]) * 16
        while not os.path.exists('enough'):
            zlib.crc32(heap)
            if maps and os.path.exists('close'):
                maps.close()
            if os.path.exists('batches'):
                with tempfile.TemporaryFile(dir='/dev/shm') as batch:
                    batch.truncate(1 << 12)
                    mmap.mmap(batch.fileno(), 0).close()
        os.write(1, b'%d %d\n' % (n, zlib.crc32(heap)))
        os._exit(n)

print(sorted(os.wait()[1] for _ in range(n + 1)))
