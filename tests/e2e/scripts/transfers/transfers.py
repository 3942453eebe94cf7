"""`transfers.py LAUNCHER STEP...` interrupts a process whose threads are in the middle of large transfers, and prints what went wrong.

A step is a shell command, in which `$p` is the process.
"""
import ctypes, os, random, select, signal, socket, struct, subprocess, sys, threading, tty

DATA = random.Random(1).randbytes(1 << 20) * 3
PARTS = [DATA[:5], b'', DATA[5:300_000], DATA[300_000:]]
STEP_BYTES = 150_000
# A recent C library would stay in the vDSO.
GETRANDOM = {'x86_64': 318, 'aarch64': 278}[os.uname().machine]
libc = ctypes.CDLL(None, use_errno=True)


def expect(name, actual, expected):
    if actual != expected: print(name, 'gave', len(actual) if isinstance(actual, bytes) else actual, flush=True)


def read(file, size):
    data = bytearray()
    while len(data) < size and (part := os.read(file, min(size - len(data), 1 << 18))): data += part
    return bytes(data)


def unix(): return [end.detach() for end in socket.socketpair()]
def wrap(file): return socket.socket(fileno=os.dup(file))


def tcp():
    server = socket.create_server(('127.0.0.1', 0))
    client = socket.create_connection(server.getsockname())
    client.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, STEP_BYTES)
    return server.accept()[0].detach(), client.detach()


def terminal():
    master, slave = os.openpty()
    tty.setraw(slave)
    return master, slave


WRITES = {
    'write': (os.pipe, lambda file: os.write(file, DATA)),
    'writev': (os.pipe, lambda file: os.writev(file, PARTS)),
    'socket': (unix, lambda file: os.write(file, DATA)),
    'send': (unix, lambda file: wrap(file).send(DATA)),
    'sendmsg': (tcp, lambda file: wrap(file).sendmsg(PARTS)),
    'terminal': (terminal, lambda file: os.write(file, DATA)),
}


def subject(signalled, incoming, timed, *outputs):
    def start(work, *arguments): threading.Thread(target=work, args=arguments).start()

    def write(name, file):
        expect(name, WRITES[name][1](file), len(DATA))
        if name != 'terminal': os.close(file)

    def wait():
        wrap(timed).setsockopt(socket.SOL_SOCKET, socket.SO_RCVTIMEO, struct.pack('2q', 9999, 0))
        expect('a read with a timeout', libc.read(timed, ctypes.create_string_buffer(1), 1), 1)

    def generate():
        device, buffer = open('/dev/urandom', 'rb', 0), ctypes.create_string_buffer(1 << 20)
        while not has_ended.is_set():
            expect('urandom', device.readinto(buffer), len(buffer))
            expect('getrandom', libc.syscall(GETRANDOM, buffer, len(buffer), 0), len(buffer))

    threading.excepthook = lambda failure: expect('a thread', failure.exc_value, None)
    has_ended, (reader, writer) = threading.Event(), os.pipe()
    for name, file in [*zip(WRITES, outputs), ('writev', writer)]: start(write, name, file)
    start(lambda: expect('recv', wrap(incoming).recv(len(DATA), socket.MSG_WAITALL), DATA))
    start(wait)
    start(generate)

    signal.signal(signal.SIGUSR1, lambda *_: None)
    count = os.write(signalled, DATA)
    os.close(signalled)
    os.write(timed, b'%d' % count)
    has_ended.set()
    expect('a private pipe', read(reader, len(DATA)), DATA)


def control(launcher, *steps):
    ours, theirs = zip(os.pipe(), unix(), unix(), *(create() for create, _ in WRITES.values()))
    process = subprocess.Popen(['bash', '-c', f'exec {launcher} "$@"', '', sys.executable, __file__, '-', *map(str, theirs)], pass_fds=theirs)
    for file in theirs[:-1]: os.close(file)
    signalled, outgoing, timed, *inputs = ours

    def advance(size):
        nonlocal done
        wrap(outgoing).sendall(data := DATA[done:done + size])
        for name, file in zip(WRITES, inputs): expect(f'the reader of {name}', read(file, len(data)), data)
        done += size

    done = 0
    select.select([signalled], [], [])
    for step in steps:
        advance(STEP_BYTES)
        result = subprocess.run(f'p={process.pid}; {step}', shell=True, capture_output=True, text=True)
        expect(step, result.returncode and result.stderr, 0)
    advance(len(DATA))

    expect('the idle write', select.select([timed], [], [], 0)[0], [])
    process.send_signal(signal.SIGUSR1)
    count = int(os.read(timed, 99))
    expect('the signalled write', read(signalled, len(DATA)), DATA[:count])
    os.write(timed, b'.')
    print('status', process.wait())


subject(*map(int, sys.argv[2:])) if sys.argv[1] == '-' else control(*sys.argv[1:])
