"""A seeded model test of resuming: `file_model.py SEED ROUNDS`.

A job makes random file operations, and is killed at a random point after its checkpoint. Its files and output must end
up as in an undisturbed native run. If a second writer has changed one of them, the restore must refuse and change nothing.
"""

import fcntl
import glob
import json
import mmap
import os
import random
import signal
import subprocess
import sys
import time
import zlib
from pathlib import Path

NAMES = ["a", "b", "c", "d/a", "d/b", "e/a"]
DIRECTORIES = ["d", "e", "f"]
BEFORE, AFTER = 30, 120


def operate(rng, held):
    name, other = rng.sample(NAMES, 2)
    data, offset, file = rng.randbytes(rng.randrange(1, 9000)), rng.randrange(20000), rng.choice(held)

    def write(path, mode):
        with open(path, mode) as opened:
            return opened.write(data)

    def store():
        with mmap.mmap(held[0], 0) as mapping:
            mapping[offset % len(mapping)] ^= 0xFF

    return rng.choice([
        lambda: write(name, rng.choice(["ab", "wb", "r+b", "xb"])),
        lambda: write(name, "ab"),
        lambda: (write("temporary", "wb"), os.replace("temporary", name)),
        lambda: os.rename(name, other),
        lambda: os.link(name, other),
        lambda: os.unlink(name),
        lambda: os.truncate(name, offset),
        lambda: os.chmod(name, rng.choice([0o600, 0o640, 0o755])),
        lambda: rng.choice([os.mkdir, os.rmdir])(rng.choice(DIRECTORIES)),
        lambda: os.rename(*rng.sample(DIRECTORIES, 2)),
        lambda: zlib.crc32(Path(name).read_bytes()),
        lambda: os.write(file, data),
        lambda: os.pwrite(file, data, offset),
        lambda: os.lseek(file, offset, os.SEEK_SET),
        lambda: os.ftruncate(file, offset + 1),
        lambda: zlib.crc32(os.pread(file, 1 << 20, 0)),
        store,
    ])()


def until(condition):
    while not condition():
        time.sleep(0.01)


def job(seed):
    rng = random.Random(seed)
    held = [os.open(name, os.O_RDWR) for name in ["open", "locked"]]
    # A checkpoint passes a locked file to the deputy.
    fcntl.flock(held[1], fcntl.LOCK_EX)
    for count, gate in [(BEFORE, "../middle"), (AFTER, "../end")]:
        for _ in range(count):
            try:
                print(operate(rng, held), flush=True)
            except OSError as error:
                print(error, flush=True)
        until(Path(gate).exists)
        os.rename("open", "renamed") if count == BEFORE else os.unlink("locked")


def snapshot(tree):
    return {
        str(path.relative_to(tree)): (path.stat().st_mode, path.is_file() and zlib.crc32(path.read_bytes()))
        for path in tree.rglob("*")
    }


def start(base, seed, prefix):
    (base / "tree/d").mkdir(parents=True)
    for name in ["a", "b", "d/a", "open", "locked", "bystander"]:
        (base / "tree" / name).write_bytes(random.Random(name).randbytes(15000))
    with open(base / "tree/out", "w") as out:
        return subprocess.Popen([*prefix, sys.executable, "-S", __file__, "job", str(seed)], cwd=base / "tree", stdout=out)


def interfere(rng, tree, at_checkpoint, restore):
    changed = [name for name, state in snapshot(tree).items() if state[1] and state not in at_checkpoint.values()]
    victim = tree / rng.choice(sorted(set(changed) - {"bystander", "unrelated"}))
    contents, status = victim.read_bytes(), victim.stat()
    victim.write_bytes(contents + b"second writer")

    before = snapshot(tree)
    result = subprocess.run(restore, stderr=subprocess.PIPE, text=True)
    assert result.returncode == 125, (victim, result)
    assert victim.samefile(result.stderr.split("another process has changed ")[1].split(";")[0]), (victim, result)
    assert snapshot(tree) == before

    victim.write_bytes(contents)
    os.utime(victim, ns=(status.st_atime_ns, status.st_mtime_ns))


def run_round(seed, fault, interval):
    print("round", seed, fault, interval, file=sys.stderr)
    rng, native, base = random.Random(seed), Path(f"native{seed}"), Path(f"afield{seed}").absolute()
    tree, periodic = base / "tree", ["--checkpoint-every", interval, "--checkpoint-file", base / "saved"]
    process = start(native, seed, [])
    for name in ["middle", "end", "tree/bystander", "tree/unrelated"]:
        (native / name).write_text("second writer")
    assert process.wait() == 0

    def await_lines(count):
        until(lambda: process.poll() is not None or (tree / "out").read_text().count("\n") >= count)

    process = start(base, seed, ["afield", "run", "--on", "node", *periodic, "--"])
    await_lines(BEFORE)
    until(lambda: glob.glob(f"{os.environ['AFIELD_RUNTIME_DIR']}/resume.{process.pid}.[0-9]*"))
    agent = json.loads(subprocess.check_output(["afield", "agent", "status", "--json"]))["pid"]
    at_checkpoint = snapshot(tree)
    for name in ["middle", "tree/bystander", "tree/unrelated"]:
        (base / name).write_text("second writer")
    await_lines(BEFORE + rng.randrange(1, AFTER))

    if fault == "agent":
        os.kill(agent, signal.SIGKILL)
        (base / "end").touch()
    else:
        process.terminate() if fault == "writer" else process.kill()
        assert process.wait() < 0
        (base / "end").touch()
        restore = ["afield", "restore", base / "saved"]
        if fault == "writer":
            interfere(rng, tree, at_checkpoint, restore)
            # The restored job logs its changes too, so it can be restored again.
            subprocess.run([*restore, "--on", "node2", *periodic], check=True)
        process = subprocess.Popen(restore)

    assert process.wait() == 0
    subprocess.run(["diff", native / "tree/out", tree / "out"], stdout=sys.stderr, check=True)
    assert snapshot(tree) == snapshot(native / "tree"), snapshot(tree).items() ^ snapshot(native / "tree").items()


if sys.argv[1] == "job":
    job(int(sys.argv[2]))
else:
    KINDS = [("writer", "1h"), ("agent", "1h"), ("job", "0.1s"), ("agent", "0.1s"), ("job", "1h")]
    for index in range(int(sys.argv[2])):
        run_round(int(sys.argv[1]) + index, *KINDS[index % len(KINDS)])
