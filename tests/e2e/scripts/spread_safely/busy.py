import mmap, multiprocessing, os, sys
if sys.argv[1] == 'descriptor':
    shared = multiprocessing.RawValue('i')
elif sys.argv[1] == 'reader':
    writer, shared = open('busy.py', 'a'), mmap.mmap(os.open('busy.py', os.O_RDONLY), 1, prot=mmap.PROT_READ)
else:
    # Only another member of the group maps the semaphore.
    page = mmap.mmap(-1, 1)
    shared = multiprocessing.Lock()
    if sys.argv[1] == 'name' and os.fork() == 0:
        import _multiprocessing, time
        named = _multiprocessing.SemLock(1, 1, 1, f'/busy{os.getpid()}', False)
        # With another size, it is ordinary shared memory, which moves with its users.
        os.truncate('/dev/shm/sem.' + named.name[1:], 64)
        while not os.path.exists('stop'): time.sleep(0.1)
        _multiprocessing.sem_unlink(named.name)
        os._exit(0)
while not os.path.exists('stop'): sum(range(1000000))
if sys.argv[1] == 'name': os.wait()
