#!/usr/bin/python3
"""A mock of srun. It logs to $WORK/events, and takes the files `grant` and `limit` there as the scheduler's decisions."""

import argparse
import os
import select
import signal
import subprocess
import sys
import time

parser = argparse.ArgumentParser()
parser.add_argument("--unbuffered", action="store_true")
for option in "ntasks", "cpu-bind", "job-name", "cpus-per-task", "mem", "time", "signal":
    parser.add_argument(f"--{option}")
parser.add_argument("command")
options = parser.parse_args()
os.chdir(os.environ["WORK"])


def log(event):
    with open("events", "a") as events:
        print(event, file=events)


def withdraw(*_):
    log("withdrawn")
    sys.exit(1)


signal.signal(signal.SIGTERM, withdraw)
log("queued")
print("srun: job 7 queued and waiting for resources", file=sys.stderr)
while not os.path.exists("grant"):
    time.sleep(0.02)
log("granted")
task = subprocess.Popen(options.command, stdout=subprocess.PIPE, bufsize=0)
held = b""
while True:
    if os.path.exists("limit"):
        os.remove("limit")
        task.send_signal(signal.Signals["SIG" + (options.signal or "KILL").split("@")[0]])
    if select.select([task.stdout], [], [], 0.05)[0]:
        if not (piece := task.stdout.read(65536)):
            break
        held += piece
        count = len(held) if options.unbuffered else held.rfind(b"\n") + 1
        sys.stdout.buffer.write(held[:count])
        sys.stdout.buffer.flush()
        held = held[count:]
