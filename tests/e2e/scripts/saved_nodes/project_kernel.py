"""As `ipykernel_launcher`, serves the file `runs/last` on the kernel's ports. As a script, does what Jupyter does."""

import contextlib
import glob
import json
import os
import select
import socket
import subprocess
import sys
import time

PORTS = [f"{name}_port" for name in ("shell", "iopub", "stdin", "control", "hb")]


def load(path):
    with open(path) as file:
        return json.load(file)


def kernel():
    # ipykernel would take the container's init for a sign that Jupyter has died.
    assert os.environ["JPY_PARENT_PID"] == "0"
    connection = load(sys.argv[2])
    servers = [socket.create_server((connection["ip"], connection[name])) for name in PORTS]
    while True:
        for server in select.select(servers, [], [])[0]:
            with server.accept()[0] as client, open("runs/last", "rb") as file:
                client.sendall(file.read())


def jupyter():
    # Another test's server could get one of the ports that Linux chooses, which are higher.
    ports, candidate = [], 10000 + int.from_bytes(os.urandom(2), "little") % 20000
    while len(ports) < len(PORTS):
        candidate += 1
        with contextlib.suppress(OSError), socket.create_server(("127.0.0.1", candidate)):
            ports.append(candidate)
    with open("connection.json", "w") as file:
        json.dump({"ip": "127.0.0.1", "transport": "tcp", **dict(zip(PORTS, ports, strict=True))}, file)

    (specification,) = glob.glob(os.environ["JUPYTER_DATA_DIR"] + "/kernels/afield-big-first-*/kernel.json")
    words = [word.format(connection_file="connection.json") for word in load(specification)["argv"]]
    environment = {**os.environ, "JPY_PARENT_PID": str(os.getpid())}
    process = subprocess.Popen(words, env=environment, stdout=subprocess.DEVNULL, start_new_session=True)
    for port in ports:
        while (client := socket.socket()).connect_ex(("127.0.0.1", port)):
            client.close()
            assert process.poll() is None
            time.sleep(0.02)
        print(client.recv(99).decode(), end="")


kernel() if "-f" in sys.argv else jupyter()
