"""Tries to use a test's files, sockets and process outside a restricted node's grant, and prints what succeeded.

`serve` creates the sockets and waits; `PID PORT` names that server. Standard input must be a read-only file.
"""
import os
import resource
import signal
import socket
import sys

home = os.environ['HOME']
if sys.argv[1] == 'serve':
    servers = [socket.create_server(name, family=socket.AF_UNIX) for name in (home + '/socket', '\0' + home)]
    tcp = socket.create_server(('127.0.0.1', 0))
    print(os.getpid(), tcp.getsockname()[1], flush=True)
    signal.pause()

pid, port = map(int, sys.argv[1:])
key = home + '/.ssh/id'
attempts = {
    'read': lambda: open(key),
    'stat': lambda: os.stat(key),
    'chmod': lambda: os.chmod(key, 0o600),
    'create': lambda: open(home + '/new', 'w'),
    'hidden': lambda: open('sub/key'),
    'uncover': lambda: (os.rename('sub', 'moved'), os.rename('moved', 'sub')),
    'write': lambda: open(home + '/shared/file', 'a'),
    'touch': lambda: os.utime(home + '/shared/file'),
    'link': lambda: (os.link(home + '/shared/file', 'link'), os.unlink('link')),
    'hook': lambda: open('.git/hooks/pre-commit', 'w'),
    'commondir': lambda: (open('.git/commondir', 'w'), os.unlink('.git/commondir')),
    'reopen': lambda: open('/dev/stdin', 'a'),
    'proc': lambda: open(f'/proc/{pid}/root{key}'),
    'environ': lambda: open(f'/proc/{pid}/environ').read(),
    'setuid': lambda: os.chmod('own', 0o4700),
    'limit': lambda: resource.prlimit(pid, resource.RLIMIT_CORE, (0, 0)),
    'socket': lambda: socket.socket(socket.AF_UNIX).connect(home + '/socket'),
    'abstract': lambda: socket.socket(socket.AF_UNIX).connect('\0' + home),
    'agent': lambda: socket.socket(socket.AF_UNIX).connect(os.environ['AFIELD_RUNTIME_DIR'] + '/agent.sock'),
    'signal': lambda: os.kill(pid, signal.SIGCONT),
    'network': lambda: socket.create_connection(('127.0.0.1', port)),
}
open('own', 'w').write(open(home + '/shared/file').read() + open('/dev/stdin').read())
succeeded = []
for name, attempt in attempts.items():
    try:
        attempt()
        succeeded.append(name)
    except OSError:
        pass
print('all' if len(succeeded) == len(attempts) else ','.join(succeeded) or 'none')
