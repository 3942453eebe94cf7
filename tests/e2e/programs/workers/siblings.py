"""siblings.py WORKERS MEBIBYTES. Forks workers with a common heap, in which each has some pages of its own.

The file `started.PID` contains a worker's number. Once the file `enough` exists, each prints checksums of its memory.
The last worker is large.
"""
import hashlib, mmap, multiprocessing, os, random, sys, time

PAGE = mmap.PAGESIZE
count, pages = int(sys.argv[1]), int(sys.argv[2]) << 8


def fill(memory, numbers, seed):
    for page in numbers:
        memory[page * PAGE:(page + 1) * PAGE] = hashlib.sha256(f'{seed} {page}'.encode()).digest() * (PAGE // 32)


def work(number):
    # Pages of its own, of zeros, absent ones, and some that a sibling has at another address.
    chosen = random.Random(number).sample(range(pages), 64)
    fill(heap, chosen[:16], f'worker {number}')
    for page in chosen[16:32]:
        heap[page * PAGE:(page + 1) * PAGE] = bytes(PAGE)
    for page in chosen[32:48]:
        heap.madvise(mmap.MADV_DONTNEED, page * PAGE, PAGE)
    for page in chosen[48:]:
        heap.move(page * PAGE, number * PAGE, PAGE)
    own = mmap.mmap(-1, (128 << 20) if number == count - 1 else PAGE, mmap.MAP_PRIVATE)
    own[::PAGE] = b'x' * (len(own) // PAGE)

    # No sibling has a file at this number.
    file = os.dup2(os.open(__file__, os.O_RDONLY), 40 + number)
    os.read(file, number)
    with open(f'number.{os.getpid()}', 'w') as mark:
        print(number, file=mark)
    os.rename(mark.name, f'started.{os.getpid()}')

    # A page differs from the siblings' for a while, and then is the same again.
    page = 0
    while not os.path.exists('enough'):
        page = (page + 97) % pages
        heap[page * PAGE] ^= 1
        time.sleep(0.02)
        heap[page * PAGE] ^= 1

    sums = [hashlib.sha256(memory).hexdigest() for memory in (heap, own)]
    heap.madvise(mmap.MADV_DONTNEED, 0, 100 * PAGE)
    heap.resize(2 * len(heap))
    with lock:
        print(number, *sums, hashlib.sha256(heap).hexdigest(), os.lseek(file, 1, os.SEEK_CUR), os.read(file, 9), flush=True)


heap, lock = mmap.mmap(-1, pages * PAGE, mmap.MAP_PRIVATE), multiprocessing.Lock()
fill(heap, range(pages), 'parent')
for number in range(count):
    # Two workers in turn share a version of these pages that the others do not have.
    if number % 2 == 0:
        fill(heap, range(200, 210), number)
    if os.fork() == 0:
        work(number)
        os._exit(0)
sys.exit(any([os.wait()[1] for _ in range(count)]))
