"""Jobs that lock files which `--own` names, and their rivals at home. `locks.py SCENE AFIELD run OPTIONS…` plays one scene."""
import errno, fcntl, os, sqlite3, struct, subprocess, sys, time
from concurrent.futures import ThreadPoolExecutor

F_OFD_SETLK, F_OFD_SETLKW = 37, 38

def ofd(file, operation):
    kind = fcntl.F_UNLCK if operation & fcntl.LOCK_UN else fcntl.F_WRLCK
    fcntl.fcntl(file, F_OFD_SETLK if operation & fcntl.LOCK_NB else F_OFD_SETLKW, struct.pack("hhqqi4x", kind, 0, 0, 0, 0))

KINDS = {"flock": fcntl.flock, "posix": fcntl.lockf, "ofd": ofd}

def lock(name, file, operation=fcntl.LOCK_EX): KINDS[name.split(".")[0]](file, operation)
def open_counter(name): return os.open(name, os.O_RDWR | os.O_CREAT, 0o644)

def try_lock(name, file):
    try: lock(name, file, fcntl.LOCK_EX | fcntl.LOCK_NB)
    except OSError as error:
        assert error.errno in (errno.EAGAIN, errno.EACCES), error
        return False
    return True

def increment(file):
    value = int(os.pread(file, 8, 0) or 0)
    os.pwrite(file, b"%8d" % (value + 1), 0)
    return value

def count(name, file):
    lock(name, file); value = increment(file); lock(name, file, fcntl.LOCK_UN)
    return value

def is_leased(name):
    try: number = f":{os.stat(name).st_ino} "
    except FileNotFoundError: return False
    with open("/proc/locks") as locks: return any("LEASE" in line and "ACTIVE" in line and "WRITE" in line and number in line for line in locks)

def until(condition, job):
    deadline = time.monotonic() + 100
    while not condition():
        assert job.poll() is None and time.monotonic() < deadline, job.args
        time.sleep(0.005)

def start(run, name, *arguments):
    command = [*run, "--own", name, sys.executable, "-S", sys.argv[0], *arguments, name]
    return subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, text=True)

def finish(name, job):
    open(f"{name}.stop", "w").close()
    output = job.communicate()[0]
    assert job.returncode == 0, (name, job.returncode)
    return [int(word) for word in output.split()]

def each(work, names):
    with ThreadPoolExecutor(len(names)) as pool: list(pool.map(work, names))

# Jobs.

def counting(name):
    """Keeps its file open, opens it for each count, or shares it with a child."""
    file, values = open_counter(name), []
    while not os.path.exists(f"{name}.stop"):
        values.append(count(name, file))
        if name.endswith("reopen"): os.close(file); file = open_counter(name)
        time.sleep(0.005)

    child = os.fork()
    if not child and not name.startswith("posix"): file = open_counter(name)
    values = (values if child else []) + [count(name, file) for _ in range(10)]
    if child: assert os.waitpid(child, 0)[1] == 0
    print(*values)

def reporting(name):
    file = open_counter(name)
    while not os.path.exists(f"{name}.stop"): print(count(name, file), flush=True); time.sleep(0.005)

def holding(name):
    file = open_counter(name)
    while not os.path.exists(f"{name}.stop"): lock(name, file); increment(file); time.sleep(0.005)
    os.pwrite(file, b"finished", 0)

def guarding(name):
    """Opens its lock file as a shell does, and counts in another file."""
    values = []
    while not os.path.exists(f"{name}.stop") or len(values) < 20:
        with open(name, "w") as guard:
            lock(name, guard)
            file = open_counter(f"{name}.count"); values.append(increment(file)); os.close(file)
        if len(values) == 20: os.close(open_counter(f"{name}.{os.getpid()}.ready"))
        time.sleep(0.005)
    print(*values)

def connect(name):
    database = sqlite3.connect(name, timeout=100, isolation_level=None)
    database.execute("pragma synchronous = off")
    return database

def transfer(database):
    """Adds two rows whose sum is 0, and a number that no other transaction has."""
    database.execute("begin immediate")
    (number,), = database.execute("select count(*) from t")
    database.executemany("insert into t values (?, ?, zeroblob(900))", [(number, 1), (number + 1, -1)])
    database.execute("commit")
    return number // 2

def transferring(name):
    database, values = connect(name), []
    while not os.path.exists(f"{name}.stop"): values.append(transfer(database)); time.sleep(0.01)
    print(*values)

def quick():
    """Locks without pause, as cargo, SQLite and flock(1) do."""
    for name in KINDS:
        file = open_counter(name)
        for _ in range(100): lock(name, file); lock(name, file, fcntl.LOCK_UN)
        os.close(file)
    for name, flags in zip("abcd", [os.O_RDWR, os.O_RDONLY, os.O_WRONLY | os.O_TRUNC, os.O_WRONLY | os.O_APPEND]):
        for _ in range(50):
            file = os.open(name, flags | os.O_CREAT, 0o644); os.fstatvfs(file); fcntl.flock(file, fcntl.LOCK_EX); os.close(file)
    database = connect("db")
    database.execute("create table if not exists t (number primary key, amount, padding)")
    for _ in range(50): transfer(database)

def mixing():
    """Prints which locks exclude each other within one process."""
    for first in KINDS:
        for second in KINDS:
            for is_same in True, False:
                file = open_counter("mixed")
                for _ in range(3): lock(first, file); lock(first, file, fcntl.LOCK_UN)
                lock(first, file)
                other = file if is_same else open_counter("mixed")
                print(first, second, is_same, try_lock(second, other))
                for descriptor in {file, other}: os.close(descriptor)

def peeking(name):
    """Closes a reader of the file between its locks, as the sqlite3 shell does."""
    for _ in range(5):
        reader, file = os.open(name, os.O_RDONLY), os.open(name, os.O_RDWR)
        lock(name, file); increment(file); os.close(reader)
        print(count(name, file)); os.close(file)

# Scenes.

def counters(*run):
    def compete(name):
        job, values = start(run, name, "counting"), []
        for _ in range(2):
            until(lambda: is_leased(name), job)
            file = open_counter(name); values += [count(name, file) for _ in range(5)]; os.close(file)
        values += finish(name, job)
        assert sorted(values) == list(range(len(values))), (name, values)

        # The user's next command may be tar.
        os.close(os.open(name, os.O_RDONLY | os.O_NONBLOCK))
    each(compete, [f"{kind}.{use}" for kind in KINDS for use in ("keep", "reopen")])

def databases(*run):
    def compete(name):
        database = connect(name)
        database.execute(f"pragma journal_mode = {name}")
        database.execute("create table t (number primary key, amount, padding)")
        database.close()

        job, values = start(run, name, "transferring"), []
        for _ in range(2):
            until(lambda: is_leased(name + "-shm" * (name == "wal")), job)
            database = connect(name)
            for _ in range(3):
                assert database.execute("select total(amount) from t").fetchall() == [(0,)]
                values.append(transfer(database))
            database.close()
        values += finish(name, job)
        assert sorted(values) == list(range(len(values))), (name, values)
        assert connect(name).execute("select *, (select count(*) from t) from pragma_integrity_check").fetchall() == [("ok", 2 * len(values))]
    each(compete, ["delete", "wal"])

def nodes(*run):
    def compete(name):
        for path in name, f"{name}.count": os.close(open_counter(path))
        first = start(run, name, "guarding")
        until(lambda: is_leased(name), first)
        second = start([*run[:2], "--on", "node2", *run[4:]], name, "guarding")
        until(lambda: os.path.exists(f"{name}.{second.pid}.ready"), second)
        values = finish(name, first) + finish(name, second)
        assert sorted(values) == list(range(len(values))), (name, values)
    each(compete, list(KINDS))

def bystander(*run):
    """A file that only lies in an own directory can always be opened at once."""
    job = start([*run, "--own", "."], "flock.named", "both")
    until(lambda: is_leased("flock.named") and os.stat("flock.named").st_size, job)
    until(lambda: not is_leased("flock.other"), job)

    # Home stops its probes for writers once it has seen an open. It reads that event before it grants the next lock.
    def counted():
        with open("flock.other") as file: return int(file.read())
    first = counted()
    until(lambda: counted() > first + 2, job)

    for _ in range(100): os.close(os.open("flock.other", os.O_RDONLY | os.O_NONBLOCK)); time.sleep(0.002)
    finish("flock.named", job)

def both(name):
    other, file = open_counter("flock.other"), open_counter(name)
    count(name, other)
    while not os.path.exists(f"{name}.stop"): count(name, other); count(name, file)

def moves(target, *run):
    def move(name):
        job = start(run, name, "holding")
        until(lambda: is_leased(name) and os.stat(name).st_size, job)
        subprocess.run([run[0], "move", str(job.pid), target], check=True, stdout=subprocess.DEVNULL)
        file = open_counter(name)
        assert not try_lock(name, file), name
        finish(name, job)
        assert try_lock(name, file) and os.pread(file, 8, 0) == b"finished", name
    each(move, [f"{kind}.{len(target)}" for kind in KINDS])

def await_lease(name):
    while not is_leased(name): time.sleep(0.005)

def intrude(name):
    """The job may have lost its link while it had the lock."""
    file = open_counter(name)
    if try_lock(name, file): print(increment(file))

globals()[sys.argv[1]](*sys.argv[2:])
