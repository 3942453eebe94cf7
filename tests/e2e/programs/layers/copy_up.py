"""Prints what a process observes when files that existed before it started are changed for the first time."""

import errno, fcntl, mmap, os, socket


def attempt(call, *arguments):
    try:
        call(*arguments)
        return "ok"
    except OSError as error:
        return errno.errorcode[error.errno]


def identity(path):
    status = os.lstat(path)
    return status.st_dev, status.st_ino


before = {path: identity(path) for path in ["a", "b", "one", "two", "tree", "tree/deep", "tree/deep/leaf", "link"]}

reader = os.open("a", os.O_RDONLY)
mapping = mmap.mmap(reader, 0, prot=mmap.PROT_READ)
print("mapped", mapping[:])
writer = os.open("a", os.O_RDWR)
os.pwrite(writer, b"A", 0)
os.fsync(writer)
print("earlier mapping", mapping[:])
mapping.close()
os.posix_fadvise(reader, 0, 0, os.POSIX_FADV_DONTNEED)
print("earlier reader", os.pread(reader, 10, 0))

shared = os.open("b", os.O_RDONLY)
fcntl.flock(shared, fcntl.LOCK_SH)
print("earlier lock", attempt(fcntl.flock, os.open("b", os.O_RDWR), fcntl.LOCK_EX | fcntl.LOCK_NB))

with open("one", "a") as file:
    file.write("through one\n")
print("hard link", open("two").read(), os.stat("two").st_nlink)
os.unlink("one")
print("links left", os.stat("two").st_nlink)

unlinked = os.open("c", os.O_RDONLY)
os.unlink("c")
os.fchmod(unlinked, 0o600)
print("unlinked", os.read(unlinked, 10), os.fstat(unlinked).st_nlink, os.path.exists("c"))

top, leaf = os.getcwd(), os.open("tree/deep/leaf", os.O_RDONLY)
os.chdir("tree/deep")
os.rename(f"{top}/tree", f"{top}/moved")
with open("leaf", "a") as file:
    file.write("more\n")
print("renamed", os.path.relpath(os.getcwd(), top), os.read(leaf, 20), sorted(os.listdir("..")))
os.chdir(top)
os.utime("link", (1, 1), follow_symlinks=False)
for path, then in before.items():
    print("same inode", path, identity(path.replace("tree", "moved").replace("one", "two")) == then)
print("d_ino", all(entry.inode() == identity(entry.path)[1] for name in [".", "moved"] for entry in os.scandir(name)))

for call, *arguments in [
    (os.rmdir, "full"),
    (os.rename, "empty", "full"),
    (os.mkdir, "full"),
    (os.unlink, "sealed/file"),
    (os.mkdir, "sealed/new"),
    (os.truncate, "constant", 0),
    (os.truncate, "sealed/file", 1),
    (os.rename, "full", "empty"),
    (os.chmod, "sealed", 0o755),
]:
    print(call.__name__, arguments, attempt(call, *arguments))

server, client = socket.socket(socket.AF_UNIX), socket.socket(socket.AF_UNIX)
server.bind("socket")
server.listen()
print("socket", attempt(client.connect, "socket"))
os.unlink("socket")
