"""Opens a file with `O_NONBLOCK`, as tar does, for as long as the given command keeps replacing and opening it."""

import os, subprocess, sys

WRITER = """
import os
for _ in range(600):
    os.unlink("file")
    for flags in os.O_CREAT | os.O_EXCL, 0:
        file = os.open("file", os.O_RDWR | flags)
        os.write(file, b"x")
        os.close(file)
"""

open("file", "w").close()
writer, failures = subprocess.Popen([*sys.argv[1:], "python3", "-c", WRITER]), 0
while writer.poll() is None:
    try:
        os.close(os.open("file", os.O_RDONLY | os.O_NONBLOCK))
    except FileNotFoundError:
        pass
    except BlockingIOError:
        failures += 1
os.unlink("file")
print(writer.returncode, failures)
