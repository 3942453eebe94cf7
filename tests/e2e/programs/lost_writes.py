"""Lets a disk fill up just before a program's last write. Run in a private mount namespace, with $AF set.

Natively the program fails. On a node it either fails in the same way, or afield names the file and exits with 125.
"""
import mmap
import os
import sys

PAGE = b"x" * 4096


def write(source, how):
    file = 1 if source == "inherited" else os.open("disk/new", os.O_RDWR)
    os.write(file, PAGE)
    os.write(file, PAGE)
    if how == "map":
        os.ftruncate(file, 3 * len(PAGE))
    os.write(2, b"ready\n")
    os.read(0, 1)

    try:
        if how == "map":
            with mmap.mmap(file, 0) as memory:
                memory[-len(PAGE):] = PAGE
        else:
            os.write(file, PAGE)
        if how == "fsync":
            os.fsync(file)
    except OSError:
        os._exit(7)

    if how == "close":
        os.close(file)
        os.rename("disk/new", "disk/final")
    os._exit(0)


def check(source, how):
    from subprocess import PIPE, Popen, run

    run("mount --options-mode ignore -o remount,size=2g disk".split(), check=True)
    shell = ["sh", "-c", '"$@" && mv disk/new disk/final', "sh"]
    with open("disk/new", "w+") as output:
        command = os.environ["AF"].split() + shell + [sys.executable, "-S", __file__, source, how]
        job = Popen(command, stdin=PIPE, stdout=output, stderr=PIPE, text=True)
    assert job.stderr.readline() == "ready\n"

    run("mount --options-mode ignore -o remount,size=8k disk".split(), check=True)
    _, errors = job.communicate("\n")
    if job.returncode == 125 and (how != "fsync" or "CONTAINED" in os.environ):
        assert 'disk/new": No space left on device' in errors, errors
    else:
        assert job.returncode == (135 if how == "map" else 7), (source, how, job.returncode, errors)
    print(source, how, os.listdir("disk"))


if sys.argv[1:]:
    write(*sys.argv[1:])
for source in "inherited", "opened":
    for how in "exit", "close", "fsync", "map":
        check(source, how)
