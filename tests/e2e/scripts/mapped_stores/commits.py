"""Home and two nodes commit to a database in WAL mode, while a job only queries it. A fourth writer is killed meanwhile."""

import select
import sqlite3
import sys

from common import PLACES, read_ballast, start

COMMITS = 25

base = sqlite3.connect("base", timeout=100, isolation_level=None)
base.execute("pragma synchronous = off")
if sys.argv[1:] == ["query"]:
    ballast = read_ballast()
    print("ready")
    while not select.select([sys.stdin], [], [], 0)[0]:
        assert base.execute("select count(*) = (select n from total) from items").fetchall() == [(1,)]
    sys.exit()
if sys.argv[1:]:
    for _ in sys.stdin:
        base.executescript(f"""begin immediate; insert into items values({sys.argv[1]}, randomblob(3000));
                               update total set n = n + 1; commit""")
        print("committed")
    sys.exit()

base.executescript("pragma journal_mode = wal; create table items(writer, data); create table total as select 0 as n")
reader = start(PLACES[1], "query")
assert reader.stdout.readline()
writers = [start(place, number) for number, place in enumerate(PLACES + PLACES[2:])]
for turn in range(COMMITS):
    for writer in writers:
        writer.stdin.raw.write(b"\n")
    if turn == 10:
        writers[3].kill()
        assert writers.pop().wait() == -9
    assert all(writer.stdout.readline() for writer in writers)

for process in [reader, *writers]:
    process.stdin.close()
    assert process.wait() == 0
assert base.execute("pragma integrity_check").fetchall() == [("ok",)]
counts = [count for count, in base.execute("select count(*) from items group by writer")]
assert counts[:3] == [COMMITS] * 3 and counts[3] in (10, 11), counts
