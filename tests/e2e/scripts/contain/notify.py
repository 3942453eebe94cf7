"""Acts as the service manager for a job that uses libsystemd: notify.py [AFIELD-RUN...]"""
import os, socket, struct, subprocess, sys

JOB = """
import ctypes
systemd = ctypes.CDLL("libsystemd.so.0")
assert systemd.sd_watchdog_enabled(0, None) > 0
assert systemd.sd_notify(0, b"READY=1\\nSTATUS=up") > 0
assert systemd.sd_notify_barrier(0, ctypes.c_uint64(-1)) > 0
assert systemd.sd_notify(0, b"STOPPING=1") > 0
"""

for address in os.path.abspath("notify"), "@" + os.urandom(8).hex():
    manager = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
    manager.setsockopt(socket.SOL_SOCKET, socket.SO_PASSCRED, 1)
    manager.bind(address.replace("@", "\0"))
    start = f'NOTIFY_SOCKET={address} WATCHDOG_USEC=9000000 WATCHDOG_PID=$$ exec "$@"'
    job = subprocess.Popen(["sh", "-c", start, "-", *sys.argv[1:], sys.executable, "-Sc", JOB])

    message = b""
    while message != b"STOPPING=1":
        message, [(_, _, sender)], _, _ = manager.recvmsg(999, socket.CMSG_LEN(12))
        if message != b"BARRIER=1":
            print(message, struct.unpack("iii", sender)[0] == job.pid)
    assert job.wait() == 0
os.unlink("notify")
