"""Changes the files in `native`, and after SIGUSR1 those in `d`. With arguments, compares what is saved of `d` with `native`."""

import ctypes, json, os, signal, sys
from pathlib import Path

rename_self = ctypes.CDLL(None).prctl


def write(path, text, flags=os.O_CREAT | os.O_TRUNC, offset=0, size=None):
    file = os.open(path, os.O_WRONLY | flags, 0o644)
    os.pwrite(file, text.encode(), offset)
    if size is not None:
        os.ftruncate(file, size)
    os.close(file)


def prepare(top):
    # A node can use a new file's name again at once only if it has had a spare inode. Each wait for a number doubles those.
    for _ in range(100):
        with open(f"{top}/filler", "w") as filler:
            os.fstat(filler.fileno())
        os.unlink(f"{top}/filler")
    os.makedirs(f"{top}/parent/old")
    for name in "patched appended shortened emptied rewritten draft replaced parent/old/inner".split():
        write(f"{top}/{name}", f"the first version of {name}")
    file = os.open(f"{top}/patched", os.O_WRONLY)
    os.fsync(file)
    os.close(file)
    for name in "contested score cut empty model.tmp model temporary object.tmp object parent/new".split():
        assert not os.path.exists(f"{top}/{name}")


def change(top):
    write(f"{top}/contested", "ours" * 20000, os.O_CREAT | os.O_EXCL)
    write(f"{top}/score", "0.123456789")
    write(f"{top}/score", "0.5")
    write(f"{top}/cut", "a long text", size=6)
    write(f"{top}/empty", "")
    for version in "123":
        write(f"{top}/model.tmp", f"weights {version}")
        os.rename(f"{top}/model.tmp", f"{top}/model")
    write(f"{top}/temporary", "removed again")
    os.unlink(f"{top}/temporary")
    write(f"{top}/object.tmp", "linked")
    os.link(f"{top}/object.tmp", f"{top}/object")
    os.unlink(f"{top}/object.tmp")

    write(f"{top}/patched", "FIRST", 0, offset=4)
    write(f"{top}/appended", ", and more", os.O_APPEND)
    write(f"{top}/shortened", "", 0, size=9)
    write(f"{top}/emptied", "")
    write(f"{top}/rewritten", "short", 0, size=5)
    write(f"{top}/replaced", "!", 0)
    os.rename(f"{top}/draft", f"{top}/replaced")
    write(f"{top}/parent/old/inner", "THE", 0)
    write(f"{top}/parent/old/added", "added")
    os.rename(f"{top}/parent/old", f"{top}/parent/new")


def check(copies):
    """`copies` has pairs of a path and the place of its copy."""
    found = sorted((str(Path(path).relative_to(Path("d").absolute())), place.read_text()) for path, place in copies)
    files = (path for path in Path("native").rglob("*") if path.is_file())
    expected = sorted((str(path.relative_to("native")), path.read_text()) for path in files)
    assert found == expected, [(path, text[:40]) for path, text in set(found) ^ set(expected)]


match sys.argv[1:]:
    case ["store", store]:
        lines = [line.split("\t") for line in Path(store, "index").read_text().splitlines()]
        copies = [(path, Path(store, name)) for name, path in lines if not name.startswith("/")]
        assert sorted(os.listdir(store)) == sorted(["index", *(place.name for _, place in copies)])
        assert all(place.name.endswith(f"-{Path(path).name}") for path, place in copies), copies
        check(copies)
    case ["copies"]:
        paths = [entry["path"] for entry in json.load(sys.stdin) if entry["kind"] == "file"]
        # Receipts wait for home's disk, so the node may still have had the files of `native`. Their copies get numbered names.
        paths = [path for path in paths if not Path(path).is_relative_to(Path("native").absolute())]
        check((path, next(Path("copies").glob(f"*/{Path(path).name}"))) for path in paths)
    case _:
        signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGUSR1])
        # This also loads all the code that the second round needs.
        prepare("native")
        change("native")
        prepare("d")
        rename_self(15, b"changes ready")
        signal.sigwait([signal.SIGUSR1])
        change("d")
        rename_self(15, b"changes done")
        signal.sigwait([signal.SIGUSR1])
