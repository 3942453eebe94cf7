"""Usage: changes.py SIDE SEED. Changes the directory `tree` at random, and prints the versions that SIDE has left there.

The side `list` changes nothing, and prints all versions.
"""

import os
import random
import shutil
import sys
from pathlib import Path

side = sys.argv[1]
generator = random.Random(side + sys.argv[2])


def remove(path: Path) -> None:
    if path.is_dir() and not path.is_symlink():
        shutil.rmtree(path)
    elif os.path.lexists(path):
        path.unlink()


def choose() -> Path:
    """Returns a path whose parent is a directory."""
    path = Path("tree")
    for _ in range(generator.randrange(1, 4)):
        if not path.is_dir():
            remove(path)
            path.mkdir()
        path /= generator.choice("abcd")
    return path


for step in range({"list": 0, "base": 60}.get(side, 12)):
    path, version = choose(), f"{side}{step};"
    action = generator.choice(["write", "write", "append", "remove", "rename", "link", "mkdir"])
    if action == "append" and path.is_file():
        with path.open("a") as file:
            file.write(version)
    elif action == "rename" and path.is_file():
        other = path.with_name(generator.choice("ef"))
        remove(other)
        path.rename(other)
    else:
        remove(path)
        if action == "link":
            path.symlink_to(version)
        elif action == "mkdir":
            path.mkdir()
        elif action != "remove":
            path.write_text(version)

paths = [Path(top, name) for top, _, names in os.walk(".") for name in names if top.startswith("./tree")]
versions = [os.readlink(path) if path.is_symlink() else path.read_text() for path in paths]
print(*sorted(version for version in versions if side == "list" or side in version), sep="\n")
