"""Watches one of home's directories, a volume and TMPDIR with a single inotify instance."""
import ctypes, os, struct

IN_CLOSE_WRITE = 8
libc = ctypes.CDLL(None)
instance = libc.inotify_init()
temporary = os.environ["TMPDIR"]
watches = {libc.inotify_add_watch(instance, path.encode(), IN_CLOSE_WRITE): path for path in ("source", "build", temporary)}
assert sorted(watches) == [1, 2, 3], watches
assert libc.inotify_add_watch(instance, b"absent", IN_CLOSE_WRITE) == -1

for written in "build/a", f"{temporary}/b", "source/c", "ready":
    open(written, "w").close()
    event = os.read(instance, 4096)
    seen = watches[struct.unpack_from("i", event)[0]] + "/" + event[16:].rstrip(b"\0").decode()
    assert seen == ("source/edited" if written == "ready" else written), seen
