"""Updates SQLite databases in ways that must not be repeated, with a transaction open at the checkpoint."""

import os
import sqlite3
import time


def gate(reached, awaited):
    open(reached, "x").close()
    while not os.path.exists(awaited):
        time.sleep(0.05)


def update():
    for db in databases:
        db.commit()
        db.execute("update t set n = n + 1")
        db.executemany("insert into t values(randomblob(100), 0)", [()] * 40)


databases = [sqlite3.connect(mode + ".db") for mode in ["delete", "wal"]]
for db, mode in zip(databases, ["delete", "wal"]):
    db.executescript(f"pragma journal_mode={mode}; pragma cache_size=5; create table t(k primary key, n)")
update()
update()
# The undo log retains this file, and is then large enough for an early checkpoint.
gate("started", "first")
os.unlink("large")
gate("ready", "go")
update()
update()
gate("done", "end")
for db in databases:
    db.commit()
    print(*db.execute("pragma integrity_check").fetchone(), *db.execute("select count(*), sum(n) from t").fetchone())
