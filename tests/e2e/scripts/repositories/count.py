"""Increments two counters in .git under locks of git's kind, and logs each step."""

import os
import sys
from pathlib import Path

os.chdir("main/.git")
Path(f"../../{sys.argv[1]}.ready").touch()
while not (Path("../../home.ready").exists() and Path("../../job.ready").exists()):
    os.sched_yield()

for _ in range(100):
    for counter in Path("counter"), Path("refs/heads/counter"):
        lock = counter.with_suffix(".lock")
        while True:
            try:
                file = lock.open("x")
                break
            except FileExistsError:
                os.sched_yield()
        with file, Path("logs/counter").open("a") as log:
            file.write(str(int(counter.read_text()) + 1 if counter.exists() else 1))
            log.write(f"{counter}\n")
        lock.rename(counter)
