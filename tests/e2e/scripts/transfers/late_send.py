import socket, subprocess
send = "import socket; socket.socket(fileno=1).send(bytes(range(250)) * $0)"
for count in 36_000, 200:
    near, far = socket.socketpair()
    far.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, 4096)
    script = f"python3 -c \"{send}\" & read line"
    command = ["afield", "run", "--contain", "--on", "node", "sh", "-c", script, str(count)]
    job = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=far)
    far.close()
    data = near.recv(1)
    job.communicate(b"\n")
    print(job.returncode, data + near.makefile("rb").read() == bytes(range(250)) * count)
