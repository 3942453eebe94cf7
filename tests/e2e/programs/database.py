# Two processes afield and one at home write to one SQLite database in turn, as often as they can. With a write-ahead log they share its index by
# a mapping, each storing into other parts of the same pages.
#   database.py JOURNAL          with $AF in front of those that are afield
#   database.py JOURNAL NAME     is one of the three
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
