"""Process pools and locks whose users move between machines: pools.py SCENARIO [START_METHOD].

Workers are moved only if SPREAD is set, so the output of a native run is the expected one.
"""

import concurrent.futures
import itertools
import mmap
import multiprocessing
import os
import queue
import signal
import subprocess
import sys
import time
import zlib

IS_SPREAD = bool(os.environ.get("SPREAD"))
PLACES = ["node", "node2", "home"]


def afield(*words):
    return subprocess.run(["afield", *map(str, words)], stdout=subprocess.PIPE, text=True, check=True).stdout


def guests():
    return {int(line.split()[0]) for line in afield("ps").splitlines()[1:]}


def move(pid, place):
    if IS_SPREAD:
        assert "group" not in afield("move", pid, place)


def assert_on_nodes(pids):
    assert not IS_SPREAD or set(pids) <= guests() - {os.getpid()}


def meet(count):
    """Occupies this worker until `count` workers have started, and returns its pid."""
    os.makedirs(f"workers/{os.getpid()}")
    while len(os.listdir("workers")) < count:
        time.sleep(0.01)
    return os.getpid()


def scatter(run):
    """Moves two of three workers to different nodes, and returns their pids."""
    pids = list(run(meet, [3] * 3))
    for pid in pids:
        os.rmdir(f"workers/{pid}")
    for pid, place in zip(pids, PLACES[:2]):
        move(pid, place)
    return pids[:2]


def reverse(data):
    return os.getpid(), data[::-1]


def use(run):
    away = scatter(run)
    # Some messages exceed a pipe's capacity, so only the queues' locks keep them apart.
    tasks = [b"%d," % n * (1, 40_000)[n % 4 == 0] for n in range(24)]
    unseen = list(away) * 3
    while unseen:
        pids, results = zip(*run(reverse, tasks))
        assert list(results) == [task[::-1] for task in tasks]
        for pid in set(pids) & set(unseen):
            unseen.remove(pid)
    assert_on_nodes(away)
    print(zlib.crc32(b"".join(results)))


def pool():
    with multiprocessing.Pool(3) as workers:
        use(lambda function, tasks: workers.map(function, tasks, 1))


def executor():
    with concurrent.futures.ProcessPoolExecutor(3) as workers:
        use(workers.map)


def checksum(path):
    global array
    with open(path, "rb") as file:
        array = mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_READ)
    return zlib.crc32(array)


def arrays():
    """Maps files as joblib does, before and after the move."""
    with multiprocessing.Pool(1) as workers:
        pid = workers.apply(os.getpid)
        for place in PLACES:
            path = f"/dev/shm/array-{pid}-{place}"
            with open(path, "w") as file:
                file.write(place * 100_000)
            print(workers.apply(checksum, [path]), checksum(path))
            assert_on_nodes([pid] * (place != "node"))
            move(pid, place)
            os.unlink(path)


def joblib():
    import numpy
    from joblib import Parallel, delayed

    with Parallel(n_jobs=3, batch_size=1) as parallel:
        away = scatter(lambda function, tasks: parallel(map(delayed(function), tasks)))
        unseen = set(away)
        while unseen:
            data = numpy.arange(300_000)
            part = delayed(lambda data, n: (os.getpid(), type(data).__name__, int(data[n::16].sum())))
            pids, kinds, sums = zip(*parallel(part(data, n) for n in range(16)))
            assert sum(sums) == data.sum()
            unseen -= set(pids)
        assert_on_nodes(away)
        print(set(kinds), sums)


def scikit_learn():
    from joblib import Parallel, delayed
    from sklearn import datasets, model_selection, tree

    def scores():
        model = tree.DecisionTreeClassifier(max_depth=2, random_state=0)
        return model_selection.cross_val_score(model, *data, cv=12, n_jobs=3)

    data = datasets.make_classification(8000, random_state=0)
    print(scores())
    away = scatter(lambda function, tasks: Parallel(n_jobs=3, batch_size=1)(map(delayed(function), tasks)))
    print(scores())
    assert_on_nodes(away)


def increment(lock, tickets):
    with lock, open("count", "r+") as file:
        value = int(file.read())
        file.seek(0)
        file.write(str(value + 1))
    tickets.release()


def contend(lock, tickets, stop, progress):
    signal.setitimer(signal.ITIMER_REAL, 0.02, 0.02)
    for turn in itertools.count():
        if stop.is_set():
            return
        increment(lock, tickets)
        if turn % 16 == 0:
            if os.fork() == 0:
                increment(lock, tickets)
                os._exit(0)
            assert os.wait()[1] == 0
        progress.release()
        time.sleep(0.002)


def counter():
    """Counts in a file under a lock, and in a semaphore, while the workers move, fork and handle signals."""
    for number in signal.SIGALRM, signal.SIGUSR1:
        signal.signal(number, lambda *_: None)
    with open("count", "w") as file:
        file.write("0")
    shared = multiprocessing.Lock(), multiprocessing.Semaphore(0), multiprocessing.Event()
    progress = [multiprocessing.Semaphore(0) for _ in range(3)]
    workers = [multiprocessing.Process(target=contend, args=(*shared, own), daemon=True) for own in progress]
    for worker in workers:
        worker.start()

    for place in PLACES * int(os.environ["TOURS"]):
        for worker, own in zip(workers[:2], progress):
            try:
                move(worker.pid, place)
            except subprocess.CalledProcessError:
                # On a slow link, a process that keeps forking and waiting comes home by itself.
                assert place == "home" and worker.pid not in guests()
            while own.acquire(False):
                pass
            for _ in range(17):
                os.kill(worker.pid, signal.SIGUSR1)
                own.acquire()

    shared[2].set()
    for worker in workers:
        worker.join()
    print([worker.exitcode for worker in workers], int(open("count").read()) - shared[1].get_value())
    os.unlink("count")


def wait(lock, requests, replies):
    def interrupt(*_):
        signal.signal(signal.SIGALRM, lambda *_: None)
        signal.setitimer(signal.ITIMER_REAL, 0)
        raise KeyboardInterrupt

    # The timer repeats, because Python misses a signal that arrives just before it starts to wait.
    signal.signal(signal.SIGALRM, lambda *_: None)
    signal.setitimer(signal.ITIMER_REAL, 0.1, 0.1)
    replies.put("ready")
    replies.put(requests.get(timeout=600))

    start = time.time()
    replies.put((lock.acquire(False), lock.acquire(timeout=0.05), time.time() - start >= 0.05))
    try:
        requests.get(timeout=0.01)
    except queue.Empty:
        replies.put("empty")
    try:
        signal.signal(signal.SIGALRM, interrupt)
        lock.acquire()
    except KeyboardInterrupt:
        replies.put("interrupted")
    replies.put(lock.acquire(timeout=600))


def waits():
    lock, requests, replies = multiprocessing.Lock(), multiprocessing.Queue(), multiprocessing.Queue()
    worker = multiprocessing.Process(target=wait, args=(lock, requests, replies), daemon=True)
    with lock:
        worker.start()
        print(replies.get())
        move(worker.pid, "node")
        requests.put("go")
        print([replies.get() for _ in range(4)])
        for place in "node2", "home", "node":
            move(worker.pid, place)
    print(replies.get(), lock.acquire(False))
    worker.join()


def stop_node(how):
    """Signals the node on which a worker holds the lock of its pool's queue."""
    with multiprocessing.Pool(1) as workers:
        move(workers.apply(os.getpid), "node2")
        print(workers.apply(abs, [-1]), flush=True)
        while workers._inqueue._rlock._semlock._get_value():
            time.sleep(0.01)
        if IS_SPREAD:
            with open("signal", "w") as request:
                print(how, file=request)
            open("stopped").read()
        print(workers.map(abs, range(-3, 0)))


def drain():
    stop_node("TERM")


def loss():
    stop_node("KILL")


def lose(process):
    move(process.pid, "node2")
    with open("signal", "w") as request:
        print("KILL", file=request)
    open("stopped").read()
    process.join()


def loss_of_result():
    results = multiprocessing.SimpleQueue()
    worker = multiprocessing.Process(target=time.sleep, args=[600])
    worker.start()
    lose(worker)
    results.get()


def loss_with_manager():
    lock = multiprocessing.Manager().Lock()
    holder = multiprocessing.Process(target=lambda: (lock.acquire(), open("held", "w"), time.sleep(600)))
    holder.start()
    while not os.path.exists("held"):
        time.sleep(0.01)
    lose(holder)

    waiter = multiprocessing.Process(target=lock.acquire)
    waiter.start()
    if place := os.environ["WAITER"]:
        move(waiter.pid, place)
    waiter.join()


def lose_holder(lock):
    """Kills the node of a process that holds `lock`."""
    holder = multiprocessing.Process(target=lambda: (lock.acquire(), time.sleep(600)))
    holder.start()
    while lock.get_value():
        time.sleep(0.01)
    lose(holder)


def loss_with_timeouts():
    lock = multiprocessing.Semaphore()
    lose_holder(lock)
    while not lock.acquire(timeout=2):
        pass


def loss_with_recovery():
    lock = multiprocessing.Semaphore()
    lose_holder(lock)
    waiter = multiprocessing.Process(target=lock.acquire)
    waiter.start()
    end = time.monotonic() + 16
    while time.monotonic() < end:
        pass
    lock.release()
    waiter.join()
    sys.exit(waiter.exitcode)


if __name__ == "__main__":
    multiprocessing.set_start_method((sys.argv + ["fork"])[2])
    globals()[sys.argv[1]]()
