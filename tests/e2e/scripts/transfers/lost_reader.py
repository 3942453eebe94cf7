"""Writes more than its reader takes, with the given disposition of SIGPIPE."""

import os, signal, sys

actions = dict(default=signal.SIG_DFL, ignored=signal.SIG_IGN, caught=lambda *_: os.write(2, b"caught "))
signal.signal(signal.SIGPIPE, actions[sys.argv[1]])
assert os.write(1, bytes(9_000_000)) < 9_000_000
