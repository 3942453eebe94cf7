"""Runs each argument as Python code. After each it takes the name `step N`, and waits for SIGUSR1."""

import ctypes
import fcntl
import os
import signal
import subprocess
import sys

libc = ctypes.CDLL(None)
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGUSR1])


def read(name):
    with open(name) as file:
        return file.read()


def write(name, text, mode="w"):
    with open(name, mode) as file:
        file.write(text)


def begin():
    """Tells the test that the following calls may wait for home."""
    libc.prctl(15, b"step begun")


names = {"fcntl": fcntl, "os": os, "subprocess": subprocess, "read": read, "write": write, "begin": begin}
for number, code in enumerate(sys.argv[1:]):
    if number > 0:
        libc.prctl(15, f"step {number}".encode())
        signal.sigwait([signal.SIGUSR1])
    exec(code, names)
