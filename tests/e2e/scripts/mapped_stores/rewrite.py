"""A job changes a large mapping twice, and a page that `write` has put in the cache. Then it changes every other byte."""

import os
import sys

from common import PLACES, read_ballast, start


def change(data, write):
    for offset in 7, 9:
        data[offset::4096] = bytes([offset]) * (len(data) // 4096)
    data[: 2 << 20 : 2] = bytes(1 << 20)
    write(b"w" * 4096)
    data[-5] = 0


if sys.argv[1:]:
    with open("ballast", "r+b", buffering=0) as file:
        mapped = read_ballast()
        change(mapped, lambda page: mapped.resize(len(mapped) + os.pwrite(file.fileno(), page, len(mapped))))
    sys.exit()

with open("ballast", "rb") as file:
    expected = bytearray(file.read())
change(expected, expected.extend)
assert start(PLACES[1], "change").wait() == 0
with open("ballast", "rb") as file:
    assert file.read() == expected
