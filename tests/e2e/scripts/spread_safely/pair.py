import os, sys
from _multiprocessing import SemLock, sem_unlink
name, (reader, writer) = f'/pair{os.getpid()}', os.pipe()
if (child := os.fork()) == 0:
    os.read(reader, 1)
    SemLock._rebuild(0, 1, 1, name).release()
    os._exit(0)
done = SemLock(1, 0, 1, name, False)
# With another size, it is ordinary shared memory, which moves with its users.
os.truncate('/dev/shm/sem.' + done.name[1:], 64)
with open('started', 'w') as started: print(os.getpid(), child, file=started)
if 'fork' in open('moved').read():
    first = os.getpid()
    if os.fork(): os._exit(0)
    while os.getppid() == first: pass
os.write(writer, b'.')
print(done.acquire())
sem_unlink(name)
