"""Starts one pool after another, with 0.3 seconds of work for each worker, until the file `enough` exists."""
import multiprocessing, os, time


def task(n):
    while time.process_time() < 0.3:
        pass
    return n * n


results = set()
while not results or not os.path.exists('enough'):
    with multiprocessing.get_context('fork').Pool(2, maxtasksperchild=1) as pool:
        results.add(tuple(pool.map(task, range(2), 1)))
print(results)
