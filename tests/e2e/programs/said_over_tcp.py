# A guest performs an action and announces it over TCP. The receiver at home checks that the effect is
# visible.
#     said_over_tcp.py         runs the test, prefixing the guest's command with $AF
#     said_over_tcp.py PORT    runs the guest's side
import os, socket, subprocess, sys

STEPS = 600


def write(path, text, mode='wb'):
    with open(path, mode) as file:
        file.write(text)


def connect(port):
    connection = socket.create_connection(('127.0.0.1', port))
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    return connection


# Pairs of an action and its visibility check. `other` is a second connection.
def store(i, other): os.pwrite(large, b'%08d' % i * 100000, 0)
def is_stored(i, other): return os.pread(large, 8, 799992) == b'%08d' % i
def rename(i, other): write('new', b'%d' % i); os.rename('new', 'named')
def is_renamed(i, other): return open('named').read() == str(i)
def send(i, other): other.send(b'o')
def is_sent(i, other):
    # A contained job's connections are relayed independently.
    if 'CONTAINED' in os.environ: return other.recv(1) == b'o'
    try: return other.recv(1, socket.MSG_DONTWAIT) == b'o'
    except BlockingIOError: return other.recv(1) == b''
def mark(i, other): os.utime('large', (i, i))
def is_marked(i, other): return os.stat('large').st_mtime == i
def nothing(i, other): return True


KINDS = [(store, is_stored), (rename, is_renamed), (nothing, nothing), (send, is_sent), (mark, is_marked), (nothing, nothing)]

large = os.open('large', os.O_RDWR | os.O_CREAT)
if len(sys.argv) > 1:
    one, other = connect(int(sys.argv[1])), connect(int(sys.argv[1]))
    for i in range(STEPS):
        KINDS[i % len(KINDS)][0](i, other)
        one.send(b'%06d' % i)
        one.recv(1)
else:
    listener = socket.create_server(('127.0.0.1', 0))
    port = str(listener.getsockname()[1])
    guest = subprocess.Popen(os.environ['AF'].replace('--contain', f'--contain --home-port={port}').split() + ['python3', sys.argv[0], port])
    one, other = listener.accept()[0], listener.accept()[0]
    wrong = dict.fromkeys((look.__name__ for _, look in KINDS), 0)
    for i in range(STEPS):
        assert int(one.recv(6, socket.MSG_WAITALL)) == i
        look = KINDS[i % len(KINDS)][1]
        wrong[look.__name__] += not look(i, other)
        one.send(b'x')
    print(guest.wait(), wrong)
