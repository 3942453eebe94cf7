"""A tree whose processes share memory, semaphores and pipes, with a zombie and a child in its own session."""

import multiprocessing
import os
import subprocess

total = multiprocessing.Value("i")


def add(number):
    with total.get_lock():
        total.value += number
    return os.getppid()


zombie = os.fork() or os._exit(7)
os.waitid(os.P_PID, zombie, os.WEXITED | os.WNOWAIT)
leader = subprocess.Popen(["sleep", "1000"], start_new_session=True)
with multiprocessing.Pool(2) as pool:
    parents = pool.map(add, range(10))
    print(total.value, flush=True)
    open("gate").read()
    print(pool.map(add, range(10)) == parents, total.value)
print(os.waitpid(zombie, 0)[1], os.getsid(leader.pid) == leader.pid)
leader.terminate()
print(leader.wait())
