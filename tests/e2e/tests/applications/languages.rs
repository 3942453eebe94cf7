//! Programs in several languages, which exercise the kernel features that their runtimes use.

use afield_e2e::{Case, cases, script};

/// Builds a case that runs a Python script on the node.
fn python(script: &str) -> Case {
    let case = Case::guest("exec python3 -u script.py")
        .tools(&["python3"])
        .seconds(120);
    case.file("script.py", script)
}

const PYTHON_THREADS: &str = r#"
import threading, queue
q, results = queue.Queue(), []
def work():
    while (item := q.get()) is not None:
        results.append(item * item)
threads = [threading.Thread(target=work) for _ in range(8)]
for t in threads: t.start()
for i in range(1000): q.put(i)
for t in threads: q.put(None)
for t in threads: t.join()
print(sum(results), len(results))
event = threading.Event()
timer = threading.Timer(0.05, event.set); timer.start()
print(event.wait(10)); timer.join()
print(threading.active_count())
"#;

const PYTHON_SUBPROCESS: &str = script!("languages/python_subprocess.py");

const PYTHON_MULTIPROCESSING: &str = r#"
import multiprocessing as mp, os, signal, time
def square(x): return x * x
def child(conn):
    while (x := conn.recv()) is not None: conn.send((x, len(str(x))))
    conn.close()
def put(q, n):
    for i in range(n): q.put(i)
def add(value, lock):
    for _ in range(1000):
        with lock: value.value += 1
def main(method):
    ctx = mp.get_context(method)
    with ctx.Pool(4) as pool:
        print(method, sum(pool.map(square, range(1000), chunksize=10)))
    a, b = ctx.Pipe()
    p = ctx.Process(target=child, args=(b,)); p.start()
    for x in ("text", 5, b"x" * 200000 == b"x" * 200000): a.send(x); print(a.recv())
    a.send(None); p.join(); print(p.exitcode)
    q = ctx.Queue()
    ps = [ctx.Process(target=put, args=(q, 100)) for _ in range(3)]
    for p in ps: p.start()
    print(sum(q.get() for _ in range(300)))
    for p in ps: p.join()
    value, lock = ctx.Value("i", 0), ctx.Lock()
    ps = [ctx.Process(target=add, args=(value, lock)) for _ in range(4)]
    for p in ps: p.start()
    for p in ps: p.join()
    print(value.value)
    p = ctx.Process(target=time.sleep, args=(60,)); p.start(); p.kill(); p.join(); print(p.exitcode)
if __name__ == "__main__":
    main("fork"); main("spawn")
"#;

const PYTHON_SIGNALS: &str = script!("languages/python_signals.py");

const PYTHON_FILES: &str = script!("languages/python_files.py");

const PERL: &str = script!("languages/perl.pl");

const NODE: &str = script!("languages/node.js");

const GO: &str = script!("languages/go.go");

cases! {
    python_subprocess: python(PYTHON_SUBPROCESS);
}

cases! {
    python_threads: python(PYTHON_THREADS);
    python_multiprocessing [long]: python(PYTHON_MULTIPROCESSING);
    python_signals: python(PYTHON_SIGNALS).killed_by(libc::SIGKILL);
    python_files: python(PYTHON_FILES);
    python_modules: Case::guest(script!("languages/python_modules.sh")).tools(&["python3"]);
    python_asyncio: python(script!("languages/python_asyncio.py"));
    perl [long]: Case::guest("exec perl script.pl").file("script.pl", PERL).tools(&["perl"]).exits(11);
    node: Case::guest("node main.js; echo $?").tools(&["node"]).seconds(120)
        .setup(&format!(r#"cat > main.js << 'END'
{NODE}
END
echo "process.on('message', m => process.send({{ got: m, connected: process.connected }}))" > child.js"#));
    go [long]: Case::guest("./program; echo $?").tools(&["go"]).seconds(120)
        .setup(&format!("cat > main.go << 'END'
{GO}
END
export HOME=$PWD GOCACHE=$SHARED/go GO111MODULE=off GOFLAGS=-trimpath
flock $SHARED/go.lock go build -o program main.go")).stderr("err");
    awk_sed_bc: Case::guest(script!("languages/awk_sed_bc.sh"));
    busybox: Case::guest(script!("languages/busybox.sh")).tools(&["busybox"]);
    dynamic_loading: Case::guest(script!("languages/dynamic_loading.sh")).tools(&["cc"]);
    compile [long]: Case::guest(script!("languages/compile.sh")).tools(&["c++"]).seconds(120);
}
