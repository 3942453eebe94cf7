import mmap, os
from _multiprocessing import SemLock, sem_unlink
name, (reader, writer) = f'/three{os.getpid()}', os.pipe()
def start():
    if child := os.fork(): return child
    releases = os.read(reader, 1) == b'+'
    done = SemLock._rebuild(0, 1, 1, name)
    if releases: done.release()
    os._exit(0)
children = start(), start()
done = SemLock(1, 0, 1, name, False)
# With another size, it is ordinary shared memory, which moves with its users.
os.truncate('/dev/shm/sem.' + done.name[1:], 64)
with open('started', 'w') as started: print(*children, os.getpid(), file=started)
open('moved').read()
os.mkdir('gone'); obstacle = os.open('gone', 0); os.rmdir('gone')
os.write(writer, b'.')
print(os.wait()[1])
# Its own request to come home fails too.
mmap.mmap(os.open('three.py', os.O_RDWR), 1).close()
os.close(obstacle)
os.write(writer, b'+')
print(done.acquire(), os.wait()[1])
sem_unlink(name)
