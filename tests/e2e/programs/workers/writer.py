"""writer.py SIZE RATE. Rewrites SIZE MiB at RATE MiB per second until the file `enough` exists, and checks each page.

Fails if it has been paused for half as long as it takes to write them all.
"""
import os, sys, time

size, rate = int(sys.argv[1]), int(sys.argv[2])
data, pages = bytearray(os.urandom(size << 20)), size << 8
data[::4096] = bytes(pages)
open(f'started.{os.getpid()}', 'w').close()

count, longest, last = 0, 0, time.monotonic()
while count % 1024 or not os.path.exists('enough'):
    laps, page = divmod(count, pages)
    assert data[page << 12] == laps % 256
    data[page << 12] = (laps + 1) % 256
    count += 1
    if count % (4 * rate) == 0:
        time.sleep(1 / 64)
        longest, last = max(longest, time.monotonic() - last), time.monotonic()
print(f'the longest pause took {longest:.2f} s')
sys.exit(longest > size / rate / 2)
