"""Prints the sizes of pools."""

import multiprocessing.pool
import os
import sys
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor

if sys.argv[1] == "unchanged":
    print(ThreadPoolExecutor()._max_workers, multiprocessing.pool.ThreadPool()._processes)
    print(eval(compile("os.sched_getaffinity(0)", "site-packages/library.py", "eval")))
    print(os.sysconf("SC_NPROCESSORS_ONLN"), sys.path, sys.modules["sitecustomize"].mark)
elif sys.argv[1] == "affinity":
    cpus = os.sched_getaffinity(0)
    os.sched_setaffinity(0, {max(cpus)})
    os.sched_setaffinity(0, cpus)
    print(len(cpus))
elif sys.argv[1] == "pools":
    with multiprocessing.Pool() as default, multiprocessing.Pool(2) as given:
        print(multiprocessing.cpu_count(), ProcessPoolExecutor()._max_workers, default._processes, given._processes)
else:
    from joblib import Parallel, delayed, effective_n_jobs

    print(effective_n_jobs(-1), *Parallel(2)([delayed(os.getenv)("OMP_NUM_THREADS")]))
