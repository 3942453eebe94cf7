"""Increments the number in the file `counter` under a lock. Usage: count.py flock|lockf holder|rival

The holder keeps the file open and counts until the file `stop` exists. The rival opens it for each of three turns, whenever the
holder has counted long enough to have a lease. Both print how often they have counted.
"""

import fcntl
import os
import sys
import time

lock = getattr(fcntl, sys.argv[1])


def increment(file: int) -> None:
    lock(file, fcntl.LOCK_EX)
    os.pwrite(file, b"%9d" % (int(os.pread(file, 9, 0)) + 1), 0)
    lock(file, fcntl.LOCK_UN)


def is_leased() -> bool:
    inode = os.stat("counter").st_ino
    return any("LEASE" in line and "WRITE" in line and f":{inode} " in line for line in open("/proc/locks"))


turns = 0
if sys.argv[2] == "holder":
    file = os.open("counter", os.O_RDWR)
    while not os.path.exists("stop"):
        increment(file)
        turns += 1
        time.sleep(0.0005)
else:
    for turns in range(1, 4):
        while not is_leased():
            time.sleep(0.002)
        file = os.open("counter", os.O_RDWR)
        increment(file)
        os.close(file)
    open("stop", "w").close()
print(turns)
