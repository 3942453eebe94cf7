"""The Python workloads of `afield bench spread`: `tasks.py FUNCTION [ARGUMENT]`. Each checks its own results."""

import os
import subprocess
import sys
import time

TASKS = int(os.environ["BENCH_TASKS"])
WORKERS = int(os.environ["BENCH_WORKERS"])
STEPS = int(os.environ["BENCH_STEPS"])
# The machines' addresses, home first.
HOSTS = os.environ["BENCH_HOSTS"].split()
SETTINGS = " ".join(f"{name}='{value}'" for name, value in os.environ.items() if name.startswith("BENCH_"))
PYTHON = f"cd {os.getcwd()} && {SETTINGS} {sys.executable}"
SSH = f"ssh -F ssh_config -o ControlPath=control.{os.getpid()}.%h"
PYTEST = [sys.executable, "-m", "pytest", "-q", "-p", "no:cacheprovider", "-p", "no:tmpdir"]
# An input of `convert` has about 1 MiB.
LINES = min(10_000, STEPS)


def task(number: int, steps: int = STEPS) -> int:
    for _ in range(steps):
        number = (number + 7) % 65521
    return number


def check(numbers: range, results: list[int]) -> None:
    if results != [(number + 7 * STEPS) % 65521 for number in numbers]:
        sys.exit("wrong results")


def calibrate() -> None:
    """Prints the steps per second."""
    start = time.process_time()
    task(0)
    print(STEPS / (time.process_time() - start))


def pool() -> None:
    import multiprocessing

    with multiprocessing.Pool(WORKERS) as workers:
        check(range(TASKS), workers.map(task, range(TASKS), chunksize=1))


def rounds() -> None:
    import multiprocessing

    for first in range(0, TASKS, 2 * WORKERS):
        numbers = range(first, min(first + 2 * WORKERS, TASKS))
        with multiprocessing.Pool(WORKERS) as workers:
            check(numbers, workers.map(task, numbers, chunksize=1))


def write_inputs() -> None:
    for number in range(TASKS):
        with open(f"{number}.in", "w") as file:
            file.writelines(f"{number + line} {os.urandom(48).hex()}\n" for line in range(LINES))


def convert_file(number: int) -> None:
    with open(f"{number}.in") as source, open(f"{number}.out", "w") as target:
        for line in source:
            value, text = line.split()
            target.write(f"{task(int(value), STEPS // LINES)} {text.upper()}\n")


def convert() -> None:
    import multiprocessing

    with multiprocessing.Pool(WORKERS) as workers:
        workers.map(convert_file, range(TASKS), chunksize=1)

    for number in range(TASKS):
        with open(f"{number}.out") as file:
            lines = file.readlines()
        os.remove(file.name)
        expected = (number + LINES - 1 + 7 * (STEPS // LINES)) % 65521
        if len(lines) != LINES or not lines[-1].startswith(f"{expected} "):
            sys.exit("wrong results")


def share(worker: int) -> None:
    numbers = range(worker, TASKS, WORKERS)
    check(numbers, [task(number) for number in numbers])


def wait_for_workers() -> None:
    if any([os.wait()[1] for _ in range(WORKERS)]):
        sys.exit("a worker failed")


def fork() -> None:
    for worker in range(WORKERS):
        if os.fork() == 0:
            return share(worker)
    wait_for_workers()


def pytest_generate_tests(metafunc) -> None:
    metafunc.parametrize("number", range(TASKS))


def test(number: int) -> None:
    check(range(number, number + 1), [task(number)])


def pytest() -> None:
    os.execv(sys.executable, [*PYTEST, "-n", str(WORKERS), "tasks.py"])


def shard(worker: int) -> None:
    subprocess.run([*PYTEST, *(f"tasks.py::test[{number}]" for number in range(worker, TASKS, WORKERS))], check=True)


# What a user of Dask or parallel would distribute in place of each workload.
UNITS = {"pool": (test, TASKS), "fork": (share, WORKERS), "pytest": (shard, WORKERS)}
SLOTS = -(-WORKERS // len(HOSTS))


def parallel(workload: str) -> None:
    function, count = UNITS[workload]
    logins = ",".join(f"{SLOTS}/{host}" for host in [":", *HOSTS[1:]])
    command = f"{PYTHON} tasks.py {function.__name__}"
    options = ["--plain", "--ssh", SSH, "--sshlogin", logins]
    subprocess.run(["parallel", *options, command, ":::", *map(str, range(count))], check=True)


def dask(workload: str) -> None:
    # The workers start while the scheduler does, and retry until it listens.
    worker = f"{PYTHON} -m distributed.cli.dask_worker {HOSTS[0]}:8786 --nthreads 1 --no-nanny --no-dashboard"
    for shell in [["sh", "-c"], *([*SSH.split(), host] for host in HOSTS[1:])] * SLOTS:
        subprocess.Popen([*shell, f"{worker} --local-directory . --death-timeout 60"])

    from distributed import Client, LocalCluster

    function, count = UNITS[workload]
    cluster = LocalCluster(n_workers=0, host=HOSTS[0], scheduler_port=8786, dashboard_address=None)
    with cluster, Client(cluster) as client:
        client.wait_for_workers(len(HOSTS) * SLOTS, timeout=60)
        client.gather(client.map(function, range(count)))


def heap(mebibytes: int) -> None:
    """Forks workers that wait for the end of their input, and lists them in the file `pids`."""
    import zlib

    data = os.urandom(mebibytes << 20)
    checksum = zlib.crc32(data)
    pids = []
    for _ in range(WORKERS):
        pids.append(os.fork())
        if pids[-1] == 0:
            sys.stdin.read()
            sys.exit(zlib.crc32(data) != checksum)

    with open("pids", "w") as file:
        print(*pids, file=file)
    print("ready", flush=True)
    wait_for_workers()


if __name__ == "__main__":
    globals()[sys.argv[1]](*(int(word) if word.isdigit() else word for word in sys.argv[2:]))
