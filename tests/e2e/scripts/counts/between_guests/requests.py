"""Exchanges requests and replies with a child over TCP, waiting in `recv`, `read` and `select`."""

import os, select, socket, sys

for family, address in (socket.AF_INET, "127.0.0.1"), (socket.AF_INET6, "::1"):
    server = socket.create_server((address, 0), family=family)
    if not os.fork():
        connection = server.accept()[0]
        while request := connection.recv(99):
            connection.send(request)
        os._exit(0)

    with socket.socket(family) as client:
        client.connect(server.getsockname())
        for turn in range(int(sys.argv[1])):
            os.write(client.fileno(), b"%d" % turn)
            if turn % 2:
                select.select([client], [], [])
            assert os.read(client.fileno(), 99) == b"%d" % turn
    assert os.wait()[1] == 0
