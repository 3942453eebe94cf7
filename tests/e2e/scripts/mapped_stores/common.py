"""Starts copies of the calling script at home and on the nodes."""

import mmap
import os
import subprocess
import sys

PLACES = [None, os.environ["NODE"], "node2"]


def start(place, *arguments, options=("--stay",), **more):
    prefix = ["afield", "run", *options, "--on", place] if place else []
    command = [*prefix, sys.executable, "-Bu", sys.argv[0], *map(str, arguments)]
    return subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, **more)


def read_ballast():
    """Reads an unrelated mapping, which uses up the node's memory for snapshots."""
    with open("ballast", "r+b") as file:
        ballast = mmap.mmap(file.fileno(), 0)
    assert all(ballast[::4096])
    return ballast
