"""A guest commits to a database in WAL mode, and then queries it after each commit at home."""

import os
import sqlite3
import subprocess
import sys

base = sqlite3.connect("base", isolation_level=None)
base.executescript("pragma journal_mode = wal; pragma synchronous = off; create table if not exists items(a)")
if sys.argv[1:]:
    base.executescript("insert into items values(1);" * 30)
    for _ in sys.stdin:
        print(*base.execute("select count(*) from items"), flush=True)
    sys.exit()

command = [*os.environ["AF"].split(), "python3", sys.argv[0], "guest"]
with subprocess.Popen(command, bufsize=0, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as guest:
    for _ in range(30):
        guest.stdin.write(b"\n")
        print(guest.stdout.readline())
        base.execute("insert into items values(2)")
