"""Usage: keep_model.py SEED ROUNDS. A model test of `afield changes --keep`.

Each round makes the same random changes to two equal trees, natively and with --scratch. It then keeps the layer
despite kills, failing calls and a second writer. The trees must end up equal, unless afield refuses and loses nothing.
$AF is the prefix that runs a job, and $RANDOM_CHANGES the text of random_changes.py.
"""

import collections, contextlib, io, json, os, random, signal, stat, subprocess, sys
from pathlib import Path

AFIELD, _, *RUN_OPTIONS = os.environ["AF"].split()
PROGRAM = os.environ["RANDOM_CHANGES"]
# System calls of --keep, and about how often it makes them.
CALLS = [("renameat2", 12)] * 6 + [
    ("renameat", 3), ("mkdirat", 3), ("linkat", 3), ("unlinkat", 20), ("fsync", 25), ("fdatasync", 2),
    ("ftruncate", 1), ("copy_file_range", 5), ("utimensat", 6), ("pwrite64", 3),
]
seen = collections.Counter()


def change_natively(top, seed, count):
    sys.argv = ["", seed, count]
    with contextlib.chdir(top), contextlib.redirect_stdout(io.StringIO()):
        exec(PROGRAM, {})


def names(top):
    return sorted(path.relative_to(top) for path in top.rglob("*"))


def state(top, exact=False):
    """Describes a tree, including its hard links. `exact` adds inode numbers and the files' times."""
    result, links = {}, {}
    for name in names(top):
        path, status = top / name, (top / name).lstat()
        result[str(name)] = (
            stat.filemode(status.st_mode),
            links.setdefault(status.st_ino, str(name)),
            path.is_file() and path.read_text(),
            {key: os.getxattr(path, key) for key in os.listxattr(path, follow_symlinks=False)},
            exact and (status.st_ino, path.is_dir() or status.st_mtime_ns),
        )
    return result


def assert_equal(actual, expected):
    assert actual == expected, {
        name: (actual.get(name), expected.get(name)) for name in actual | expected if actual.get(name) != expected.get(name)
    }


def lines(top):
    return {line for path in top.rglob("*") if path.is_file() for line in path.read_text().split()}


class Round:
    def __init__(self, seed):
        self.random, self.log, self.written = random.Random(seed), [], set()
        self.home, self.native, self.layer = (Path(f"{seed}/{name}").absolute() for name in ["home", "native", "layer"])
        for top in self.home, self.native:
            top.mkdir(parents=True)
            change_natively(top, seed, 120)
        self.before = state(self.home, exact=True)
        # The native counterpart of each file. The descriptors keep inode numbers from being reused.
        self.pairs = [
            ((self.home / name).open(), (self.native / name).open("ab", buffering=0))
            for name in names(self.home)
            if (self.home / name).is_file()
        ]

        change_natively(self.native, seed + 1, 30)
        job = [AFIELD, "run", "--scratch-dir", self.layer, *RUN_OPTIONS, "python3", "-SBc", PROGRAM, str(seed + 1), "30"]
        subprocess.run(job, cwd=self.home, stdout=subprocess.DEVNULL, check=True)
        self.results = lines(self.native)
        self.survivors = self.results & lines(self.home)

    def changes(self, *words, fault=None):
        """Runs `afield changes`. If a fault stops it, the second writer acts meanwhile."""
        command = [AFIELD, "changes", "--scratch-dir", self.layer, *words]
        if fault:
            call, count = self.random.choice(CALLS)
            fault = f"inject={call}:{fault}:when={self.random.randint(1, count)}"
            command = ["strace", "-e", f"trace={call}", "-e", fault, *command]
        self.log.append(f"$ {words} {fault}\n")

        self.output = ""
        pipes = dict(stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True)
        with subprocess.Popen(command, cwd=self.home, process_group=0, **pipes) as process:
            for line in process.stdout:
                self.output += line
                if "stopped by SIGSTOP" in line:
                    try:
                        self.write(concurrent=True)
                    finally:
                        os.killpg(process.pid, signal.SIGCONT)
        self.log.append(self.output)
        assert process.returncode in (0, 1, 125, -signal.SIGKILL)
        seen[process.returncode] += 1
        return process.returncode

    def listing(self):
        assert self.changes("--json") == 0
        return json.loads(self.output)

    def write(self, concurrent=False):
        """Appends to or creates a file at home, and does the same to the native tree."""
        visible = [name for name in names(self.home) if "afield-" not in str(name) and (self.home / name).exists()]
        # Nothing can protect a write to a file that is being rewritten in place.
        is_linked = lambda path: path.is_file() and path.stat().st_nlink > 1
        name = self.random.choice([Path(), *(name for name in visible if not (concurrent and is_linked(self.home / name)))])
        line = f"home-{len(self.written)}"
        if (self.home / name).is_dir():
            name /= line
        self.log.append(f"$ echo {line} >> {name}\n")
        self.written.add(line)

        with (self.home / name).open("a") as file:
            print(line, file=file)
            twins = [twin for own, twin in self.pairs if os.path.sameopenfile(own.fileno(), file.fileno())]
        # If the job has removed the directory, only a refusal passes.
        with contextlib.suppress(FileNotFoundError, NotADirectoryError, IsADirectoryError):
            (twins[0] if twins else (self.native / name).open("ab", buffering=0)).write(f"{line}\n".encode())

    def check_nothing_lost(self):
        lost = (self.survivors | self.written) - lines(self.home)
        assert not lost - {line for path in self.layer.glob("afield-saved-*") for line in path.read_text().split()}, lost

    def finish(self):
        status = self.changes("--keep")
        self.check_nothing_lost()
        if status == 0:
            kept = state(self.home)
            assert_equal({name: kept[name] for name in kept if not (self.written and "afield-saved" in name)}, state(self.native))
            assert self.listing() == []
            return

        before = state(self.home, exact=True)
        assert self.written and status == self.changes("--keep", "--dry-run") == self.changes("--keep") == 1
        assert_equal(state(self.home, exact=True), before)
        assert self.results <= lines(self.home) | lines(self.layer)
        self.discard([change["path"] for change in self.listing() if change["conflict"]])

    def discard(self, paths):
        while self.changes("--discard", *paths) != 0:
            assert "depend on these" in self.output
            paths += [line.strip() for line in self.output.splitlines() if line.startswith("  /")]
        # A write to a file with hard links outlasts the name under which it was listed, and so does its conflict.
        others = [change["path"] for change in self.listing() if change["conflict"]]
        assert all(path not in paths and os.stat(path).st_nlink > 1 for path in others), others
        if others:
            return self.discard(others)

        assert self.changes("--keep") == 0
        self.check_nothing_lost()

    def kills(self):
        for _ in range(3):
            self.changes("--keep", fault="signal=KILL")
        self.finish()

    def kill_and_give_up(self):
        self.changes("--keep", fault="signal=KILL")
        assert self.changes("--discard") == 0
        if "rolled back" in self.output:
            assert_equal(state(self.home, exact=True), self.before)
        else:
            assert_equal(state(self.home), state(self.native))

    def failures(self):
        for _ in range(4):
            if self.changes("--keep", fault="error=ENOSPC") == 0 or "has not finished" in self.output:
                break
            assert_equal(state(self.home, exact=True), self.before)
        self.finish()

    def earlier_writer(self):
        self.write()
        self.write()
        self.finish()

    def concurrent_writer(self):
        self.changes("--keep", fault="signal=STOP")
        self.finish()

    def writer_after_kill(self):
        self.changes("--keep", fault="signal=KILL")
        self.write()
        self.kills()

    def keep_in_parts(self):
        for _ in range(3):
            if changes := self.listing():
                path = self.random.choice(changes)["path"]
                if self.changes("--keep", path, fault="signal=KILL") != 0:
                    assert self.changes("--keep", path) == 0
                self.check_nothing_lost()
        self.finish()

    def discard_a_part(self):
        self.discard([self.random.choice(self.listing())["path"]])

    SCENARIOS = [
        kills, kill_and_give_up, failures, earlier_writer, concurrent_writer, writer_after_kill, keep_in_parts, discard_a_part,
    ]


first, rounds = map(int, sys.argv[1:])
for seed in range(first, first + rounds):
    current = Round(seed)
    try:
        Round.SCENARIOS[seed % len(Round.SCENARIOS)](current)
    except AssertionError:
        print(f"round {seed}:\n", *current.log, sep="", flush=True)
        raise
assert rounds < 16 or seen[-signal.SIGKILL], f"no command was killed: {seen}"
