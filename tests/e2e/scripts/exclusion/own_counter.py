"""A job that holds the directory and a process at home count under each kind of lock. Each notes the values that it has taken."""
import fcntl, os, subprocess, sys, time

def create(name): open(name, "x").close()
def flock(name):
    global file
    file = open(name, "a"); fcntl.flock(file, fcntl.LOCK_EX)

KINDS = {
    "create": (create, os.unlink),
    "mkdir": (os.mkdir, os.rmdir),
    "symlink": (lambda name: os.symlink("owner", name), os.unlink),
    "link": (lambda name: os.link("free", name), os.unlink),
    "rename": (lambda name: os.rename("free", name), lambda name: os.rename(name, "free")),
    "unlink": (lambda name: os.unlink("free"), lambda name: open("free", "w").close()),
    "flock": (flock, lambda name: file.close()),
}

def count(kind, side):
    """Returns false if the lock is taken."""
    take, release = KINDS[kind]
    try: take("lock")
    except (FileExistsError, FileNotFoundError): return False
    with open("counter") as counter: value = int(counter.read())
    with open(f"{side}.values", "a") as values: print(value, file=values)
    with open(side, "w") as counter: print(value + 1, file=counter)
    os.replace(side, "counter")
    release("lock")
    return True

def job(kind):
    turns = 0
    while turns < 30: turns += count(kind, "job"); time.sleep(0.002)

def home(*afield):
    for kind in KINDS:
        os.mkdir(kind); os.chdir(kind); create("free")
        with open("counter", "w") as counter: print(0, file=counter)
        rival = subprocess.Popen([*afield, "python3", "-S", "../counter.py", "job", kind], stderr=subprocess.PIPE)
        while rival.poll() is None:
            if os.path.exists("job.values"): count(kind, "home")
            time.sleep(0.003)

        assert rival.returncode == 0 or rival.returncode == 125 and kind != "flock", (kind, rival.stderr.read())
        values = [value for name in os.listdir() if name.endswith(".values") for value in open(name)]
        assert values and len(values) == len(set(values)), (kind, values)
        os.chdir("..")

globals()[sys.argv[1]](*sys.argv[2:])
