"""Stops a deputy as a debugger does, freezes and thaws its job, and holds the deputy for some more seconds."""

import ctypes, os, sys, time

PTRACE_SEIZE, PTRACE_INTERRUPT = 0x4206, 0x4207
pid, seconds = sys.argv[1:]
for thread in os.listdir(f'/proc/{pid}/task'):
    for request in PTRACE_SEIZE, PTRACE_INTERRUPT: ctypes.CDLL(None).ptrace(request, int(thread), 0, 0)
assert os.system(f'afield freeze {pid} && afield thaw {pid}') == 0
time.sleep(int(seconds))
