"""Keeps every kind of connection between processes open until `gate` closes, and then uses it."""
import contextlib, os, pty, select, signal, socket, subprocess, tempfile

def fifo(name):
    with contextlib.suppress(FileExistsError):
        os.mkfifo(name)
    return os.open(name, os.O_RDWR)

def shell(script, **streams):
    return subprocess.Popen(["sh", "-c", script], stdin=subprocess.PIPE, **streams)

keeper = fifo("named")
named = open("named")
with open("named", "w") as output:
    writer = shell("echo before; read _; echo after", stdout=output)
os.close(keeper)
select.select([named], [], [])

keeper = fifo("finished")
finished = open("finished")
os.write(keeper, b"its writer has gone")
os.close(keeper)

tokens = fifo("tokens")
os.write(tokens, b"+++")
os.unlink("tokens")

captured, sparse = tempfile.TemporaryFile(dir="."), tempfile.TemporaryFile(dir=".")
child = shell("echo before; read _; echo after; exit 3", stdout=captured)
os.pwrite(sparse.fileno(), b"middle", 1 << 35)
sparse.truncate(1 << 36)

zombie, reaped = shell("exit 4"), shell("exit 5")
pidfds = [os.pidfd_open(process.pid) for process in (child, zombie, reaped)]
reaped.wait()

with socket.create_server(("127.0.0.1", 0)) as listener:
    client = socket.create_connection(listener.getsockname())
    server, _ = listener.accept()
client.send(b"request")
client.shutdown(socket.SHUT_WR)

session, master = pty.fork()
if not session:
    signal.signal(signal.SIGINT, signal.SIG_DFL)
    os.execlp("sh", "sh", "-c", "stty -echo rows 31 cols 97; printf .; read word; echo $word $(stty size < /dev/tty); read _")
os.read(master, 1)

leader = shell("read _", preexec_fn=os.setpgrp)
member = shell("read _", preexec_fn=lambda: os.setpgid(0, leader.pid))
leader.communicate()

print("ready", flush=True)
open("gate").read()

writer.communicate()
print(named.read(), finished.read(), os.read(tokens, 9))
child.stdin.close()
print([os.waitid(os.P_PIDFD, pidfd, os.WEXITED).si_status for pidfd in pidfds[:2]])
with contextlib.suppress(ProcessLookupError):
    signal.pidfd_send_signal(pidfds[2], 0)
    print("the reaped process exists")
print(os.pread(captured.fileno(), 99, 0))
status = os.fstat(sparse.fileno())
print(os.pread(sparse.fileno(), 8, 1 << 35), status.st_size, status.st_blocks < 8192)
server.send(b"reply")
print(server.recv(99), server.recv(99), client.recv(99))
os.write(master, b"typed\n")
print(open(master, "rb", closefd=False).readline())
os.write(master, b"\x03")
print(os.WTERMSIG(os.waitpid(session, 0)[1]))
os.killpg(leader.pid, signal.SIGTERM)
print(member.wait())
