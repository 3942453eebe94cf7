import os, select, socket, subprocess
ours, theirs = socket.socketpair()
def move(place):
    error = subprocess.run(['afield', 'move', str(os.getpid()), place], capture_output=True, text=True).stderr
    return 'refused' if 'queued in its socket' in error else error or 'moved'
counter = os.eventfd(5)
with select.epoll() as poll:
    poll.register(counter, select.EPOLLIN)
    socket.send_fds(ours, [b'.'], [counter, poll.fileno()])
print(move('node'))
with select.epoll.fromfd(socket.recv_fds(theirs, 1, 2)[1][1]) as poll: print(len(poll.poll()))
ours.send(b'text')
socket.send_fds(ours, [b'.'], [counter, ours.fileno()])
print(move('node'))
data, [copy, _], *_ = socket.recv_fds(theirs, 9, 2)
print(data.decode(), os.eventfd_read(copy))
