"""Once the file `go` exists, a child changes the objects that it shares with its parent, which prints what it sees.

With the argument `watch`, the epoll instance has a registration from the start. Descriptor 9 is an inherited directory.
"""
import ctypes, os, select, signal, struct, sys, time

libc = ctypes.CDLL(None)
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGUSR1])
directory, separate, poll = os.open('/usr', os.O_RDONLY), os.open('/usr', os.O_RDONLY), select.epoll()
duplicate, signals, counter = os.dup(directory), libc.signalfd(-1, bytes(128), 0), os.eventfd(1)
if 'watch' in sys.argv: poll.register(counter, select.EPOLLIN | select.EPOLLONESHOT)

if not os.fork():
    open('ready', 'w').close()
    while not os.path.exists('go'): time.sleep(0.02)
    for file in duplicate, 9: libc.getdents64(file, ctypes.create_string_buffer(999), 999)
    libc.signalfd(signals, struct.pack('Q120x', 1 << signal.SIGUSR1 - 1), 0)
    os.set_blocking(poll.fileno(), False)
    print(len(poll.poll(0)), flush=True)
    os._exit(0)

assert os.wait()[1] == 0
signal.raise_signal(signal.SIGUSR1)
print([os.lseek(file, 0, os.SEEK_CUR) == 0 for file in (directory, separate, 9)])
print(len(select.select([signals], [], [], 0)[0]), os.get_blocking(poll.fileno()), poll.poll(0))
