"""loading.py KIND MEBIBYTES. The workers of a pool load that much and compute nothing. The pool is closed once `enough` exists."""
import multiprocessing, os, sys, time


def load():
    global data
    data = b'x' * (int(sys.argv[2]) << 20)
    open(f'started.{os.getpid()}', 'w').close()


if __name__ == '__main__':
    pool = multiprocessing.get_context(sys.argv[1]).Pool(initializer=load)
    print(sum(pool.map(abs, range(10))), flush=True)
    while not os.path.exists('enough'):
        time.sleep(0.05)
    pool.close()
    pool.join()
