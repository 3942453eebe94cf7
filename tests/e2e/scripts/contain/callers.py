"""Acts as the user's shell for a caller that starts a job, and prints who gets which signal: callers.py PART [AFIELD-RUN...]"""
import contextlib, fcntl, itertools, os, resource, shlex, shutil, signal, subprocess, sys, termios, time
from pathlib import Path

RUN = sys.argv[2:] or ["env"]
PYTHON = [sys.executable, "-S"]
SIGNALS = [signal.SIGINT, signal.SIGQUIT, signal.SIGTERM, signal.SIGHUP]

# It lists its signals in the file NAME, after the first one or when the file `stop` appears. Then it dies of the first.
PROBE = """
import os, signal, sys
name, wanted, seen = sys.argv[1], [1, 2, 3, 15], []
signal.pthread_sigmask(signal.SIG_BLOCK, wanted)
def look(seconds):
    if info := signal.sigtimedwait(wanted, seconds): seen.append(info.si_signo)
os.write(3, b".")
os.mkdir(name + ".ready")
while not seen and not os.path.exists("stop"): look(0.01)
for step in range(10):
    os.mkdir(f"{name}.{step}")
    look(0.002)
def is_make_behind():
    try: status = open(f"/proc/{os.getppid()}/status").read()
    except OSError: return False
    return "Name:\\tmake" in status and "State:\\tR" in status
while is_make_behind(): look(0.002)
with open(name + ".new", "w") as file: print(*seen, file=file)
os.rename(name + ".new", name)
if seen:
    signal.signal(seen[0], signal.SIG_DFL)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, seen[:1])
    signal.raise_signal(seen[0])
"""
probe = shlex.join([*PYTHON, "probe.py"])


def wrap(kind, command, after):
    """Returns a program that runs `command`, and then creates the directory `after`."""
    line = shlex.join(command)
    return {
        "bash": ["bash", "-c", f"{line}; mkdir {after}"],
        "dash": ["dash", "-c", f"{line}; mkdir {after}"],
        "make": ["make", "-sf/dev/null", f"--eval=all: step; mkdir {after}", f"--eval=step: ; exec {line}"],
        "timeout": ["timeout", *["--foreground"] * (after == "continued"), "1000", *command],
        "python": [*PYTHON, "-c", f"import os, sys; os.spawnvp(os.P_WAIT, sys.argv[1], sys.argv[1:]); os.mkdir('{after}')", *command],
    }[kind]


def until(name):
    while not os.path.exists(name):
        time.sleep(0.005)


def signals_of(name):
    until(name)
    return Path(name).read_text().split()


class Scene:
    """A caller in its own process group. Descriptor 3 is a pipe that all of its descendants have."""

    def __init__(self, command, has_terminal=True):
        os.mkdir("scene")
        os.chdir("scene")
        Path("probe.py").write_text(PROBE)
        self.master, self.slave = os.openpty()
        fcntl.ioctl(self.slave, termios.TIOCSCTTY, 0)
        self.modes = termios.tcgetattr(self.slave)
        self.pipe, writer = os.pipe()

        def prepare():
            if has_terminal:
                os.setpgid(0, 0)
                os.tcsetpgrp(0, os.getpid())
            else:
                os.setsid()
            os.dup2(writer, 3)
            for number in *SIGNALS, signal.SIGTTOU:
                signal.signal(number, signal.SIG_DFL)

        stream = self.slave if has_terminal else subprocess.DEVNULL
        self.caller = subprocess.Popen(command, stdin=stream, stdout=stream, stderr=stream, preexec_fn=prepare, close_fds=False)
        os.close(writer)

    def await_dots(self, count):
        for _ in range(count):
            assert os.read(self.pipe, 1) == b".", os.read(self.master, 4096)

    def await_text(self, text):
        shown = b""
        while text not in shown:
            shown += os.read(self.master, 4096)

    def send(self, event):
        if isinstance(event, bytes):
            os.write(self.master, event)
        elif self.caller.args[0] == "timeout" and event == signal.SIGTERM:
            self.caller.send_signal(signal.SIGALRM)
        else:
            os.killpg(self.caller.pid, event)

    def end(self, *results):
        status = self.caller.wait()
        # make exits with 2 if it reaps its child before it takes its own signal. Its status also shows whether the `SIGQUIT` that
        # `timeout` repeats has merged with the first.
        is_racy = self.caller.args[0] in ("make", "timeout") and "make" in self.caller.args
        status = bool(status) if is_racy else status
        os.mkdir("stop")
        while os.read(self.pipe, 1):
            pass
        daemon = signals_of("daemon") if os.path.exists("daemon.ready") else ""
        print(*results, status, daemon, *filter(os.path.exists, ["continued", "published", "trapped"]), flush=True)

        for file in self.pipe, self.slave, self.master:
            os.close(file)
        os.chdir("..")
        shutil.rmtree("scene")


def pairs():
    kinds = list(enumerate(["bash", "dash", "make", "timeout", "python"]))
    events = enumerate([(b"\x03", True), (b"\x1c", True), (signal.SIGTERM, True), (signal.SIGTERM, False), (signal.SIGINT, False)])
    for (shift, (event, has_terminal)), (row, caller), (column, job) in itertools.product(events, kinds, kinds):
        if (row + shift) % 5 != column and os.environ["SCALE"] == "1":
            continue
        step = ["sh", "-c", f"setsid -f {probe} daemon; exec {probe} step"]
        scene = Scene(wrap(caller, [*RUN, *wrap(job, step, "continued")], "published"), has_terminal)
        scene.await_dots(2)
        scene.send(event)

        # These programs pass on a signal that their child has got too.
        repeats = "timeout" in (caller, job) or job == "make" and event == signal.SIGTERM
        scene.end(event, has_terminal, caller, job, (set if repeats else list)(signals_of("step")))


def keys():
    def start(*job):
        scene = Scene(["dash", "-c", "trap 'mkdir trapped' INT QUIT; \"$@\"", "-", *RUN, *job])
        scene.await_dots(1)
        return scene

    for setting, typed in ("-isig", b"\x03\x1c\r"), ("intr ^G", b"\x03\r"), ("intr ^G", b"\x07"), ("isig", b"\x16\x03\r"):
        scene = start("sh", "-c", f"stty {setting}; printf . >&3; read line")
        scene.send(typed)
        scene.end(setting, typed)

    # The shell has left the caller's group, both for its own commands and for its children.
    for shell, command in itertools.product([["bash", "--norc", "+o", "history"], ["dash"]], ["", f"{probe} step"]):
        scene = Scene(["dash", "-c", "trap 'mkdir trapped' INT; \"$@\"", "-", *RUN, "env", "PS1=prompt", *shell, "-i"])
        scene.await_text(b"prompt")
        scene.send((command or "trap 'exit 3' INT; printf . >&3; while :; do :; done").encode() + b"\r")
        scene.await_dots(1)
        scene.send(b"\x03")
        if command:
            scene.await_text(b"prompt")
            scene.send(b"exit 4\r")
        scene.end(shell, command and signals_of("step"))

    scene = start("sh", "-c", f"dash -ic : && exec {probe} step")
    scene.send(b"\x03")
    scene.end("after a shell", signals_of("step"))

    # The first process leads no group, so it can leave without a fork.
    scene = Scene(wrap("python", [*RUN, "setsid", "sh", "-c", f"exec {probe} daemon"], "published"))
    scene.await_dots(1)
    scene.send(b"\x03")
    scene.end("setsid")

    # A key ends a script at any point in the life of a short job.
    for delay in range(10):
        loop = "import os, signal, sys\nsignal.signal(2, signal.SIG_DFL)\nwhile True: os.spawnvp(os.P_WAIT, sys.argv[1], sys.argv[1:])"
        scene = Scene([*PYTHON, "-c", loop, *RUN, "sh", "-c", "printf . >&3"])
        scene.await_dots(1)
        time.sleep(delay / 1000)
        scene.send(b"\x03")
        scene.end("loop")

    # Only the first process gets a signal for its pid.
    job = f"trap 'mkdir trapped' TERM; {probe} daemon & wait"
    scene = Scene([*RUN, "sh", "-c", job], has_terminal=False)
    scene.await_dots(1)
    scene.caller.terminate()
    until("trapped")
    scene.end("pid")


def leftovers():
    for event in b"\x03", signal.SIGTERM, signal.SIGHUP, signal.SIGKILL:
        job = f"setsid -f {probe} daemon; flock -F lock {probe} step &"
        scene = Scene(["bash", "-c", '"$@"; exec ' + probe + " caller", "-", *RUN, "sh", "-c", job])
        scene.await_dots(3)
        assert termios.tcgetattr(scene.slave) == scene.modes
        scene.send(event)

        subprocess.run(["flock", "lock", "true"], check=True)
        scene.end(event, event == signal.SIGKILL or signals_of("step"))

    # A daemon does not keep the terminal open, whether or not its job has had one of its own.
    for redirection in "", "< /dev/null":
        job = f"setsid -f {probe} daemon <> /dev/null >&0 2>&0"
        scene = Scene(["sh", "-c", f'"$@" {redirection}', "-", *RUN, "sh", "-c", job])
        scene.await_dots(1)
        os.dup2(scene.pipe, scene.slave)
        with contextlib.suppress(OSError):
            print(os.read(scene.master, 4096))
        scene.end("closed", redirection)


if child := os.fork():
    sys.exit(os.waitpid(child, 0)[1] != 0)
os.setsid()
resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
for number in signal.SIGHUP, signal.SIGTTOU:
    signal.signal(number, signal.SIG_IGN)
globals()[sys.argv[1]]()
