"""Types commands into a shell on a pseudo-terminal, and keeps the output with its times."""

import os
import select
import subprocess
import termios
import time
from typing import Self

import pyte

COLUMNS, ROWS = 96, 22
KEY_SECONDS = 0.05
QUESTION_SECONDS = 1.0
WAIT_SECONDS_MAX = 120
QUESTIONS_MAX = 10

PROMPT = "$ "
ANSWERS = {"[y/N] ": "y", "[Y/n] ": "y", "(yes/no) ": "yes"}

# Each piece of output, after the seconds since the first prompt.
Output = list[tuple[float, bytes]]


class SessionError(Exception):
    """The session did not go as planned."""


class Screen(pyte.Screen):
    """A screen that counts the lines that have scrolled off its top."""

    def __init__(self) -> None:
        super().__init__(COLUMNS, ROWS)
        self.scrolled = 0

    def index(self) -> None:
        if self.cursor.y == ROWS - 1:
            self.scrolled += 1
        super().index()

    def cursor_line(self) -> int:
        return self.scrolled + self.cursor.y

    def before_cursor(self) -> str:
        """Returns the rows up to the cursor without line breaks, so that a question is found even if it wraps."""
        return "".join(self.display)[: self.cursor.y * COLUMNS + self.cursor.x]


class Terminal:
    """Runs a shell for the length of a `with` block. Its prompt must set the window title to `$?`."""

    def __init__(self, command: list[str]) -> None:
        self.output: Output = []
        self.seconds = 0.0
        self._screen = Screen()
        self._stream = pyte.ByteStream(self._screen)
        self._began = time.monotonic()
        self._master, slave = os.openpty()
        termios.tcsetwinsize(slave, (ROWS, COLUMNS))
        self._shell = subprocess.Popen(command, stdin=slave, stdout=slave, stderr=slave, start_new_session=True)
        os.close(slave)

    def __enter__(self) -> Self:
        try:
            self._wait_for_input(after_line=-1)
        except BaseException:
            self.__exit__()
            raise
        self._began = time.monotonic()
        self.output = [(0.0, data) for _, data in self.output]
        return self

    def __exit__(self, *_: object) -> None:
        self.seconds = time.monotonic() - self._began
        self._shell.kill()
        self._shell.wait()
        os.close(self._master)

    def run(self, command: str) -> None:
        """Types a command, answers its questions with yes, and waits for the next prompt."""
        ending = self._enter(command)
        for _ in range(QUESTIONS_MAX):
            if ending == PROMPT:
                break
            self.pause(QUESTION_SECONDS)
            ending = self._enter(ANSWERS[ending])
        if ending != PROMPT:
            raise self._error(f"`{command}` keeps asking questions")
        if self._screen.title != "0":
            raise self._error(f"`{command}` exited with status {self._screen.title}")

    def pause(self, seconds: float) -> None:
        end = time.monotonic() + seconds
        while (left := end - time.monotonic()) > 0:
            self._read(left)

    def _enter(self, text: str) -> str:
        for key in text:
            os.write(self._master, key.encode())
            self.pause(KEY_SECONDS)
        self.pause(3 * KEY_SECONDS)
        line = self._screen.cursor_line()
        os.write(self._master, b"\r")
        return self._wait_for_input(after_line=line)

    def _wait_for_input(self, after_line: int) -> str:
        """Waits for a prompt or a question below the given line, and returns its ending."""
        end = time.monotonic() + WAIT_SECONDS_MAX
        while (left := end - time.monotonic()) > 0:
            self._read(left)
            text = self._screen.before_cursor()
            for ending in (PROMPT, *ANSWERS):
                if text.endswith(ending) and self._screen.cursor_line() > after_line:
                    return ending
        raise self._error(f"neither a prompt nor a known question appeared in {WAIT_SECONDS_MAX} s")

    def _read(self, timeout_seconds: float) -> None:
        if not select.select([self._master], [], [], timeout_seconds)[0]:
            return
        try:
            data = os.read(self._master, 65536)
        except OSError:
            raise self._error("the shell has ended") from None
        self.output.append((time.monotonic() - self._began, data))
        self._stream.feed(data)

    def _error(self, cause: str) -> SessionError:
        screen = "\n".join(row.rstrip() for row in self._screen.display).rstrip()
        return SessionError(f"{cause}; the screen shows:\n{screen}")
