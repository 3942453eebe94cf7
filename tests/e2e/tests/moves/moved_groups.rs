//! Migrates programs whose processes share memory. Each moves from home to a node, between nodes and back
//! home at random moments, and survives the shutdown of its node.

use afield_e2e::{Arena, Case, Ended, Mode, Random, cases, check_with, rounds};

/// The script `tour.py PID`, which migrates a process between home and two nodes.
///
/// The script starts once the file `begun` exists. After the last migration, it shuts down the process's
/// node, and creates the file `enough` to tell the test program to finish. In the native reference run,
/// nothing is migrated.
const TOUR: &str = r"
import os, random, select, signal, subprocess, sys, time
afield, *rest = os.environ['AF'].split() or ['']
pid = sys.argv[1]
while not os.path.exists('begun'): time.sleep(0.02)
try:
    if rest:
        chance = random.Random(int(os.environ['SEED']))
        nodes = [rest[rest.index('--on') + 1], 'node2']
        tours = [chance.sample(nodes, 2) + ['home'] for _ in range(int(os.environ['TOURS']))]
        for place in sum(tours, []) + ['node2']:
            time.sleep(chance.random() * 0.2)
            subprocess.run([afield, 'move', pid, place], stdout=subprocess.DEVNULL, check=True)
        daemon = open(os.environ['XDG_CONFIG_HOME'] + '/node2.pid').read()
        node = os.pidfd_open(int(daemon))
        subprocess.run([*os.environ['AS_NODE'].split(), 'kill', daemon], check=True)
        select.select([node], [], [])
finally:
    open('enough', 'w').close()
";

/// Python prelude whose generator `rounds()` yields a counter until all migrations are done, and then once
/// more.
const PRELUDE: &str = r"
import itertools, os, sys
def rounds():
    for count in itertools.count():
        is_last = os.path.exists('enough')
        yield count
        open('begun', 'w').close()
        if is_last: return
";

/// Checks that a program behaves as it does natively while it is migrated repeatedly. The shell command
/// `start` runs it in the background and sets `p` to the pid to migrate.
fn tour(name: &str, start: &str, (file, text): (&str, &str), tools: &[&'static str]) {
    let (seed, tours) = (Random::seeded(name).number(), rounds(1, 20));
    // The tour drains a node, which afield reports on standard error.
    let script = format!(
        "exec 2> >(sed -u '/^afield: node node2 is shutting down/d' >&2); filter=$!
         export AF SEED={seed} TOURS={tours}; {start}; python3 tour.py $p; wait $!; echo $?
         exec 2>&-; wait $filter"
    );
    let case = Case::home_bash(&script)
        .file("tour.py", TOUR)
        .file(file, text)
        .tools(&["python3"])
        .tools(tools)
        .seconds(rounds(120, 1800));
    let prepare = |arena: &mut Arena| {
        arena.start_more_nodes(1);
        std::fs::write(arena.config().join("node2.pid"), arena.node_pids()[1].to_string()).unwrap();
    };
    check_with(name, &case.comes_home(), Mode::TCP, prepare, |_| Vec::new());
}

fn python(name: &str, program: &str, argument: &str, modules: &[&'static str]) {
    let start = format!("python3 program.py {argument} & p=$!");
    tour(
        name,
        &start,
        ("program.py", &format!("{PRELUDE}{program}")),
        modules,
    );
}

const TQDM: &str = "/usr/lib/python3/dist-packages/tqdm";

/// A Python process pool whose workers increment a counter in shared memory. The pool replaces its workers
/// periodically, so that new workers must open its semaphores and map the counter after a migration.
const POOL: &str = r"
import multiprocessing, time, tqdm
def begin(value):
    global calls; calls = value
def square(n):
    with calls.get_lock(): calls.value += 1
    time.sleep(0.01)
    return n * n
if __name__ == '__main__':
    multiprocessing.set_start_method(sys.argv[1])
    calls = multiprocessing.Value('q')
    with multiprocessing.Pool(2, begin, (calls,), maxtasksperchild=15) as pool, open(os.devnull, 'w') as bar:
        for count in rounds():
            total = sum(tqdm.tqdm(pool.imap_unordered(square, range(20)), total=20, file=bar))
            assert (total, calls.value) == (2470, 20 * count + 20), (total, calls.value, count)
    print(total)";

#[test]
fn pool_by_fork() {
    python("pool_by_fork", POOL, "fork", &[TQDM]);
}

#[test]
#[ignore = "long run"]
fn pool_by_spawn() {
    python("pool_by_spawn", POOL, "spawn", &[TQDM]);
}

#[test]
#[ignore = "long run"]
fn pool_by_fork_server() {
    python("pool_by_fork_server", POOL, "forkserver", &[TQDM]);
}

/// A Python program that uses joblib, which passes a large array to its workers as a mapped file in
/// `/dev/shm`.
const JOBLIB: &str = r"
import joblib, numpy
data = numpy.arange(300000)
with joblib.Parallel(n_jobs=2) as parallel:
    for _ in rounds():
        total = sum(parallel(joblib.delayed(lambda data, n: int(data[n::8].sum()))(data, n) for n in range(8)))
        assert total == data.sum()
print(total)";

#[test]
#[ignore = "long run"]
fn joblib() {
    let modules = [
        "/usr/lib/python3/dist-packages/joblib",
        "/usr/lib/python3/dist-packages/numpy",
    ];
    python("joblib", JOBLIB, "", &modules);
}

/// A program that imitates PyTorch's data loader: a worker fills an unlinked file in `/dev/shm` and passes
/// its descriptor.
const LOADER: &str = r"
import mmap, multiprocessing, multiprocessing.reduction, tempfile
tasks, batches = multiprocessing.Queue(), multiprocessing.Queue()
def contents(n): return b'%8d' % n * 8192
def load():
    for n in iter(tasks.get, None):
        file, name = tempfile.mkstemp(dir='/dev/shm'); os.unlink(name); os.ftruncate(file, 65536)
        batch = mmap.mmap(file, 0); batch[:] = contents(n)
        batches.put((n, multiprocessing.reduction.DupFd(file))); os.close(file)
workers = [multiprocessing.Process(target=load) for _ in range(2)]
for worker in workers: worker.start()
for count in rounds():
    kept = []
    for n in range(4): tasks.put(4 * count + n)
    for _ in range(4):
        n, file = batches.get(); file = file.detach(); kept.append((n, mmap.mmap(file, 0))); os.close(file)
    assert all(batch[:] == contents(n) for n, batch in kept)
for worker in workers: tasks.put(None)
for worker in workers: worker.join(); print(worker.exitcode)";

#[test]
#[ignore = "long run"]
fn data_loader() {
    python("data_loader", LOADER, "", &[]);
}

/// A Python program that uses a semaphore, through the progress bar library tqdm. If given an argument, the
/// program keeps changing `RLIMIT_CPU`. Each change invalidates a migration's pre-copy, so the migration has
/// to start over.
const PROGRESS_BAR: &str = r"
import resource, time, tqdm
for count in tqdm.tqdm(rounds(), file=open(os.devnull, 'w')):
    if sys.argv[1:]: resource.setrlimit(resource.RLIMIT_CPU, (10 ** 6 + count, resource.RLIM_INFINITY))
    with tqdm.tqdm.get_lock(): time.sleep(0.001)
print(tqdm.tqdm.get_lock().mp_lock)";

#[test]
#[ignore = "long run"]
fn progress_bar() {
    python("progress_bar", PROGRESS_BAR, "", &[TQDM]);
}

#[test]
fn discarded_precopy() {
    python("discarded_precopy", PROGRESS_BAR, "changing", &[TQDM]);
}

/// A program that repeatedly maps a locked file. A locked file's descriptor stays with the deputy during
/// migration, so this tests that a guest can `mmap` a descriptor held at home.
const LOCKED_FILE: &str = r"
import fcntl, mmap, tempfile, time
file = tempfile.TemporaryFile(dir='.'); file.truncate(4096); fcntl.flock(file, fcntl.LOCK_EX)
for count in rounds():
    with mmap.mmap(file.fileno(), 0) as page:
        time.sleep(0.01)
        assert int.from_bytes(page[:8]) == count
        page[:8] = (count + 1).to_bytes(8)
        time.sleep(0.01)
print(int.from_bytes(file.read(8)) - count)";

#[test]
fn mapped_handle() {
    python("mapped_handle", LOCKED_FILE, "", &[]);
}

/// A program that modifies private mappings of a descriptor held at home. So does the dynamic linker if it is moved
/// between opening a library and mapping it.
const PRIVATE_COPY: &str = r"
import mmap, time
file, copies = open('program.py'), []
for count in rounds():
    copies = [*copies[-3:], mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_COPY)]
    copies[-1][1:7] = b'IMPORT'
    time.sleep(0.01)
    assert all(copy[1:17] == b'IMPORT itertools' for copy in copies)
print(file.read(7))";

#[test]
fn privately_mapped_handle() {
    python("privately_mapped_handle", PRIVATE_COPY, "", &[]);
}

/// An MPI program whose ranks exchange small messages through shared memory, and large ones by
/// `process_vm_readv`.
const RANKS: &str = r#"
#include <mpi.h>
#include <stdio.h>
#include <unistd.h>
enum { COUNT = 50000 };
static long own[COUNT], sum[COUNT];
int main(void) {
    int rank, is_last = 0, wrong = 0;
    MPI_Init(NULL, NULL);
    MPI_Comm_rank(MPI_COMM_WORLD, &rank);
    if (rank == 1) {
        FILE *file = fopen("begun", "w");
        fprintf(file, "%d", getpid());
        fclose(file);
    }
    for (long round = 0; !is_last; round++) {
        is_last = !access("enough", F_OK);
        MPI_Bcast(&is_last, 1, MPI_INT, 0, MPI_COMM_WORLD);
        for (int i = 0; i < COUNT; i++) own[i] = round + i + rank;
        MPI_Allreduce(own, sum, COUNT, MPI_LONG, MPI_SUM, MPI_COMM_WORLD);
        for (int i = 0; i < COUNT; i++) wrong += sum[i] != 2 * (round + i) + 1;
        usleep(5000);
    }
    printf("wrong: %d\n", wrong);
    return MPI_Finalize();
}"#;

#[test]
#[ignore = "long run"]
fn mpi_ranks() {
    let start = "mpicc ranks.c -o ranks || exit
        mpirun --allow-run-as-root --oversubscribe --mca mpi_yield_when_idle 1 -n 2 ./ranks &
        await test -s begun; p=$(cat begun); : > begun";
    tour("mpi_ranks", start, ("ranks.c", RANKS), &["mpicc", "mpirun"]);
}

cases! {
    children_unshare [remote]: Case::program("harness").arguments(&["unshare"]).comes_home();
    child_is_traced [remote]: Case::program("harness").arguments(&["traceme"]).comes_home();
    parent_attaches [remote]: Case::program("harness").arguments(&["attach"]).comes_home();
}

#[test]
fn verbose_names_the_member_that_cannot_come_home() {
    let mut arena = Arena::new(Mode::TCP);
    arena.install_program("harness");
    arena.start_node();
    let program = arena.bin().join("harness").display().to_string();
    let outcome = arena.run(&arena.afield(&[
        "run",
        "-v",
        "--on",
        &arena.node_address(),
        "--",
        &program,
        "pinned",
    ]));
    let output = outcome.output() + &outcome.message();
    assert_eq!(outcome.ended, Ended::Exit(0), "{output}");
    for part in [
        "cannot come home for unshare",
        "(harness), with which it shares memory",
        "System V",
        "results: 1",
    ] {
        assert!(output.contains(part), "{output}");
    }
    arena.expect_clean();
}
