"""Checks that a contained job on a lent node has no way to its init or to the node."""
import ctypes, os, signal, socket, sys


def refused(action, *arguments):
    try:
        action(*arguments)
    except OSError:
        return
    raise AssertionError(f"{action.__name__}{arguments} succeeds")


# In a project's container, the job's init is not the first process.
INITS = {1, os.getppid()}
for name in "mem", "environ", "root/etc/passwd", "root/proc/1/status", "fd/3", "ns/net":
    for init in INITS:
        refused(open, f"/proc/{init}/{name}")
for path in "/proc/sysrq-trigger", "/proc/sys/kernel/core_pattern", "/proc/sys/user/max_user_namespaces", "/.afield/new":
    refused(os.open, path, os.O_WRONLY | os.O_CREAT)
refused(socket.socket, socket.AF_PACKET, socket.SOCK_RAW)
refused(socket.socket, socket.AF_VSOCK, socket.SOCK_STREAM)

libc = ctypes.CDLL(None)
CLONE_NEWUSER, PTRACE_ATTACH, MNT_DETACH = 0x10000000, 16, 2
assert libc.unshare(CLONE_NEWUSER) == -1
assert all(libc.ptrace(PTRACE_ATTACH, init, 0, 0) == -1 for init in INITS)
assert libc.umount2(b"/.afield", MNT_DETACH) == -1

assert sorted(os.listdir("/proc/self/fd")) == ["0", "1", "2", "3"]

# Neither init nor another job notices.
os.kill(1, signal.SIGKILL)
if sys.argv[1:] != ["shared"]:
    refused(os.kill, -1, signal.SIGKILL)
