"""A guest commits to a database in WAL mode, while a process at home reads it without pause."""

import os
import sqlite3
import subprocess
import sys

base = sqlite3.connect("base", timeout=60, isolation_level=None)
base.execute("pragma synchronous = off")
if sys.argv[1:]:
    for _ in range(150):
        base.execute("begin immediate")
        base.executemany("insert into items values(?)", [("x" * 300,)] * 10)
        base.execute("update total set n = n + 10")
        base.execute("commit")
    sys.exit()

base.executescript("pragma journal_mode = wal; create table items(a); create table total as select 0 as n")
writer = subprocess.Popen([*os.environ["AF"].replace(" run ", " run --stay ").split(), "python3", sys.argv[0], "write"])
try:
    while writer.poll() is None:
        last, total = base.execute("select (select max(rowid) from items), (select n from total)").fetchone()
        assert (last or 0) == total, (last, total)
finally:
    print(writer.wait(), *base.execute("select n from total"), *base.execute("pragma integrity_check"))
