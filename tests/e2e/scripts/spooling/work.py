"""Does the named task once SIGUSR1 arrives. Its stage is in its process name, which is visible without home."""

import ctypes, os, select, signal, sys, time

task = sys.argv[1]
prctl = ctypes.CDLL(None).prctl
lines = [b"%099d\n" % number for number in range(2000)]


def stage(name):
    prctl(15, f"{task} {name}".encode())


def write(descriptor, data):
    assert os.write(descriptor, data) == len(data)


signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGUSR1])
log = os.open(f"{task}.log", os.O_WRONLY | os.O_CREAT | os.O_APPEND)
data = os.open(f"{task}.data", os.O_WRONLY | os.O_CREAT)
device = os.fstat(1).st_rdev if task == "draws" else None
terminal = os.open("/dev/tty", os.O_WRONLY) if task == "draws" else None
is_native = len(sys.argv) > 2
if not is_native:
    # The leases for write-behind expire.
    time.sleep(0.4 if "AFIELD_TEST_SHORT_TIMERS" in os.environ else 2.1)

stage("ready")
if task == "blocked":
    # Nothing reads the pipe yet, so home executes a part of this.
    write(1, b"".join(lines))
elif not is_native:
    signal.sigwait([signal.SIGUSR1])

if task in ("prints", "blocked"):
    for line in lines:
        write(1, line)
elif task == "draws":
    for _ in range(3):
        write(terminal, b"no key\n")
        assert not select.select([0], [], [], 0)[0]
    for _ in range(3):
        print(*os.get_terminal_size(2), os.isatty(0), os.fstat(1).st_rdev == device, flush=True)
elif task == "asks":
    write(1, b"where?\x1b[6n")
    write(1, b"answered\n" if select.select([0], [], [], 0.1)[0] else b"timed out\n")
elif task == "floods":
    for _ in range(320):
        write(log, os.urandom(64 << 10))
else:
    for line in lines:
        write(log, line)
        os.pwrite(data, line, 0)
    write(1, b"first output\n")
    os.close(log)

stage("done")
if task == "logs":
    os.mkdir("logs.made")
os.fsync(data)
