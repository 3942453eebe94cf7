"""The workers of a pool load their data, and wait for each other in shared memory."""
import multiprocessing, os


def load():
    global data
    data = b'x' * (20 << 20)
    barrier.wait()


context = multiprocessing.get_context('fork')
barrier = context.Barrier(os.cpu_count())
with context.Pool(initializer=load) as pool:
    print(sum(pool.map(abs, range(10))))
