"""`order.py OUTPUTS SOURCES` changes files in both directories in turn, and checks that their times have that order."""

import os
import sys
import time

# The times of files may trail the clock by a tick or two.
TICKS_NS = 20_000_000

outputs, sources = sys.argv[1:]


def write(name, mode="w"):
    with open(name, mode) as file:
        file.write("text")
    return name


def replace(name):
    os.rename(write(f"{name}.new"), name)
    return name


changes = []
for number in range(1, 41):
    # The job holds none of these directories at first.
    for edit in [
        lambda n: write(f"{sources}/a/f{n}"),
        lambda n: write(f"{sources}/a/b/f{n}", "a"),
        lambda n: replace(f"{sources}/c/new{n}"),
    ]:
        changes.append((time.time_ns(), edit(number), time.time_ns()))
        changes.append((time.time_ns(), write(f"{outputs}/{len(changes)}"), time.time_ns()))

previous = 0
for before, name, after in changes:
    mtime = os.stat(name).st_mtime_ns
    assert max(previous, before - TICKS_NS) <= mtime <= after, (name, previous, before, mtime, after)
    previous = mtime
