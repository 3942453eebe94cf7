"""Restores an interactive shell from another shell's prompt, and uses its job control."""
import os, pty, subprocess, sys

class Shell:
    def __init__(self, prompt):
        self.pid, self.terminal = pty.fork()
        if not self.pid:
            os.execlp("env", "env", "--default-signal", f"PS1={prompt}", "TERM=dumb", "HISTFILE=", "bash", "--norc")
        self.type("", prompt)

    def type(self, keys, *answers):
        os.write(self.terminal, keys.encode())
        for answer in answers:
            seen = b""
            while not seen.endswith(answer.encode()):
                seen += os.read(self.terminal, 1)
                os.write(sys.stderr.fileno(), seen[-1:])

first = Shell("inner>")
first.type("x=40; true | sed -u s/a/b/g /dev/tty\n", "\n")
first.type("aaa\n", "bbb")
subprocess.run(["afield", "checkpoint", str(first.pid), "--exit", "-o", "saved"], check=True)
os.waitpid(first.pid, 0)

second = Shell("outer>")
second.type("afield restore saved\n", "\n")
second.type("aca\n", "bcb")
second.type("\x1a", "Stopped", "inner>")
second.type("/bin/echo =$((x + 1))=\n", "=41=", "inner>")
second.type("suspend\n", "Stopped", "outer>")
second.type("fg\n", "inner>")
second.type("fg\n", "/dev/tty")
second.type("ada\n", "bdb")
second.type("\x03", "inner>")
second.type("exit 9\n", "outer>")
second.type("echo =$?=; exit\n", "=9=")
os.waitpid(second.pid, 0)
