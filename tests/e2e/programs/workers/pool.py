"""pool.py KIND WORKERS [files|value]. A task takes 0.2 seconds, or 0.2 milliseconds while the file `short` exists.

With `files`, each task also copies a file in many small steps. With `value`, the script first drops a shared value.
"""
import multiprocessing, os, sys, time


def task(n):
    if not os.path.exists(f'started.{os.getpid()}'):
        open(f'started.{os.getpid()}', 'w').close()
    if 'files' in sys.argv and not os.path.exists('enough'):
        with open(sys.executable, 'rb', 0) as source, open(f'copy.{os.getpid()}', 'wb', 0) as target:
            for _ in range(500):
                target.write(source.read(16))
    for _ in range(1000):
        end = time.process_time() + 0.0002
        while time.process_time() < end:
            pass
        if os.path.exists('short') or os.path.exists('enough'):
            break
    return n * n


if __name__ == '__main__':
    kind, count = sys.argv[1], int(sys.argv[2])
    if 'value' in sys.argv:
        multiprocessing.Value('i')
    if kind == 'joblib':
        from joblib import Parallel, delayed
        run = lambda tasks: Parallel(n_jobs=count)(map(delayed(task), tasks))
    else:
        pool = multiprocessing.get_context(kind).Pool(count)
        run = lambda tasks: pool.map(task, tasks, 1)

    results = {tuple(run(range(100)))}
    while not os.path.exists('enough'):
        results.add(tuple(run(range(100))))
    print(results)
