"""`times.py make` changes files, and records their attributes right after each change. `times.py check` compares those with the files."""

import json
import os
import sys


def describe(name):
    s = os.lstat(name)
    data = [s.st_size, s.st_blocks, s.st_atime_ns] if os.path.isfile(name) else []
    return [s.st_ino, s.st_mode, s.st_nlink, s.st_uid, s.st_mtime_ns, *data], s.st_ctime_ns


def change(number):
    name = f"d/{number}"
    with open(name, "ab" if number % 2 else "wb", 0) as file:
        file.write(bytes(number * 50))
        if number % 7 == 1:
            os.fchmod(file.fileno(), 0o751)
        if number % 7 == 2:
            file.truncate(0)
        if number % 14 == 0:
            os.pwrite(file.fileno(), b"after a small hole", 40000)
            os.pwrite(file.fileno(), b"inside it", 20476)
        if number % 100 == 4:
            os.pwrite(file.fileno(), b"after a hole", 1 << 20)
    if number % 7 == 3:
        os.utime(name)
    if number % 7 == 4:
        os.link(name, f"d/e/{number}")
    if number % 7 == 5:
        os.rename(name, name := f"d/e/{number}")
    if number % 50 == 6:
        os.mkdir(f"d/e/sub{number}")
    return name


def make():
    seen, order = {}, []
    os.makedirs("d/e")
    with open("shared", "r+b", 0) as shared:
        for number in range(300):
            # Files that nobody looks at, or that the job does not hold, keep their place in the order.
            order.append(name := change(number))
            if number % 3:
                seen[name] = describe(name)
            if number == 200:
                shared.write(b"x")
                order.append("shared")
            seen |= {directory: describe(directory) for directory in ["d", "d/e"]}
        os.fsync(shared.fileno())

    # Neither a listing nor an open for writing is a change.
    os.listdir("d")
    for name in list(seen)[-20:]:
        open(name, "r+b").close()
    print(json.dumps([seen, {name: describe(name) for name in seen}, order]))


def check():
    seen, again, order = json.load(sys.stdin)
    delays = [describe(name)[1] - ctime for name, (_, ctime) in seen.items()]
    assert min(delays) >= 0, delays

    for name, (attributes, _) in seen.items():
        assert describe(name)[0] == attributes and again[name] == seen[name], (name, seen[name], again[name], describe(name))
    times = [os.stat(name).st_mtime_ns for name in ["before", *order, "after"]]
    assert times == sorted(times), list(zip(order, times[1:]))


{"make": make, "check": check}[sys.argv[1]]()
