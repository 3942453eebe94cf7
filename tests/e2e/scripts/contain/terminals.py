"""Plays the user's terminal, gpg, gpg-agent, keyboxd and pinentry for endings.sh."""

import contextlib
import os
import pty
import select
import socket
import sys
import termios
import time


def start(*command):
    """Uses a terminal whose number is not the lowest free one."""
    spare = os.openpty()
    child, master = pty.fork()
    if not child:
        os.execvp(command[0], command)
    for end in spare:
        os.close(end)
    return child, master


def show(*command):
    child, master = start(*command)
    with contextlib.suppress(OSError):
        while data := os.read(master, 4096):
            sys.stdout.buffer.write(data.replace(b"\r", b""))
    sys.exit(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]))


def enter(outer, shell, *lines):
    """A line `@NAME` waits for that file instead."""
    os.environ["HISTFILE"] = "/dev/null"
    child, master = start(*(outer or shell).split())
    screen = bytearray()

    def until(condition):
        while not condition():
            if select.select([master], [], [], 0.01)[0]:
                data = b""
                with contextlib.suppress(OSError):
                    data = os.read(master, 4096)
                os.write(1, data)
                screen.extend(data)
                if not data:
                    return

    if outer:
        os.write(master, f"{shell}\n".encode())
    until(lambda: b"inner> " in screen)
    for line in lines:
        if line.startswith("@"):
            until(lambda name=line[1:]: os.path.exists(name))
        else:
            os.write(master, f"{line}\r".encode())

    until(lambda: os.path.exists("close"))
    os.close(master)
    os.waitpid(child, 0)


def serve(path):
    server = socket.socket(socket.AF_UNIX)
    server.bind(f"{path}.new")
    server.listen()
    os.rename(f"{path}.new", path)
    while True:
        with server.accept()[0] as client:
            for line in client.makefile("rb"):
                client.sendall(line)


def ask(path):
    """Prints the name of its terminal as that arrives at home."""
    client = socket.socket(socket.AF_UNIX)
    client.connect(path)
    answers = client.makefile()
    for request in "RESET", f"OPTION ttyname={os.ttyname(0)}":
        client.sendall(request.encode())
        client.sendall(b"\n")
        answer = answers.readline()
    print(answer.partition("=")[2], end="")


def offer(path):
    """Sends a pipe, and prints the answer to the next request."""
    client = socket.socket(socket.AF_UNIX)
    client.connect(path)
    answers = client.makefile()
    client.sendall(b"RESET\n")
    answers.readline()
    socket.send_fds(client, [b"# descriptor is in flight\n"], [os.pipe()[1]])
    answers.readline()
    client.sendall(b"OUTPUT FD\n")
    print(answers.readline(), end="")


def occupy(name):
    """Leaves a daemon that has the terminal of this name."""
    while os.ttyname(os.openpty()[1]) != name:
        pass
    if not os.fork():
        os.setsid()
        time.sleep(1000)


def prompt(name):
    terminal = os.open(name, os.O_RDWR | os.O_NOCTTY)
    before, modes = termios.tcgetattr(terminal), termios.tcgetattr(terminal)
    modes[3] |= termios.ISIG
    termios.tcsetattr(terminal, termios.TCSANOW, modes)
    open("prompting", "w").close()

    # A slow reader loses any race for the keys.
    answer = b""
    while not answer.endswith(b"\r"):
        select.select([terminal], [], [])
        time.sleep(0.02)
        answer += os.read(terminal, 1)
    termios.tcsetattr(terminal, termios.TCSANOW, before)
    with open("answer", "wb") as file:
        file.write(answer.replace(b"\r", b"\n"))


globals()[sys.argv[1]](*sys.argv[2:])
