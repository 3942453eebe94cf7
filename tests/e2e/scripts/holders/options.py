"""Sets options on each kind of socket, and prints those that differ once the file `go` exists. An argument adds a packet filter."""
import ctypes, os, struct, sys, time
from socket import *

UDP_SEGMENT, SO_ATTACH_FILTER, BPF_RET = 103, 26, 6
IP_RECVERR_RFC4884, IPV6_2292PKTINFO = 26, 2
OPTIONS = [
    (SOL_SOCKET, SO_RCVTIMEO, struct.pack('2q', 7, 0)), (SOL_SOCKET, SO_LINGER, struct.pack('2i', 1, 3)), (SOL_SOCKET, SO_OOBINLINE, 1),
    (SOL_SOCKET, SO_RCVBUF, 5000), (SOL_SOCKET, SO_SNDBUF, 6000), (SOL_SOCKET, SO_RCVLOWAT, 2), (SOL_SOCKET, SO_KEEPALIVE, 1),
    (IPPROTO_IP, IP_TOS, 16), (IPPROTO_IP, IP_TTL, 9), (IPPROTO_IP, IP_MULTICAST_TTL, 4), (IPPROTO_IPV6, IPV6_RECVHOPLIMIT, 1),
    (IPPROTO_TCP, TCP_USER_TIMEOUT, 90000), (IPPROTO_TCP, TCP_CORK, 1), (IPPROTO_UDP, UDP_SEGMENT, 500),
    (IPPROTO_IP, IP_OPTIONS, bytes([1] * 20)), (IPPROTO_IP, IP_RECVERR_RFC4884, 1), (IPPROTO_IPV6, IPV6_2292PKTINFO, 1),
]

if has_dualstack_ipv6(): listener = create_server(('::ffff:127.0.0.1', 0), family=AF_INET6, dualstack_ipv6=True)
else: listener = create_server(('127.0.0.1', 0))
client = create_connection(('127.0.0.1', listener.getsockname()[1]))
server = listener.accept()[0]
client.sendall(bytes(30000))
ends = listener, client, server, socket(type=SOCK_DGRAM), socket(AF_UNIX), *socketpair()

before = {}
for end in ends:
    before[end, SOL_SOCKET, SO_DOMAIN] = end.getsockopt(SOL_SOCKET, SO_DOMAIN, 16)
    for level, name, value in OPTIONS:
        try: end.setsockopt(level, name, value)
        except OSError: continue
        before[end, level, name] = end.getsockopt(level, name, 40)
ends[3].setsockopt(IPPROTO_IP, IP_ADD_MEMBERSHIP, inet_aton('239.1.2.3') + inet_aton('127.0.0.1'))
if sys.argv[1:]:
    code = ctypes.create_string_buffer(struct.pack('HBBI', BPF_RET, 0, 0, 0))
    ends[3].setsockopt(SOL_SOCKET, SO_ATTACH_FILTER, struct.pack('HP', 1, ctypes.addressof(code)))

open('ready', 'w').close()
while not os.path.exists('go'): time.sleep(0.02)
print([key for key, value in before.items() if socket.getsockopt(*key, 40) != value], len(server.recv(30000, MSG_WAITALL)))
