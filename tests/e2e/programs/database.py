# Two guests and one process at home take turns writing to an SQLite database as fast as they can. In WAL mode
# they share the index through a mapping, each storing into different parts of the same pages.
#     database.py JOURNAL          runs the test, prefixing the guests' commands with $AF
#     database.py JOURNAL NAME     runs one of the three writers
import os, sqlite3, subprocess, sys

STEPS = 20 * int(os.environ['SCALE'])
journal, name = sys.argv[1], sys.argv[2:]


def rows(database, query):
    return database.execute(query).fetchall()


if name:
    database = sqlite3.connect('database', timeout=60, isolation_level=None)
    for step in range(STEPS):
        database.execute('begin immediate')
        (count,), = rows(database, 'select count from total')
        database.execute('update total set count = ?', [count + 1])
        database.execute('insert into steps values (?, ?)', [name[0], step])
        database.execute('commit')
else:
    database = sqlite3.connect('database')
    print(rows(database, f'pragma journal_mode = {journal}'))
    database.executescript('create table total(count); create table steps(name, step); insert into total values (0)')
    database.close()
    afield = os.environ['AF'].split()
    writers = [subprocess.Popen(words + ['python3', sys.argv[0], journal, name])
               for words, name in ((afield, 'one'), ([], 'home'), (afield, 'two'))]
    print([writer.wait() for writer in writers])
    database = sqlite3.connect('database')
    print(rows(database, 'select count from total'), rows(database, 'select name, count(*) from steps group by name'))
    print(rows(database, 'pragma integrity_check'))
    database.close()
