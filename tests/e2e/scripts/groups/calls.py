# calls.py GROUP: gives files GROUP, and one that the user lacks, by each call. Prints the results and the groups that follow.
import ctypes, errno, os, sys

libc = ctypes.CDLL(None, use_errno=True)
EMPTY_PATH, NOFOLLOW, CWD = 0x1000, 0x100, -100
member, own = int(sys.argv[1]), os.getgid()


def fchownat(directory, path, group, flags):
    if libc.fchownat(directory, path.encode(), -1, group, flags):
        raise OSError(ctypes.get_errno(), "")


def show(name, call, *files):
    try:
        call()
        result = "done"
    except OSError as error:
        result = errno.errorcode[error.errno]
    print(name, result, [os.lstat(it).st_gid if isinstance(it, str) else os.fstat(it).st_gid for it in files])


for group in member, 4999:
    os.mkdir(f"by{group}")
    os.chdir(f"by{group}")
    os.mkdir("sub")
    for name in "path", "target", "sub/at", "located", "setid":
        open(name, "w").close()
    for name in "link", "link_at", "link_located", "followed":
        os.symlink("target", name)
    sub, new = os.open("sub", os.O_RDONLY), os.open("new", os.O_CREAT | os.O_RDWR, 0o640)
    located, link = os.open("located", os.O_PATH), os.open("link_located", os.O_PATH | os.O_NOFOLLOW)

    show("chown", lambda: os.chown("path", os.getuid(), group), "path")
    show("lchown", lambda: os.lchown("link", -1, group), "link", "target")
    show("nofollow", lambda: fchownat(CWD, "link_at", group, NOFOLLOW), "link_at", "target")
    show("follow", lambda: os.chown("followed", -1, group), "followed", "target")
    show("at", lambda: fchownat(sub, "at", group, 0), "sub/at", sub)
    show("directory", lambda: os.fchown(sub, -1, group), sub)
    show("cwd", lambda: fchownat(CWD, "", group, EMPTY_PATH), ".")
    show("O_PATH", lambda: os.fchown(located, -1, group), located)
    show("empty path", lambda: fchownat(located, "", group, EMPTY_PATH | NOFOLLOW), located)

    os.write(new, b"first")
    show("fchown", lambda: os.fchown(new, -1, group), new, "new")
    show("fchmod", lambda: os.fchmod(new, 0o660), new)
    os.write(new, b"second")
    show("back", lambda: os.fchown(new, -1, own), new, "new")
    show("through /proc", lambda: os.chown(f"/proc/self/fd/{new}", -1, group), new)
    os.fchown(new, -1, group if group == member else own)
    show("back at once", lambda: os.fchown(new, -1, own), new)
    show("inherited", lambda: os.fchown(1, -1, group))

    os.chmod("setid", 0o6755)
    show("set-id", lambda: os.chown("setid", -1, group), "setid")
    print(oct(os.stat("setid").st_mode))

    show("other user", lambda: os.chown("path", 1, group), "path")
    show("other's file", lambda: os.chown("/etc/passwd", -1, group))
    show("missing", lambda: os.chown("missing", -1, group))
    show("no directory", lambda: os.chown("path/below", -1, group))
    show("no path", lambda: fchownat(sub, "", group, 0))
    show("bad flag", lambda: fchownat(sub, "at", group, 1))
    show("closed", lambda: os.fchown(99, -1, group))
    show("closed directory", lambda: fchownat(99, "at", group, 0))

    if "LAYERS" not in os.environ:
        show("link itself", lambda: fchownat(link, "", group, EMPTY_PATH), link)
        removed = os.open("removed", os.O_CREAT | os.O_RDWR)
        os.write(removed, b"data")
        os.unlink("removed")
        show("removed", lambda: os.fchown(removed, -1, group), removed)
    os.chdir("..")
