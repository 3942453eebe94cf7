"""A distant job queries a database in WAL mode, while home commits more often than a round trip takes."""

import sqlite3
import sys
import time

from common import PLACES, start

base = sqlite3.connect("base", timeout=60, isolation_level=None)
if sys.argv[1:]:
    counts = [base.execute("select count(*) from items").fetchall() for _ in range(20)]
    assert counts == sorted(counts)
    sys.exit()

base.executescript("pragma journal_mode = wal; pragma synchronous = off; create table items(a)")
reader = start(PLACES[1], "query", options=())
while reader.poll() is None:
    base.execute("insert into items values(1)")
    time.sleep(0.02)
assert reader.returncode == 0
