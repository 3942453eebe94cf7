"""Uses lock files in TMPDIR and pid files from both sides: exclusion.py SCENARIO [AFIELD...]. The job runs this file too, and evaluates its input."""

import ast
import errno
import fcntl
import os
import signal
import struct
import subprocess
import sys
import tempfile

SHARED, EXCLUSIVE, UNLOCKED = fcntl.LOCK_SH, fcntl.LOCK_EX, fcntl.LOCK_UN
files = {}


def path_of(name):
    return os.path.join(os.environ["TMPDIR"], name)


def opened(name):
    if name not in files:
        os.makedirs(os.path.dirname(path_of(name)), exist_ok=True)
        files[name] = os.open(path_of(name), os.O_RDWR | os.O_CREAT if name else os.O_RDONLY, 0o644)
    return files[name]


def outcome(function, *arguments):
    try:
        function(*arguments)
    except OSError as error:
        return errno.errorcode[error.errno]
    return "ok"


def lock(kind, name, operation):
    return outcome(getattr(fcntl, kind), opened(name), operation)


def attempt(kind, name, mode):
    return lock(kind, name, mode | fcntl.LOCK_NB)


def close(name):
    os.close(files.pop(name))


def conflict(name):
    record = struct.pack("hhqqi4x", fcntl.F_WRLCK, os.SEEK_SET, 0, 0, 0)
    return struct.unpack("hhqqi4x", fcntl.fcntl(opened(name), fcntl.F_GETLK, record))[0]


def interrupted(kind, name):
    signal.signal(signal.SIGALRM, lambda *_: os.close(-1))
    signal.setitimer(signal.ITIMER_REAL, 0.2)
    return lock(kind, name, EXCLUSIVE)


class Job:
    def __init__(self):
        command = [*sys.argv[2:], sys.executable, "-SBu", sys.argv[0], "job"]
        self.process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)

    def begin(self, function, *arguments):
        print(f"{function}(*{arguments!r})", file=self.process.stdin, flush=True)

    def result(self):
        return ast.literal_eval(self.process.stdout.readline())

    def __call__(self, function, *arguments):
        self.begin(function, *arguments)
        return self.result()

    def end(self):
        self.process.communicate()
        return self.process.returncode


def contend(job, kind, name):
    for ours in SHARED, EXCLUSIVE:
        for theirs in SHARED, EXCLUSIVE:
            print(kind, name, lock(kind, name, ours), job("attempt", kind, name, theirs), end=" ")
            lock(kind, name, UNLOCKED)
            print(job("lock", kind, name, theirs), attempt(kind, name, ours))
            lock(kind, name, UNLOCKED)
            job("lock", kind, name, UNLOCKED)
            lock(kind, name, EXCLUSIVE)
            lock(kind, name, UNLOCKED)


def locks():
    job = Job()
    contend(job, "flock", "")
    for kind in "flock", "lockf":
        for name in "backup", "tool/state.lock":
            contend(job, kind, name)

        # The job comes first, and upgrades its lock.
        name = f"{kind}.lock"
        print(job("lock", kind, name, SHARED), job("lock", kind, name, EXCLUSIVE), attempt(kind, name, SHARED))
        job("close", name)
        print(lock(kind, name, EXCLUSIVE), job("interrupted", kind, name), job("conflict", name))

        job.begin("lock", kind, name, EXCLUSIVE)
        close(name)
        print(job.result(), attempt(kind, name, SHARED))

    print(job("lock", "flock", "removed.lock", EXCLUSIVE), job("(lambda name: os.remove(path_of(name)))", "removed.lock"))
    job.begin("os._exit", 3)
    print(job.end(), attempt("flock", "flock.lock", EXCLUSIVE), attempt("lockf", "lockf.lock", EXCLUSIVE))
    print(os.path.exists(path_of("removed.lock")))


def pids():
    server, job = subprocess.Popen(["cat"], stdin=subprocess.PIPE), Job()
    print(job("(lambda pid: outcome(os.kill, pid, 0))", server.pid))
    server.communicate()
    print(job("(lambda pid: outcome(os.kill, pid, 0))", server.pid), job.end())


if sys.argv[1] == "job":
    for line in sys.stdin:
        print(repr(eval(line)))
else:
    with tempfile.TemporaryDirectory(dir="/tmp") as os.environ["TMPDIR"]:
        globals()[sys.argv[1]]()
