"""Kills the agent while it injects system calls into a process, which must not notice."""

import ctypes, glob, hashlib, json, os, random, select, signal, subprocess, sys, threading, time


def victim():
    libc, (idle, wake), is_over = ctypes.CDLL(None), os.pipe(), False

    def computes():
        assert hashlib.sha256(bytes(1 << 20)).hexdigest().startswith("30e14955") and time.monotonic()

    def sleeps():
        begun = time.monotonic()
        assert libc.usleep(200_000) == 0 and time.monotonic() - begun >= 0.2

    def reads():
        assert libc.read(idle, ctypes.create_string_buffer(1), 1) == 1

    def repeat(step):
        signal.pthread_sigmask(signal.SIG_SETMASK, [signal.SIGUSR1])
        while not is_over:
            step()
            assert signal.pthread_sigmask(signal.SIG_BLOCK, []) == {signal.SIGUSR1}

    threading.excepthook = lambda failure: (sys.excepthook(*failure[:3]), os._exit(1))
    for step in computes, sleeps, reads:
        threading.Thread(target=repeat, args=[step]).start()
    for _ in sys.stdin:
        print(os.listdir("/proc/self/fd"), signal.pthread_sigmask(signal.SIG_BLOCK, []), flush=True)
    is_over = True
    os.write(wake, b".")


def start(*command):
    return subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)


def ask(process):
    print(file=process.stdin, flush=True)
    return process.stdout.readline()


def main(rounds):
    process = start(sys.executable, __file__)
    expected, threads = ask(process), glob.glob(f"/proc/{process.pid}/task/*/status")
    checkpoint, hits = ["afield", "checkpoint", str(process.pid), "-o", "saved"], 0
    random.seed(1)
    while hits < rounds:
        subprocess.run(checkpoint, check=True)
        agent = json.loads(subprocess.check_output(["afield", "agent", "status", "--json"]))["pid"]
        client, skipped = subprocess.Popen(checkpoint), random.randrange(1 << random.randrange(8))
        while skipped >= 0 and client.poll() is None:
            with open(threads[hits % len(threads)]) as status:
                skipped -= "SigBlk:\tffff" in status.read()
        if skipped < 0:
            pidfd = os.pidfd_open(agent)
            os.kill(agent, signal.SIGKILL)
            # The agent's socket accepts connections until its threads have exited.
            select.select([pidfd], [], [])
            os.close(pidfd)
            hits += 1
        client.wait()
        assert ask(process) == expected, process.poll()
    for each in process, start("afield", "restore", "saved"):
        assert each.communicate("\n")[0] == expected and each.returncode == 0


main(int(sys.argv[1])) if sys.argv[1:] else victim()
