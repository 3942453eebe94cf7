# Prints what a process can do after it has given up root, before and after `execve`.
cat > drop.py <<'END'
import ctypes, errno, os, socket, stat, sys

libc = ctypes.CDLL(None, use_errno=True)

def watch(path):
    if libc.inotify_add_watch(libc.inotify_init(), path, 0x100) < 0:
        raise OSError(ctypes.get_errno(), "")

def try_all(shared):
    for attempt in """open("closed/public")
        open("private")
        open("public")
        open("public", "a")
        open(shared)
        open("/dev/stdin", "a")
        os.fchmod(0, 0o666)
        os.open("fifo", os.O_RDWR)
        os.open("public-fifo", os.O_RDWR)
        os.mknod("open/null", stat.S_IFCHR, os.makedev(1, 3))
        os.setxattr("public", "trusted.name", b"1")
        socket.socket(socket.AF_UNIX).connect("socket")
        watch(b"closed")
        watch(b"open")
        os.kill(os.getppid(), 0)
        os.setgid(0)
        os.setuid(0)""".splitlines():
        try:
            eval(attempt)
            print(attempt.strip(), "succeeds")
        except OSError as error:
            print(attempt.strip(), errno.errorcode[error.errno])
    print(os.getgroups(), [line for line in open("/proc/self/status") if "CapPrm" in line], flush=True)

if sys.argv[1:]:
    sys.exit(try_all(sys.argv[1]))

shared = f"/dev/shm/{os.urandom(8).hex()}"
os.open(shared, os.O_CREAT, 0o600)
source = open("drop.py").read()
open("closed/public").read(), open("private").read()
if not os.fork():
    os.setgroups([4322]), os.setgid(4321), os.setuid(4321)
    try_all(shared)
    os.execv(sys.executable, [sys.executable, "-Sc", source, shared])
assert os.wait()[1] == 0

# A temporary change can be undone.
os.seteuid(4321), os.seteuid(0)
open("private").read(), os.unlink(shared)
END
set -e
umask 22
chmod 755 .
mkdir -m 700 closed
mkdir -m 777 open
mkfifo -m 600 fifo
mkfifo -m 666 public-fifo
echo text | tee private public > closed/public
chmod 600 private
python3 -Sc 'import socket; socket.socket(socket.AF_UNIX).bind("socket")'

# The first job starts the agent with all capabilities.
$AF true
$PREFIX $AF /usr/bin/python3 -S drop.py < public 2> messages || { cat messages >&2; exit 1; }
rm messages socket fifo public-fifo
