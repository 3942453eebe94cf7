"""Peeks at the unread data of a TCP connection with `SO_PEEK_OFF`, once the file `go` exists."""
import errno, os, select, time
from socket import *

SO_PEEK_OFF = 42

listener = create_server(('127.0.0.1', 0))
client = create_connection(listener.getsockname())
server = listener.accept()[0]
client.sendall(b'hello')
select.select([server], [], [])
try: server.setsockopt(SOL_SOCKET, SO_PEEK_OFF, 0)
except OSError as error: assert error.errno == errno.EOPNOTSUPP
else: open('has-offset', 'w').close()

open('ready', 'w').close()
while not os.path.exists('go'): time.sleep(0.02)
print(server.recv(9, MSG_PEEK | MSG_DONTWAIT))
