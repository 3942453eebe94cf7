"""Usage: contender.py COMMAND... Runs a rival through the command, one statement at a time, and tries its locks in between."""
import fcntl, os, struct, subprocess, sys

# More than afield's own files change the free space by.
STEP = 1 << 19

def ofd(file, kind): fcntl.fcntl(file, fcntl.F_OFD_SETLK, struct.pack("hhqqi", kind, 0, 0, 0, 0))
def flock(file, kind=fcntl.LOCK_EX): fcntl.flock(file, kind | fcntl.LOCK_NB)
def read_lock(file, length=10): fcntl.lockf(file, fcntl.LOCK_SH | fcntl.LOCK_NB, length)
def write_lock(file): fcntl.lockf(file, fcntl.LOCK_EX | fcntl.LOCK_NB, 10)
def free(name): return (lambda it: it.f_bfree * it.f_frsize)(os.statvfs(name))
def fixed(name): return (lambda it: (it.f_blocks, it.f_flag, it.f_namemax))(os.statvfs(name))

def can(take, name, mode="r"):
    try:
        with open(name, mode) as file: take(file)
    except (BlockingIOError, PermissionError): return False
    return True

def child_can(*arguments):
    if not os.fork(): os._exit(can(*arguments))
    return os.wait()[1] != 0

def release(file):
    """Closes a file. The kernel reports that later, and in order only with requests for the same file system."""
    file.close()
    os.statvfs(".")

def write(name, text):
    with open(name, "w") as file: file.write(text)

if len(sys.argv) == 1:
    for line in sys.stdin:
        result = None
        exec(line)
        print(repr(result), flush=True)
    sys.exit()

for name in "shared", "base", "guard": write(name, "old")
rival = subprocess.Popen([*sys.argv[1:], sys.executable, "-S", __file__], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)

def there(line):
    print(line, file=rival.stdin, flush=True)
    return eval(rival.stdout.readline())

# A handle that returns to the node's cache has no lock left, and lends none to its next users.
for _ in range(3):
    there("a = open('shared'); flock(a)")
    assert not can(flock, "shared") and not there("result = child_can(flock, 'shared')")
    there("release(a)")
    assert can(flock, "shared")

    there("a = open('shared'); ofd(a, fcntl.F_RDLCK)")
    assert not can(write_lock, "shared", "r+")
    there("release(a)")
    assert can(write_lock, "shared", "r+")

    there("can(flock, 'shared')")
    there("a, b = open('shared'), open('shared'); flock(a); b.close()")
    assert not can(flock, "shared") and not there("result = can(flock, 'shared')")
    there("release(a)")
    with open("shared") as file:
        flock(file)
        assert not there("result = can(flock, 'shared')")

# Nor does it outlast a change during the lock.
there("a = open('shared'); flock(a)")
os.chmod("shared", 0)
there("release(a)")
assert there("result = can(id, 'shared')") == can(id, "shared")

# A downgrade and a close take effect before the rival's next message.
for _ in range(3):
    there("a = open('base', 'r+'); write_lock(a)")
    assert not can(read_lock, "base") and not there("result = child_can(read_lock, 'base')")
    assert there("write_lock(a); read_lock(a); result = child_can(read_lock, 'base')")
    assert can(read_lock, "base") and not can(write_lock, "base", "r+")
    there("a.write('new'); a.close()")
    assert can(write_lock, "base", "r+")

# Other read locks are no downgrades: one beyond the range, after an unlock, and after the close of another descriptor.
with open("base", "r+") as file:
    fcntl.lockf(file, fcntl.LOCK_EX, 1, 10)
    assert not there("a = open('base', 'r+'); write_lock(a); result = can(lambda it: read_lock(it, 11), 'base')")
    for unlock in "fcntl.lockf(a, fcntl.LOCK_UN)", "open('base').close()":
        there(f"write_lock(a); {unlock}")
        write_lock(file)
        assert not there("result = can(read_lock, 'base')")
        fcntl.lockf(file, fcntl.LOCK_UN)

# The figures that come with a lock yield to a message, and to a write.
for turn in range(3):
    assert there("a = open('guard', 'r+'); result = fixed('guard')") == fixed("guard")
    before = there("flock(a); result = free('guard')")
    write(f"home{turn}", 2 * STEP * ".")
    assert there("result = free('guard')") < before - STEP
    there("flock(a); before = free('guard'); os.pwrite(a.fileno(), 2 * STEP * b'.', a.seek(0, 2)); after = free('guard')")
    assert there("a.close(); result = before - after") > STEP

rival.stdin.close()
sys.exit(rival.wait())
