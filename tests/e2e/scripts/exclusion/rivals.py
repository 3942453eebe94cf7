"""Usage: rivals.py SCENARIO DIRECTORY ROLE. The first rival prepares the directory, and the role `check` examines the result."""
import contextlib, fcntl, os, struct, sys, time

ROLES = ["first", "second", "home"]
TURNS = 5
scenario, directory, role = sys.argv[1:]

def until(condition):
    while not condition(): time.sleep(0.001)

def write(name, text="", mode="w"):
    with open(name, mode) as file: file.write(text)

def read(name):
    with open(name) as file: return file.read()

def wins(call, *arguments):
    try: call(*arguments)
    except (FileExistsError, FileNotFoundError): return False
    return True

# These files are outside the directory, so that only the scenario touches it.
def arrive(point): write(f"../{directory}.{point}.{role}")
def have_arrived(point, roles=ROLES): return all(os.path.exists(f"../{directory}.{point}.{other}") for other in roles)
def meet(point): arrive(point); until(lambda: have_arrived(point))

def pace():
    """Keeps the process at home from finishing before the jobs have begun."""
    if role == "home": time.sleep(0.01)

# How a name is taken and released. The last two need the file NAME.free.
BY_NAME = {
    "create": (lambda name: write(name, mode="x"), os.unlink),
    "mkdir": (os.mkdir, os.rmdir),
    "symlink": (lambda name: os.symlink(role, name), os.unlink),
    "link": (lambda name: os.link("source", name), os.unlink),
    "rename": (lambda name: os.rename(name + ".free", name), lambda name: os.rename(name, name + ".free")),
    "unlink": (lambda name: os.unlink(name + ".free"), lambda name: write(name + ".free")),
}
BY_DESCRIPTOR = {
    "flock": lambda file: fcntl.flock(file, fcntl.LOCK_EX),
    "lockf": lambda file: fcntl.lockf(file, fcntl.LOCK_EX),
    "ofd": lambda file: fcntl.fcntl(file, fcntl.F_OFD_SETLKW, struct.pack("hhqqi", fcntl.F_WRLCK, 0, 0, 0, 0)),
}

@contextlib.contextmanager
def locked(kind):
    if kind in BY_NAME:
        take, release = BY_NAME[kind]
        until(lambda: wins(take, kind))
        yield
        release(kind)
    else:
        with open(kind, "a") as file:
            BY_DESCRIPTOR[kind](file)
            yield

class Counters:
    files = ["source", "rename.free", "unlink.free"]

    def run():
        for kind in BY_NAME | BY_DESCRIPTOR:
            meet(kind)
            for turn in range(TURNS):
                with locked(kind):
                    value = str(int(read("counter")) + 1 if os.path.exists("counter") else 1)
                    if turn % 2: write("counter", value)
                    else: write("next", value); os.replace("next", "counter")
                pace()

    def check():
        assert int(read("counter")) == len(BY_NAME | BY_DESCRIPTOR) * len(ROLES) * TURNS, read("counter")

class Claims:
    tasks = [(kind, f"{kind}{number}") for kind in BY_NAME for number in range(2 * TURNS)]
    files = ["source"] + [name + ".free" for kind, name in tasks if kind in ("rename", "unlink")]

    def run():
        for kind, name in Claims.tasks:
            if wins(BY_NAME[kind][0], name): write("done", name + "\n", "a"); pace()

    def check():
        assert sorted(read("done").split()) == sorted(name for _, name in Claims.tasks), read("done")

class Logs:
    files = []

    def run():
        for _ in range(4 * TURNS):
            period = f"log{time.time():.2f}"
            os.makedirs(period, exist_ok=True)
            write(period + "/lines", ".", "a")
            write("busy"); wins(os.unlink, "busy")
            pace()

    def check():
        assert sum(len(read(name + "/lines")) for name in os.listdir()) == len(ROLES) * 4 * TURNS

class Collector:
    files = []

    def run():
        if role != "home":
            os.mkdir(role)
            for number in range(8 * TURNS): write(f"{role}/{number}", "data"); os.stat(f"{role}/{number}")
            return arrive("end")

        last, found, is_over = 0, set(), False
        while not is_over:
            is_over = have_arrived("end", ROLES[:2])
            write("../stamp", "."); stamp = os.stat("../stamp").st_mtime_ns
            found |= {file.path for part in os.listdir() for file in os.scandir(part) if file.stat().st_mtime_ns >= last}
            last = stamp; pace()
        write("found", str(len(found)))

    def check():
        assert int(read("found")) == 2 * 8 * TURNS, read("found")

class Backup:
    files = []

    def run():
        if role == "home":
            meet("open")
            assert os.system(f"tar cf ../{directory}.tar .") == 0
            return arrive("end")

        import sqlite3
        database = sqlite3.connect(role)
        database.executescript("create table t(k); insert into t values(1)")
        def query(): return database.execute("select * from t").fetchall()
        for _ in range(4 * TURNS): query()
        arrive("open")
        until(lambda: query() and have_arrived("end", ["home"]))

    def check():
        assert os.system(f"tar df ../{directory}.tar ./first ./second") == 0

scenario = globals()[scenario]
if role == "first":
    os.makedirs(directory, exist_ok=True)
    for name in scenario.files: write(f"{directory}/{name}")
until(lambda: os.path.exists(directory))
os.chdir(directory)
if role == "check":
    scenario.check()
else:
    meet("start")
    scenario.run()
