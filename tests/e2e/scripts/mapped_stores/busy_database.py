"""A distant job queries a database in WAL mode, while home commits more often than a round trip takes."""

import sqlite3
import subprocess
import sys
import threading
import time

from common import PLACES, start

base = sqlite3.connect("base", timeout=60, isolation_level=None)
if sys.argv[1:]:
    counts = [base.execute("select count(*) from items").fetchall() for _ in range(20)]
    assert counts == sorted(counts)
    sys.exit()

base.executescript("pragma journal_mode = wal; pragma synchronous = off; create table items(a)")
subprocess.check_call(["afield", "run", "--on", "embedded", "true"])
reader = start(PLACES[1], "query", options=())


def await_move():
    while reader.poll() is None and b" move " not in subprocess.check_output(["afield", "log"]):
        time.sleep(0.2)


# On an overloaded machine, even the embedded node would be too distant.
watcher = threading.Thread(target=await_move)
watcher.start()
while watcher.is_alive():
    base.execute("insert into items values(1)")
    time.sleep(0.02)
assert reader.wait() == 0
