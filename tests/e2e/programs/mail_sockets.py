"""Uses a mailbox as two programs do that exchange a lot: mail_sockets.py DIRECTORY WHAT COUNT. $WAITING says how it waits."""
import asyncio, os, select, signal, socket, struct, sys, time

class OfLoop:
    """A socket of an event loop."""
    def __init__(self, s):
        s.setblocking(False)
        self.socket, self.loop = s, asyncio.new_event_loop()

    def send(self, data):
        self.loop.run_until_complete(self.loop.sock_sendall(self.socket, data))
        return len(data)

    def recv(self, size):
        return self.loop.run_until_complete(self.loop.sock_recv(self.socket, size))

class OfEdges:
    """One of which epoll tells each arrival once."""
    def __init__(self, s):
        s.setblocking(False)
        self.send, self.socket, self.epoll = s.send, s, select.epoll()
        self.epoll.register(s, select.EPOLLIN | select.EPOLLET)

    def recv(self, size):
        while True:
            try: return self.socket.recv(size)
            except BlockingIOError: self.epoll.poll()

def connect(name):
    s = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    s.connect(sys.argv[1] + "/" + name)
    waiting, limit = os.environ.get("WAITING"), float(os.environ.get("LIMIT", "100"))
    if waiting == "asyncio": return OfLoop(s)
    if waiting == "edges": return OfEdges(s)
    if waiting == "settimeout": s.settimeout(limit)
    if waiting == "SO_RCVTIMEO":
        s.setsockopt(socket.SOL_SOCKET, socket.SO_RCVTIMEO, struct.pack("ll", int(limit), int(limit % 1 * 1e6)))
    return s

def patiently(receive, *arguments):
    """Its result, and how often there was nothing in time."""
    for times in range(1 << 30):
        try: return receive(*arguments), times
        except (BlockingIOError, TimeoutError): pass

def text(number):
    return b"%d " % number * (1 + number % 50 * 40)

what, count = sys.argv[2], int(sys.argv[3])
if what == "serve":
    server = connect("serve")
    for number in range(count):
        server.send(server.recv(1 << 20).swapcase() + b"!")
    # Die without answering the next message.
    server.recv(1 << 20)
    os.kill(os.getpid(), signal.SIGKILL)
elif what == "call":
    caller = connect("call")
    for number in range(count):
        caller.send(text(number))
        assert caller.recv(1 << 20) == text(number) + b"!", number
    caller.send(b"last")
    print("last:", caller.recv(1 << 20))
elif what == "echo":
    # Echo until the message "end" arrives.
    server = connect("serve")
    while (message := server.recv(1 << 20)) != b"end": server.send(message)
    server.send(message)
elif what == "ask":
    # Keep calling until the file `enough` exists.
    caller, number = connect("call"), 0
    while not os.path.exists("enough"):
        number += 1
        caller.send(text(number))
        assert caller.recv(1 << 20) == text(number), number
        # Throttle, or the event log would drop its earliest entries.
        time.sleep(0.01)
    caller.send(b"end")
    print("answered", caller.recv(100).decode())
elif what == "watch":
    # A server with a receive timeout, which later peeks at a message and then reads part of it.
    server = connect("serve")
    for number in range(count): server.send(patiently(server.recv, 100)[0])
    waited = 0
    while waited < 3:
        try: server.recv(100)
        except (BlockingIOError, TimeoutError): waited += 1
    try: server.recv(100, socket.MSG_DONTWAIT)
    except (BlockingIOError, TimeoutError): print("nothing", flush=True)
    open("waited", "w").close()
    room = bytearray(4)
    print(patiently(server.recv_into, room, 0, socket.MSG_PEEK | socket.MSG_TRUNC)[0], bytes(room))
    print(server.recv(6))
    server.send(b"0")
    print(patiently(server.recv, 100)[0])
    server.send(b"1")
elif what == "delay":
    caller = connect("call")
    for number in range(count):
        caller.send(b"%d" % number)
        assert patiently(caller.recv, 100)[0] == b"%d" % number
    while not os.path.exists("waited"): time.sleep(0.01)
    for number in range(2):
        caller.send(b"%d and some more" % number)
        assert patiently(caller.recv, 100)[0] == b"%d" % number
elif what == "write":
    # File data written before a call must be visible to the server.
    caller, seen = connect("call"), 0
    for number in range(count):
        if number % 3 == 0:
            with open("said", "wb") as said: said.write(text(number))
            seen = number
        caller.send(b"?")
        assert caller.recv(1 << 20) == text(seen), number
    print("seen", count)
elif what == "look":
    server = connect("serve")
    for number in range(count):
        server.recv(100)
        with open("said", "rb") as said: server.send(said.read())
elif what == "until":
    caller, answers = connect("call"), 0
    while caller.send(b"?") and caller.recv(100):
        answers += 1
        if answers == count: print("served", flush=True)
    print("gone")
elif what == "send":
    sender = connect("send")
    for number in range(count):
        sender.send(text(number))
        time.sleep(float(os.environ.get("PAUSE", "0")))
elif what == "receive":
    receiver = connect("receive")
    for number in range(int(sys.argv[4]), count):
        assert receiver.recv(1 << 20) == text(number), number
    print("all", count, flush=True)
    if len(sys.argv) > 5: time.sleep(1000)
elif what == "rest":
    # Messages that a dead receiver had read may be redelivered.
    receiver, first = connect("receive"), int(sys.argv[4])
    numbers = [int(receiver.recv(1 << 20).split()[0])]
    while numbers[-1] < count - 1: numbers.append(int(receiver.recv(1 << 20).split()[0]))
    assert numbers == list(range(numbers[0], count)) and numbers[0] <= first, numbers
    print("rest", count)
