"""Checks the owner of a system file in many threads, amid signals, `execve` and kills."""

import os
import signal
import threading

PATH = "/etc/passwd"


def check(rounds):
    with open(PATH) as file:
        for _ in range(rounds):
            for status in os.stat(PATH), os.fstat(file.fileno()):
                if (status.st_uid, status.st_gid) != (0, 0):
                    os.abort()


def start_threads(rounds):
    threads = [threading.Thread(target=check, args=[rounds]) for _ in range(6)]
    for thread in threads:
        thread.start()
    return threads


# Python installs its handlers without SA_RESTART, and does not repeat an interrupted `stat`.
signal.signal(signal.SIGALRM, lambda *_: None)
signal.setitimer(signal.ITIMER_REAL, 0.002, 0.002)
threads = start_threads(100)
check(100)
for thread in threads:
    thread.join()
signal.setitimer(signal.ITIMER_REAL, 0)

for number in range(20):
    child = os.fork()
    if child == 0:
        start_threads(1 << 30)
        check(number)
        if number % 2:
            os.kill(os.getpid(), signal.SIGKILL)
        os.execvp("stat", ["stat", "-c", "%u:%g %W", PATH])
    print(os.waitpid(child, 0)[1], flush=True)
