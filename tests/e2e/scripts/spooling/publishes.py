"""Publishes one set of files after another, and has their number in its name. `check COUNT` looks for that many."""
import ctypes, itertools, json, os, sys, time
from pathlib import Path

# A set is finished this many steps after its beginning, of which home then knows.
LAG = 25


def write(path, text, flags=os.O_CREAT | os.O_EXCL):
    file = os.open(path, os.O_WRONLY | flags, 0o644)
    os.write(file, text.encode())
    return file


def begin(n):
    os.makedirs(f"out/{n}/new")
    os.close(write(f"out/{n}/closed", f"closed {n}"))
    os.close(write(f"out/{n}/long{n}", "an older version"))
    return write(f"out/{n}/open", "first half, ")


def finish(n, file):
    os.close(write(f"out/{n}/plain{n}", f"plain {n}"))
    os.close(write(f"out/{n}/empty{n}", ""))
    os.close(write("out/draft", f"result {n}"))
    os.rename("out/draft", f"out/{n}/result{n}")

    os.write(file, b"second half")
    os.close(file)
    os.rename(f"out/{n}/open", f"out/{n}/long{n}")
    os.rename(f"out/{n}/closed", f"out/{n}/moved{n}")
    os.rename(f"out/{n}/new", f"out/{n}/directory")


def check(count):
    listed = {entry["path"]: entry for entry in json.load(sys.stdin)}
    for n in range(count):
        texts = dict(plain=f"plain {n}", empty="", result=f"result {n}", long="first half, second half", moved=f"closed {n}")
        for name, text in texts.items():
            path = Path(f"out/{n}/{name}{n}").absolute()
            copies = list(Path("copies").glob(f"*/{path.name}")) if str(path) in listed else [path]
            assert [copy.read_text() for copy in copies] == [text], path

        path = os.path.abspath(f"out/{n}/directory")
        assert os.path.isdir(path) or listed[path]["renamed_from"] == os.path.abspath(f"out/{n}/new")


if sys.argv[1:]:
    sys.exit(check(int(sys.argv[2])))

files = []
for step in itertools.count():
    files.append(begin(step))
    if step >= LAG:
        finish(step - LAG, files[step - LAG])
    if step >= 2 * LAG:
        ctypes.CDLL(None).prctl(15, b"made %d" % (step - LAG + 1))
    time.sleep(0.02)
