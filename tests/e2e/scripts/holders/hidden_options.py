"""Takes a checkpoint of a process for each option that Linux does not reveal, and prints the options that no warning names."""
import os, struct, subprocess
from socket import *

SO_INQ, TCP_MD5SIG = 84, 14

def shared_port():
    return [create_server(('127.0.0.1', 0), reuse_port=True)]

def source_address():
    end = socket(AF_INET6, SOCK_DGRAM)
    end.setsockopt(IPPROTO_IPV6, IPV6_PKTINFO, inet_pton(AF_INET6, '::1') + bytes(4))
    return [end]

def pair():
    ends = socketpair()
    ends[1].send(b'x')
    return ends

def queue_length():
    ends = pair()
    ends[0].setsockopt(SOL_SOCKET, SO_INQ, 1)
    return ends

def connection():
    with create_server(('127.0.0.1', 0)) as listener:
        return [create_connection(listener.getsockname()), listener.accept()[0]]

def key():
    ends = connection()
    peer = struct.pack('H2x4s120x', AF_INET, inet_aton('127.0.0.2'))
    ends[0].setsockopt(IPPROTO_TCP, TCP_MD5SIG, peer + struct.pack('2xH4x80s', 1, b'k'))
    return ends

def warnings(ends):
    with subprocess.Popen(['sleep', 'infinity'], pass_fds=[end.fileno() for end in ends], stdin=null, stdout=null, stderr=null) as job:
        for end in ends: end.close()
        saved = subprocess.run(['afield', 'checkpoint', '-o', 'image', str(job.pid)], capture_output=True, text=True)
        job.kill()
    assert saved.returncode == 0, saved.stderr
    os.remove('image')
    return [line for line in saved.stderr.splitlines() if 'descriptor' in line]

null = subprocess.DEVNULL
print(warnings([*pair(), *connection(), socket(type=SOCK_DGRAM)]))
for create, name in (shared_port, 'SO_REUSEPORT'), (source_address, 'IPV6_PKTINFO'), (queue_length, 'SO_INQ'), (key, 'keys'):
    # Not every kernel has each.
    try: ends = create()
    except OSError: continue
    if not any(name in line for line in warnings(ends)): print(name)
