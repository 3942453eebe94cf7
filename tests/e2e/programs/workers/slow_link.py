"""slow_link.py HOST:PORT MEBIBYTES. Prints an address from which it relays that many MiB per second each way."""
import socket, sys, threading, time


def relay(source, target):
    due = 0
    while data := source.recv(1 << 16):
        due = max(due, time.monotonic() - 0.05) + len(data) / (int(sys.argv[2]) << 20)
        time.sleep(max(0, due - time.monotonic()))
        target.sendall(data)
    target.shutdown(socket.SHUT_WR)


listener = socket.create_server(('127.0.0.1', 0))
print('%s:%d' % listener.getsockname(), flush=True)
while True:
    ends = listener.accept()[0], socket.create_connection(sys.argv[1].split(':'))
    for end in ends:
        end.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    for pair in ends, ends[::-1]:
        threading.Thread(target=relay, args=pair).start()
