"""Lists a directory after each change to it, and keeps one stream open throughout."""

import os
import sys

os.chdir(sys.argv[1])
old = sorted(os.listdir())
stream = None
for number in range(100):
    open(f"new{number}", "w").close()
    if number % 4 == 1:
        os.rename(f"new{number}", f"new{number - 1}")
    if number % 4 == 2:
        os.remove(f"new{number}")
    if number == 30:
        os.symlink("new0", "link")
        os.mkdir("directory")

    entries = sorted(os.scandir(), key=lambda entry: entry.name)
    new = [entry for entry in entries if not entry.name.startswith("old")]
    print(len(entries), [(entry.name, entry.is_symlink(), entry.is_dir()) for entry in new])
    assert all(entry.inode() == os.lstat(entry).st_ino for entry in new + entries[-3:])
    if number == 50:
        stream = os.scandir()
        streamed = [next(stream).name]

# The job no longer holds a directory that it has write-protected.
os.chmod(".", 0o500)
os.chmod(".", 0o755)
streamed += [entry.name for entry in stream]
assert sorted(name for name in streamed if name.startswith("old")) == old
assert len(streamed) == len(set(streamed))
