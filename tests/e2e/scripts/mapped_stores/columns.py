"""Home and two nodes fill different columns of NumPy's mapped tables. A fourth writer is killed meanwhile."""

import itertools
import sys

import numpy

from common import PLACES, read_ballast, start

ROWS = 1 << 13


def tables(inherited):
    return [numpy.memmap("floats", "f8", shape=(ROWS, 4)), numpy.memmap(inherited, "u1", shape=(ROWS, 4))]


def values(table, turn):
    return ((numpy.arange(ROWS) + turn) % 250 + 1.1).astype(table.dtype)


if sys.argv[1:]:
    column, descriptor = map(int, sys.argv[1:])
    ballast = column == 1 and read_ballast()
    mapped = tables(open(descriptor, "r+b"))
    print("ready")
    sys.stdin.read()
    for turn in range(3) if column < 3 else itertools.count():
        for table in mapped:
            assert turn == 0 or (table[:, column] == values(table, turn - 1)).all()
            table[:, column] = values(table, turn)
            table.flush()
        print(turn)
    sys.exit()

open("floats", "wb").close()
inherited = open("bytes", "w+b")
mapped, descriptor = tables(inherited), inherited.fileno()
writers = []
for column, place in enumerate(PLACES + PLACES[2:]):
    # NumPy seeks in the shared descriptor, so they start in turn.
    writers.append(start(place, column, descriptor, pass_fds=[descriptor]))
    assert writers[-1].stdout.readline()
for writer in writers:
    writer.stdin.close()
assert writers[3].stdout.readline()
writers[3].kill()

assert [writer.wait() for writer in writers] == [0, 0, 0, -9]
for table in mapped:
    assert [(table[:, column] != values(table, 2)).sum() for column in range(3)] == [0, 0, 0]
