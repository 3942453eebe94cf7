"""Each child uses KIND/old/top in another way. One SIGUSR1 makes `late` enter it, and another makes all write to its new parent."""

import ctypes, os, signal, time

signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGUSR1])
(done, say), (enter, entering), (write, writing) = os.pipe(), os.pipe(), os.pipe()


def child(kind):
    top, parent, directory = f"{kind}/old/top", "..", None
    if kind == "cwd":
        os.chdir(top)
    elif kind == "ancestor":
        os.chdir(f"{top}/middle/bottom")
        parent = "../../.."
    elif kind == "late":
        os.chdir(top)
        os.chdir("../../..")
        os.write(say, b".")
        os.read(enter, 1)
        os.chdir(top)
    else:
        directory = os.open(top, os.O_PATH if kind == "path" else os.O_RDONLY)
    os.write(say, b".")

    os.read(write, 1)
    while not os.access(f"{parent}/is-new", os.F_OK, dir_fd=directory):
        time.sleep(0.01)
    os.open(f"{parent}/result", os.O_CREAT | os.O_WRONLY, dir_fd=directory)
    os._exit(0)


def reach(state):
    ctypes.CDLL(None).prctl(15, state)
    signal.sigwait([signal.SIGUSR1])


kinds = os.listdir()
for kind in kinds:
    if os.fork() == 0:
        child(kind)
    os.read(done, 1)
reach(b"quiet ready")

os.write(entering, b".")
os.read(done, 1)
reach(b"quiet entered")

os.write(writing, b"." * len(kinds))
for kind in kinds:
    assert os.wait()[1] == 0
