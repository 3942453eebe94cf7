"""`times.py make` changes files, and records their attributes right after each change. `times.py check` compares those with the files."""
import json
import os
import sys
import time


def describe(name):
    s = os.lstat(name)
    data = [s.st_size, s.st_blocks, s.st_atime_ns] if os.path.isfile(name) else []
    return [s.st_ino, s.st_mode, s.st_nlink, s.st_uid, s.st_mtime_ns, *data], s.st_ctime_ns


def make():
    seen, order = {}, []
    os.makedirs("d/e")
    with open("shared", "r+b", 0) as shared:
        for number in range(300):
            name = f"d/{number}"
            with open(name, "wb", 0) as file:
                file.write(bytes(number * 50))
                if number % 7 == 1:
                    os.fchmod(file.fileno(), 0o751)
                if number % 7 == 2:
                    file.truncate(0)
                if number % 100 == 3:
                    os.pwrite(file.fileno(), b"after a hole", 1 << 20)
            if number % 7 == 3:
                os.utime(name)
            if number % 7 == 4:
                os.link(name, f"d/e/{number}")
            if number % 7 == 5:
                os.rename(name, name := f"d/e/{number}")
            if number % 50 == 6:
                os.mkdir(f"d/e/sub{number}")

            # Files that nobody looks at, or that the job does not hold, keep their place in the order.
            order.append(name)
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
    assert seen == {name: describe(name) for name in seen}
    assert os.stat("d").st_mtime_ns <= time.time_ns()
    print(json.dumps([seen, order]))


def check():
    seen, order = json.load(sys.stdin)
    for name, (attributes, ctime) in seen.items():
        assert describe(name)[0] == attributes and describe(name)[1] >= ctime, (name, attributes, ctime, describe(name))
    times = [os.stat(name).st_mtime_ns for name in ["before", *order, "after"]]
    assert times == sorted(times), list(zip(order, times[1:]))


{"make": make, "check": check}[sys.argv[1]]()
