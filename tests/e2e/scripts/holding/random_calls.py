"""Makes random file calls, and prints each result. None depends on the time or on inode numbers.

random_calls.py prepare DIRECTORY SEED...   makes an older tree for each seed
random_calls.py call DIRECTORY SEED...      makes the calls there, and then shows the tree
random_calls.py show DIRECTORY SEED...      only shows the tree
"""

import errno
import hashlib
import os
import random
import stat
import sys

CALLS = 400
NAMES = "abcd"
# The owner can always read and search, so that the tree can be shown.
MODES = [0o755, 0o755, 0o700, 0o770, 0o500]
FLAGS = [
    os.O_RDONLY,
    os.O_RDWR,
    os.O_WRONLY | os.O_TRUNC,
    os.O_WRONLY | os.O_CREAT | os.O_APPEND,
    os.O_WRONLY | os.O_CREAT | os.O_TRUNC,
    os.O_RDWR | os.O_CREAT,
    os.O_RDWR | os.O_CREAT | os.O_EXCL,
]
SIZES = [0, 1, 100, 4096, 5000, 70000]
# The times that calls set are below this.
PRESENT_MIN = 10**9


def describe(status):
    size = None if stat.S_ISDIR(status.st_mode) else status.st_size
    # A documented difference: truncating a removed, empty file does not change its time.
    time = status.st_mtime_ns if status.st_mtime < PRESENT_MIN and status.st_nlink else None
    return stat.filemode(status.st_mode), status.st_nlink, size, time


def digest(data):
    return len(data), hashlib.sha1(data).hexdigest()[:8]


def contents(path):
    with open(path, "rb") as file:
        return digest(file.read())


def chmod(file, mode):
    # In a directory that is not writable, the node's kernel reports a wrong type of file before home can report EACCES.
    os.chmod(file, mode | stat.S_IWUSR if os.path.isdir(file) else mode)


def seek_end(descriptor):
    # The end of a directory depends on the file system.
    return None if os.path.isdir(descriptor) else os.lseek(descriptor, 0, os.SEEK_END)


def show(path):
    status = os.lstat(path)
    if stat.S_ISDIR(status.st_mode):
        print(path, describe(status))
        for name in sorted(os.listdir(path)):
            show(f"{path}/{name}")
    else:
        print(path, describe(status), os.readlink(path) if stat.S_ISLNK(status.st_mode) else contents(path))


class Caller:
    """Prefers the paths on which its calls have succeeded, so that most of them do."""

    def __init__(self, seed):
        self.random = random.Random(seed)
        self.directories = [".", "./a", "./a/a"]
        self.files = ["./b", "./a/b", "./a/a/b"]
        self.descriptors = []

    def recent(self, paths):
        return self.random.choice(paths[-self.random.choice([1, 4, 16]) :])

    def step(self):
        choose = self.random.choice
        directory, file = self.recent(self.directories), self.recent(self.files)
        new = f"{choose(['.', directory, self.recent(self.directories)])}/{choose(NAMES)}"
        old = choose([file, file, directory, new])
        calls = [
            (os.mkdir, new),
            (os.mkdir, new),
            (os.rmdir, choose([directory, new])),
            (self.open, new, choose(FLAGS[3:])),
            (self.open, old, choose(FLAGS)),
            (os.rename, old, new),
            (os.link, file, new),
            (os.symlink, choose(NAMES), new),
            (os.unlink, old),
            (os.readlink, old),
            (chmod, old, choose(MODES)),
            (os.utime, old, (1, self.random.randrange(PRESENT_MIN))),
            (os.truncate, file, choose(SIZES)),
            (os.access, old, choose([os.W_OK, os.X_OK])),
            (os.path.samefile, file, old),
            (os.listdir, directory),
            (contents, file),
            (os.stat, old),
            (os.lstat, file),
            (os.lstat, directory),
            (os.lstat, os.path.dirname(self.directories[-1])),
        ]
        if self.descriptors:
            index = self.random.randrange(len(self.descriptors))
            calls += [
                (self.on, index, self.close),
                (self.on, index, self.close),
                (self.on, index, self.write, choose(SIZES)),
                (self.on, index, self.write, choose(SIZES), choose(SIZES)),
                (self.on, index, os.pread, choose(SIZES), choose(SIZES)),
                (self.on, index, seek_end),
                (self.on, index, os.ftruncate, choose(SIZES)),
                (self.on, index, chmod, choose(MODES)),
                (self.on, index, os.fstat),
                (self.on, index, os.fstat),
            ]
        self.call(*choose(calls))

    def call(self, function, *arguments):
        try:
            result = function(*arguments)
        except OSError as error:
            result = errno.errorcode[error.errno]
        else:
            self.note(function, arguments)

        if isinstance(result, os.stat_result):
            result = describe(result)
        elif isinstance(result, bytes):
            result = digest(result)
        elif isinstance(result, list):
            result.sort()
        print(*(getattr(word, "__name__", word) for word in (function, *arguments)), "=", result)

    def note(self, function, arguments):
        if function == os.mkdir or function == os.rename and arguments[0] in self.directories:
            self.directories.append(arguments[-1])
        elif function in (os.rename, os.link, os.symlink):
            self.files.append(arguments[1])
        elif function == self.open and arguments[1] & os.O_CREAT:
            self.files.append(arguments[0])

    def on(self, index, function, *arguments):
        return function(self.descriptors[index], *arguments)

    def open(self, path, flags):
        self.descriptors.append(os.open(path, flags, 0o644))

    def close(self, descriptor):
        self.descriptors.remove(descriptor)
        os.close(descriptor)

    def write(self, descriptor, size, offset=None):
        data = self.random.randbytes(size)
        return os.write(descriptor, data) if offset is None else os.pwrite(descriptor, data, offset)


action, top, *seeds = sys.argv[1:]
top = os.path.abspath(top)
os.umask(0o022)
for seed in seeds:
    caller = Caller(seed)
    if action == "prepare":
        os.makedirs(f"{top}/{seed}/a/a")
    os.chdir(f"{top}/{seed}")
    print("seed", seed)

    if action == "prepare":
        for path in caller.files:
            with open(path, "wb") as older:
                older.write(caller.random.randbytes(5000))
    elif action == "call":
        for _ in range(CALLS):
            caller.step()
        while caller.descriptors:
            caller.close(caller.descriptors[0])
    show(".")
