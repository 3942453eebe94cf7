"""`holders.py CASE LAUNCHER...` runs one half of a case at home, and the other under the launcher. A socket connects them."""
import ctypes, errno, fcntl, glob, mmap, os, select, socket, struct, subprocess, sys, termios, time

libc = ctypes.CDLL(None, use_errno=True)
case, launcher = sys.argv[1], sys.argv[2:]
is_guest = launcher == ['guest']


def give(*files): socket.send_fds(peer, [b'.'], files)
def take(): return socket.recv_fds(peer, 1, 8)[1]
def turn(): peer.send(b'.'); peer.recv(1)
def say(*words): print(*words, flush=True)
def afield(*words): return subprocess.run([launcher[0], *map(str, words)], capture_output=True, text=True)
def move(pid, place): assert (result := afield('move', pid, place)).returncode == 0, result.stderr


def timer():
    if is_guest:
        give(file := libc.timerfd_create(time.CLOCK_MONOTONIC, 0))
        peer.recv(1)
        say(os.get_blocking(file), select.select([file], [], [], 30)[0] and os.read(file, 8))
    else:
        [file] = take()
        os.set_blocking(file, False)
        libc.timerfd_settime(file, 0, struct.pack('4q', 0, 0, 0, 1), None)
        turn()


def share_offset(create):
    if is_guest:
        give(file := create(), os.dup(file))
        peer.recv(1)
        say(os.read(file, 4))
    else:
        say([os.read(file, 4) for file in take()])
        turn()


def twice():
    share_offset(lambda: os.open(__file__, os.O_RDONLY))


def asynchronous():
    io_setup = {'x86_64': 206, 'aarch64': 0}[os.uname().machine]
    assert libc.syscall(io_setup, 1, ctypes.byref(ctypes.c_long())) == 0
    twice()


def sealed():
    def create():
        file = os.memfd_create('sealed', os.MFD_ALLOW_SEALING)
        os.pwrite(file, b'one two six ', 0)
        fcntl.fcntl(file, fcntl.F_ADD_SEALS, fcntl.F_SEAL_WRITE | fcntl.F_SEAL_GROW | fcntl.F_SEAL_SHRINK)
        return file
    share_offset(create)


def refused():
    if not is_guest:
        while take(): pass
        return
    file, ends = os.open(__file__, os.O_RDONLY), socket.socketpair()
    socket.send_fds(ends[0], [b'.'], [file])
    for file in libc.signalfd(-1, bytes(128), 0), libc.epoll_create1(0), file:
        try: give(file)
        except OSError as error: say(error.errno == errno.EOPNOTSUPP)


def options():
    """Sets every option that this kernel accepts on a socket pair, except for the timestamps that would replace another."""
    def attempt(call, *arguments):
        try: return call(socket.SOL_SOCKET, *arguments)
        except OSError: return None
    mark, interface, unread = 36, 62, 84
    names = [name for name in range(1, unread) if name not in (socket.SO_PEERCRED, 57, 59, 63, 64, 65, 71, 77)]
    if is_guest:
        ends, stream = socket.socketpair(type=socket.SOCK_DGRAM), socket.socketpair()
        # Some need privileges, which a node lacks.
        for name in set(names) - {socket.SO_DEBUG, 25, 32, 33, mark, 46, interface, 69}: attempt(ends[0].setsockopt, name, 1)
        attempt(stream[0].setsockopt, unread, 1)
        stream[1].send(b'text')
        give(ends[0].fileno(), stream[0].fileno())
        peer.recv(1)
    else:
        end, stream = [socket.socket(fileno=file) for file in take()]
        say({name: attempt(end.getsockopt, name) for name in names}, stream.recvmsg(1, 99))


def missed():
    """The guest sends a pipe to its own socket, but a process at home receives it."""
    if is_guest:
        listener, client = socket.socket(socket.AF_UNIX), socket.socket(socket.AF_UNIX)
        listener.bind('place'); listener.listen(); client.connect('place')
        server, (reader, writer) = listener.accept()[0], os.pipe()
        os.write(writer, b'text')
        socket.send_fds(client, [b'.'], [reader])
        socket.send_fds(client, [b'.'], [reader])
        say(os.read(socket.recv_fds(server, 1, 1)[1][0], 2))
        give(server.fileno())
        peer.recv(1)
    else:
        [file] = socket.recv_fds(socket.socket(fileno=take()[0]), 1, 1)[1]
        try: say(os.read(file, 2))
        except OSError as error: say(errno.errorcode[error.errno])


def indirect():
    if not is_guest: return
    os.dup2(os.open('.', os.O_RDONLY), 0)
    os.symlink('/dev/fd/0', link := f'link{os.getpid()}')
    for path in '/dev/fd/0', link, '/usr/../dev/fd/0':
        say(libc.inotify_add_watch(libc.inotify_init(), path.encode(), 1) > 0 or ctypes.get_errno(),
            socket.socket(socket.AF_UNIX).connect_ex(path + '/none'))


def urgent(is_at_mark=False):
    """An urgent byte joins the stream when the next arrives, unless all before it has been read. Reading ahead must not count."""
    if is_guest:
        connection = socket.create_connection(('127.0.0.1', int(peer.recv(9))))
        for _ in range(200): connection.recv(100, socket.MSG_WAITALL)
        turn()
        assert select.select([], [], [connection], 10)[2]
        if is_at_mark: assert connection.recv(99) == b'before'
        turn()
        assert connection.recv(1, socket.MSG_OOB) == b'2'
        pieces = list(iter(lambda: connection.recv(99), b''))
        assert pieces == [b'-' if is_at_mark else b'before1-', b'after'], pieces
        return

    def deliver(data, flags=0):
        connection.sendall(data, flags)
        while fcntl.ioctl(connection, termios.TIOCOUTQ, bytes(4)) != bytes(4): time.sleep(0.01)
    listener = socket.create_server(('127.0.0.1', 0))
    peer.send(b'%d' % listener.getsockname()[1])
    with listener.accept()[0] as connection:
        deliver(bytes(20000) + b'before')
        peer.recv(1)
        deliver(b'1', socket.MSG_OOB)
        deliver(b'-')
        turn()
        deliver(b'2', socket.MSG_OOB)
        deliver(b'after')
    turn()


def replaced():
    urgent(is_at_mark=True)


def listed():
    """Each guest changes the directory's shared state in another way. The last one is a child."""
    if is_guest: return
    os.mkdir('empty')
    os.dup2(os.open('empty', os.O_RDONLY), 9)
    read = 'ctypes.CDLL(None).getdents64(9, ctypes.create_string_buffer(999), 999)'
    for code in (read, 'os.lseek(9, 0, 0)', read, 'os.lseek(os.dup(9), 0, 0)', 'fcntl.fcntl(9, fcntl.F_SETFL, os.O_NONBLOCK)',
                 f'os.wait() if os.fork() else {read}'):
        subprocess.run([*launcher, sys.executable, '-c', f'import ctypes, fcntl, os; {code}'], pass_fds=[9], check=True)
        say(os.lseek(9, 0, os.SEEK_CUR) == 0, os.get_blocking(9))


def locked():
    """The lock lasts until the guest closes the directory."""
    if is_guest:
        [directory] = take()
        say(os.access('holders.py', os.R_OK, dir_fd=directory))
        turn()
        os.close(directory)
        return peer.recv(1)
    fcntl.flock(directory := os.open('.', os.O_RDONLY), fcntl.LOCK_EX)
    give(directory)
    os.close(directory)
    peer.recv(1)
    say(libc.flock(other := os.open('.', os.O_RDONLY), fcntl.LOCK_EX | fcntl.LOCK_NB))
    peer.send(b'.')
    say(libc.flock(other, fcntl.LOCK_EX))


def separate():
    """Closing one open file of a directory releases its own lock, and no other."""
    if is_guest:
        [locked, _, other] = take()
        for file in 9, other, locked:
            os.close(file)
            turn()
        return say(sorted(os.listdir(os.open('.', os.O_ASYNC))))
    files = [os.open('.', os.O_RDONLY) for _ in range(3)]
    fcntl.flock(files[0], fcntl.LOCK_EX)
    give(*files)
    os.close(files[0])
    for waiting in fcntl.LOCK_NB, fcntl.LOCK_NB, 0:
        peer.recv(1)
        say(libc.flock(files[2], fcntl.LOCK_EX | waiting))
        peer.send(b'.')


def inherit_lock(code, places=()):
    """Runs `code` with the only descriptor of a locked directory. It closes that between two calls of `step`."""
    fcntl.flock(directory := os.open('.', os.O_RDONLY), fcntl.LOCK_EX)
    code = f'import os, socket\ndirectory = {directory}\ndef step(): os.write(1, b"."); os.read(0, 1)\n{code}'
    job = subprocess.Popen([*launcher, sys.executable, '-c', code], pass_fds=[directory], stdin=subprocess.PIPE, stdout=subprocess.PIPE, bufsize=0)
    os.close(directory)
    with job:
        assert job.stdout.read(1)
        for place in places: move(job.pid, place)
        if 'exit' in code: assert job.wait() == 0
        assert libc.flock(other := os.open('.', os.O_RDONLY), fcntl.LOCK_EX | fcntl.LOCK_NB) == -1
        job.stdin.write(b'.')
        assert job.stdout.read(1)
        say(libc.flock(other, fcntl.LOCK_EX))
        os.close(other)


CLOSING = 'step(); os.close(directory); step()'


def inherited():
    if is_guest: return
    inherit_lock(CLOSING)
    inherit_lock(f'os.fork() and os._exit(0); {CLOSING}')
    inherit_lock(f"""ends = socket.socketpair()
if os.fork(): socket.send_fds(ends[0], [b'.'], [directory]); os._exit(0)
os.close(directory); [directory] = socket.recv_fds(ends[1], 1, 1)[1]; {CLOSING}""")


def carried():
    if is_guest: return
    for places in ['node2'], ['node2', 'node', 'home']: inherit_lock(CLOSING, places)


def flags():
    if is_guest:
        for _ in range(2):
            turn()
            say(oct(fcntl.fcntl(os.dup(9), fcntl.F_GETFL)))
            fcntl.fcntl(9, fcntl.F_SETFL, os.O_APPEND)
        return
    for flags in os.O_NONBLOCK, 0:
        peer.recv(1)
        say(oct(fcntl.fcntl(9, fcntl.F_GETFL)))
        fcntl.fcntl(9, fcntl.F_SETFL, flags)
        peer.send(b'.')


def both():
    """Descriptors 8 and 9 are separate open files of one directory."""
    if is_guest: return libc.getdents64(9, ctypes.create_string_buffer(999), 999)
    guest.wait()
    say([os.lseek(file, 0, os.SEEK_CUR) == 0 for file in (8, 9)])


def written():
    """The file cannot be opened again, and its watcher must see one `IN_CLOSE_WRITE`, at the end."""
    if is_guest:
        peer.recv(1)
        os.write(file := os.open('watched/output', os.O_WRONLY | os.O_CREAT, 0o444), b'one ')
        give(file)
        for _ in range(2): turn()
        return os.write(file, b'three')
    os.mkdir('watched')
    libc.inotify_add_watch(events := libc.inotify_init(), b'watched', 8)
    peer.send(b'.')
    os.write(file := take()[0], b'two ')
    peer.recv(1), turn()
    say(select.select([events], [], [], 0)[0], oct(fcntl.fcntl(file, fcntl.F_GETFL)))
    os.close(file)
    peer.send(b'.')
    say(len(os.read(events, 999)), open('watched/output').read())


def hidden():
    """A process that may not be inspected shares memory: first a renamed fork that has used no page, then another program."""
    set_dumpable, set_name = 4, 15
    if is_guest:
        os.ftruncate(file := os.memfd_create('counter'), 4096)
        memory = mmap.mmap(file, 0)
        memory[0] = 1
        if not os.fork():
            libc.prctl(set_dumpable, 0), libc.prctl(set_name, b'worker'), turn()
            memory[0] += 1
            os._exit(0)
        os.wait()
        give(file)
        peer.recv(1)
        return say(memory[0])

    def attempt(): say('may not be inspected' in afield('move', guest.pid, 'node').stderr)
    peer.recv(1), attempt(), peer.send(b'.')
    memory = mmap.mmap(take()[0], 0)
    libc.prctl(set_dumpable, 0)
    memory[0] += 1
    attempt()


def registered():
    """A registration outlasts the child that has made it."""
    if not is_guest: return peer.recv(1), turn()
    poll = select.epoll()
    if not os.fork():
        poll.register(0, select.EPOLLIN)
        os._exit(0)
    os.wait()
    peer.send(b'.')
    say(poll.poll(10), peer.recv(1))


def share_directory(is_sender):
    def has_entries(directory): return libc.getdents64(directory, ctypes.create_string_buffer(999), 999) > 0

    if is_sender:
        os.mkdir('empty')
        give(directory := os.open('empty', os.O_RDONLY))
        peer.recv(1)
        say(has_entries(directory))
    else:
        say([has_entries(directory) for directory in take()])
        libc.write(peer.fileno(), b'.', 1)


def sent():
    share_directory(is_guest)


def received():
    share_directory(not is_guest)


def forks():
    if is_guest: return
    uses = dict(wait=lambda: poll.poll(), add=lambda: poll.register(spare, select.EPOLLIN), remove=lambda: poll.unregister(counter),
                list=lambda: libc.getdents64(directory, ctypes.create_string_buffer(999), 999))
    for name, use in uses.items():
        poll, directory = select.epoll(), os.open('.', os.O_RDONLY)
        counter, spare, gate = os.eventfd(1), os.eventfd(1), os.eventfd(0)
        poll.register(counter, select.EPOLLIN | select.EPOLLONESHOT)
        if not (child := os.fork()):
            os.eventfd_read(gate)
            select.epoll().poll(0.01), os.listdir('.'), use()
            os._exit(0)
        try: move(child, 'node'), move(child, 'node2')
        finally: os.eventfd_write(gate, 1)
        assert os.waitpid(child, 0)[1] == 0
        say(name, [events for _, events in poll.poll(0)], os.lseek(directory, 0, os.SEEK_CUR) == 0)
        os.close(directory)


def count_events(): return len(instance.poll(10))


def pool():
    global instance
    if not is_guest:
        for place in 'node2', 'home':
            peer.recv(1)
            move(guest.pid, place)
            peer.send(b'.')
        peer.recv(1)
        assert 'instance shared with another' in afield('move', guest.pid, 'node').stderr
        return
    import asyncio, concurrent.futures, multiprocessing
    loop, instance, counter = asyncio.new_event_loop(), select.epoll(), os.eventfd(1)
    instance.register(counter, select.EPOLLIN)
    with concurrent.futures.ProcessPoolExecutor(2, multiprocessing.get_context('fork')) as workers:
        def work(): return loop.run_until_complete(loop.run_in_executor(workers, count_events))
        work()
        for _ in range(3):
            turn()
            instance.modify(counter, select.EPOLLIN | select.EPOLLONESHOT)
            say(work(), instance.poll(0))
            instance.modify(counter, select.EPOLLIN)
    loop.close()


def stranger():
    """A guest passes one pipe home and moves with another, while a second job on its node has a descriptor to receive."""
    if is_guest:
        one, two = os.pipe(), os.pipe()
        os.write(one[1], b'one'), os.write(two[1], b'two')
        peer.recv(1)
        give(one[0])
        peer.recv(1)
        return say(os.read(two[0], 3))
    code = 'import os, socket; ends = socket.socketpair(); socket.send_fds(ends[0], [b"."], os.pipe()); os.write(1, b"."); os.read(0, 1)'
    with subprocess.Popen([*launcher, sys.executable, '-c', code], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as other:
        assert other.stdout.read(1)
        peer.send(b'.')
        say(os.read(take()[0], 3))
        move(guest.pid, 'node2')


def shown():
    path = f'/dev/shm/holders-{os.getpid() if is_guest else guest.pid}'
    if is_guest:
        file = os.open(path, os.O_RDWR | os.O_CREAT | os.O_EXCL)
        peer.recv(1)
        os.unlink(path)
        os.write(file, b'text')
        return turn()

    def is_it(link):
        try: return os.readlink(link) == path
        except FileNotFoundError: return False
    while not (links := list(filter(is_it, glob.glob(f'/proc/{guest.pid}/fd/*')))): time.sleep(0.05)
    turn()
    say(open(links[0], 'rb').read())


def transit():
    """A process leaves home while an end of its pipe is on the way to another."""
    if is_guest:
        reader, writer = os.pipe()
        one, other = socket.socketpair()
        with one, other:
            socket.send_fds(one, [b'.'], [writer])
            give(other.fileno())
        turn()
        os.set_blocking(reader, False)
        return say(os.read(reader, 4))
    other = socket.socket(fileno=take()[0])
    peer.recv(1)
    if 'run' in launcher: afield('move', guest.pid, 'node').check_returncode()
    os.write(socket.recv_fds(other, 1, 1)[1][0], b'text')
    turn()


def peeked():
    """A peek with an offset would skip an empty message that the move has looked at."""
    if is_guest:
        one, other = socket.socketpair(type=socket.SOCK_DGRAM)
        for text in b'first', b'': one.send(text)
        socket.send_fds(one, [b'last'], [0])
        give(other.fileno())
        return peer.recv(1)
    other, peek_offset = socket.socket(fileno=take()[0]), 42
    if 'run' in launcher: afield('move', guest.pid, 'node').check_returncode()
    other.setsockopt(socket.SOL_SOCKET, peek_offset, 0)
    say([other.recv(9, socket.MSG_PEEK) for _ in range(2)])


def unread():
    if is_guest:
        os.mkfifo('fifo')
        for reader, writer in (os.open('fifo', os.O_NONBLOCK), os.open('fifo', os.O_WRONLY)), os.pipe():
            os.write(writer, b'text')
            os.close(reader)
        give(writer)
        return peer.recv(1)
    take()
    say('its unread data cannot be saved' in afield('checkpoint', '-o', 'image', guest.pid).stderr, os.path.exists('image'))


if is_guest:
    peer = socket.socket(fileno=0)
    globals()[case]()
else:
    peer, theirs = socket.socketpair()
    prefix = [] if case in ('transit', 'peeked', 'unread', 'forks', 'hidden') else launcher
    with theirs: guest = subprocess.Popen([*prefix, sys.executable, __file__, case, 'guest'], stdin=theirs, close_fds=case not in ('separate', 'flags', 'both'))
    with peer: globals()[case]()
    sys.exit(guest.wait())
