"""For each line of a file, replaces the pool with a new one that has 0.3 seconds of work for each worker."""
import multiprocessing, sys, time


def task(n):
    while time.process_time() < 0.3:
        pass
    return n * n


context = multiprocessing.get_context('fork')
with open(sys.argv[1]) as lines:
    line = lines.readline()
    while line:
        with context.Pool(2) as pool:
            print(pool.map(task, range(2), 1), flush=True)
            line = lines.readline()
