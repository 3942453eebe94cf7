"""Treats the pid of `afield restore` as that of the restored process. The argument is `leader` or `member` of a group."""
import os, subprocess, sys, time
from signal import *

PROGRAM = """
import os, signal
signal.signal(signal.SIGTTOU, signal.SIG_IGN)
wanted = {signal.SIGRTMIN, signal.SIGRTMIN + 1}
signal.pthread_sigmask(signal.SIG_BLOCK, wanted)
print(os.getpid(), flush=True)
while True: print(signal.sigwait(wanted) - signal.SIGRTMIN, os.getpid(), flush=True)
"""

def child_of(pid):
    return int(open(f"/proc/{pid}/task/{pid}/children").read().split()[0])

def await_state(pid, state):
    while f") {state} " not in open(f"/proc/{pid}/stat").read():
        time.sleep(0.01)

def expect(number):
    line = job.stdout.readline().split()
    assert line == [str(number).encode(), pid], line

job = subprocess.Popen([sys.executable, "-c", PROGRAM], stdout=subprocess.PIPE, start_new_session=sys.argv[1] == "leader")
pid = job.stdout.readline().strip()
for _ in range(2):
    subprocess.run(["afield", "checkpoint", str(job.pid), "--exit", "-o", "saved"], check=True)
    assert job.wait() == -SIGKILL
    job = subprocess.Popen(["afield", "restore", "saved"], stdout=subprocess.PIPE, preexec_fn=os.setpgrp)
    while not open(f"/proc/{job.pid}/comm").read().startswith("afield:"):
        assert job.poll() is None
        time.sleep(0.01)
    os.kill(job.pid, SIGRTMIN)
    expect(0)
restored = child_of(child_of(job.pid))

# Real-time signals are queued, so a second delivery would show.
os.killpg(job.pid, SIGRTMIN)
os.kill(job.pid, SIGRTMIN + 1)
expect(0)
expect(1)

stops = [(job.pid, SIGSTOP), (job.pid, SIGTSTP), (-job.pid, SIGTSTP), (restored, SIGSTOP)]
if sys.argv[1] == "member":
    stops.append((-job.pid, SIGSTOP))
for target, stop in stops:
    os.kill(target, stop)
    assert os.WSTOPSIG(os.waitpid(job.pid, os.WUNTRACED)[1]) == stop
    await_state(restored, "T")
    os.kill(target, SIGCONT)
    os.kill(job.pid, SIGRTMIN)
    expect(0)

job.kill()
job.wait()
assert job.stdout.read() == b""
