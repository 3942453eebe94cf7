"""One of several processes that compete for the names in a directory. Prints the names that it has won.

Usage: race.py DIRECTORY SEED ROLE. The process with the role `maker` creates the directory.
"""

import os
import random
import sys
import time
from collections.abc import Callable

NAMES = 120
TURNS = 3

directory, seed, role = sys.argv[1:]


def write(name: str, flags: int, text: str) -> None:
    file = os.open(name, os.O_WRONLY | os.O_CREAT | flags, 0o644)
    os.write(file, text.encode())
    os.close(file)


def wins(claim: Callable[[str], None], name: str) -> bool:
    try:
        claim(name)
    except FileExistsError:
        return False
    return True


CLAIMS: list[Callable[[str], None]] = [
    os.mkdir,
    lambda name: os.symlink(role, name),
    lambda name: write(name, os.O_EXCL, role),
]

# All agree on how each name is claimed, but each has its own order.
common = random.Random(seed)
names = [(f"{directory}/{number}", common.choice(CLAIMS)) for number in range(NAMES)]
random.Random(seed + role).shuffle(names)

if role == "maker":
    assert not os.path.exists(directory) and directory not in os.listdir()
    os.mkdir(directory)
    for number in range(8):
        write(f"{directory}/first.{number}", os.O_EXCL, role)
else:
    write(f"{directory}.{role}", os.O_EXCL, "ready")
    while not os.path.exists(f"{directory}/first.7"):
        time.sleep(0.001)

won = [name for name, claim in names if wins(claim, name)]

for _ in range(TURNS):
    while not wins(os.mkdir, f"{directory}/turn"):
        time.sleep(0.001)
    counter = f"{directory}/counter"
    count = int(open(counter).read()) if os.path.exists(counter) else 0
    write(counter, os.O_TRUNC, str(count + 1))
    os.rmdir(f"{directory}/turn")

for number in range(8):
    write(f"{directory}/same.{number}", os.O_TRUNC, "same")
    write(f"{directory}/{role}.new", os.O_TRUNC, "moved")
    os.rename(f"{directory}/{role}.new", f"{directory}/moved.{number}")

print(*won, sep="\n", end="\n" if won else "")
