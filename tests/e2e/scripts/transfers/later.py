"""After a freeze, a descriptor's number is reused, and a connection is reset."""
import os, socket, struct, threading

def interrupt(file, transfer):
    def await_sleep():
        while open(f'/proc/self/task/{thread.native_id}/syscall').read().split()[1:2] != [hex(file)]: pass
    (thread := threading.Thread(target=transfer)).start()
    await_sleep()
    print(os.getpid(), file=open('asleep', 'w'))
    open('thawed').close()
    await_sleep()

reader, writer = os.pipe()
interrupt(writer, lambda: os.write(writer, bytes(2_000_000)))
os.dup2(os.open('other', os.O_CREAT | os.O_WRONLY), writer)
print(len(open(reader, 'rb').read()), os.path.getsize('other'))

def receive():
    try:
        while client.recv(9, socket.MSG_WAITALL): pass
    except ConnectionResetError: print('reset')

client = socket.create_connection((server := socket.create_server(('127.0.0.1', 0))).getsockname())
with server.accept()[0] as peer:
    peer.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack('2i', 1, 0))
    peer.send(b'.')
    interrupt(client.fileno(), receive)
