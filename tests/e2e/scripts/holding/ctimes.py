"""Rewrites a file with the same size and mtime, and checks that its ctime shows that."""

import os
import time

# Longer than a tick of any kernel's clock.
TICK_SECONDS = 0.011

previous = 0
with open("shared", "r+b", 0) as shared:
    for number in range(60):
        # A job does not hold this file, so a write to it leaves the following changes without dates.
        if number % 2:
            shared.write(b"x")
        with open("output", "w") as file:
            file.write(f"{number:02}")
        os.utime("output", (10**9, 10**9))
        ctime = os.stat("output").st_ctime_ns
        assert ctime > previous, (number, previous, ctime)
        previous = ctime
        time.sleep(TICK_SECONDS)
