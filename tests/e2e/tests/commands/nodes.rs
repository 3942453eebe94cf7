//! The node commands: `afield nodes`, `afield node drain`, `afield queue` and `afield top`.

use std::fs::File;
use std::io::Write as _;
use std::process::Command;
use std::time::{Duration, Instant};

use afield_e2e::{Arena, Ended, Job, Mode, Outcome, Running};

fn afield(arena: &Arena, arguments: &[&str]) -> Outcome {
    arena.run(&arena.afield(arguments))
}

/// Starts a job on the node that exits when a line is written to the FIFO `go`.
fn start_waiting(arena: &Arena) -> (Running, File) {
    start_with_fifo(arena, "echo there; read line < go; exit 7")
}

fn start_with_fifo(arena: &Arena, script: &str) -> (Running, File) {
    arena.prepare("mkfifo go");
    let mut job = arena.start(&arena.afield_script(script));
    job.until_output("there\n");
    let go = File::options()
        .read(true)
        .write(true)
        .open(arena.work().join("go"));
    (job, go.expect("just made"))
}

#[test]
fn nodes_are_listed_whether_they_answer_or_not() {
    let mut arena = Arena::with_node(Mode::TCP);
    let trusted = arena.config().join("afield/trusted_nodes");
    let text = std::fs::read_to_string(&trusted).unwrap();
    let address = arena.node_address();
    let closed = text.replace("node ", "gone ").replace(":7700", ":7799");
    std::fs::write(&trusted, text + &closed).unwrap();
    let (job, mut go) = start_waiting(&arena);

    let nodes = arena.json(&["nodes", "--json"]);
    let [node, gone] = nodes.as_array().unwrap().as_slice() else {
        panic!("{nodes:#}");
    };
    assert_eq!((&node["node"], &gone["node"]), (&"node".into(), &"gone".into()));
    assert_eq!(
        (&node["reachable"], &gone["reachable"]),
        (&true.into(), &false.into())
    );
    assert!(gone["error"].as_str().unwrap().contains("refused"), "{gone:#}");
    let cpus = std::thread::available_parallelism().unwrap().get() as u64;
    assert_eq!(node["cpus"], cpus);
    assert!(
        node["guests"].as_u64() >= Some(1) && node["used_for"]["sh"] == 1,
        "{node:#}"
    );
    assert!(node["memory_bytes"].as_u64() >= node["memory_bytes_free"].as_u64());
    // Home and node are one machine here.
    let speed = node["speed"].as_f64().unwrap();
    assert!((0.1..10.0).contains(&speed), "{speed}");
    assert!(node["rtt_seconds"].as_f64().unwrap() > 0.0);

    let one = afield(&arena, &["nodes", &address]);
    let rows = one.output().lines().filter(|line| !line.starts_with(' ')).count();
    assert_eq!(rows, 2, "{}", one.output());
    go.write_all(b"\n").unwrap();
    job.wait().expect_exit(7);
    arena.expect_clean();
}

#[test]
fn a_drained_node_ends_after_its_guests() {
    let mut arena = Arena::with_node(Mode::TCP);
    // A System V segment keeps the job on its node.
    let script = "exec python3 -c 'import ctypes; c = ctypes.CDLL(None); c.shmat(c.shmget(0, 4096, 0o600), None, 0)\n\
        print(\"there\", flush=True); open(\"go\").readline(); exit(7)'";
    let (job, mut go) = start_with_fifo(&arena, script);
    let mut draining = arena.afield_at_node(&["node", "drain"]);
    draining.timeout = Duration::from_mins(2);
    let draining = arena.start(&draining);
    let began = Instant::now();
    while arena.json(&["nodes", "--json"])[0]["state"] != "draining" {
        assert!(began.elapsed() < Duration::from_secs(20), "it does not drain");
        std::thread::sleep(Duration::from_millis(20));
    }
    let refused = arena.run(&arena.afield_script("true"));
    refused.expect_exit(125);
    assert!(
        refused.message().contains("no new programs"),
        "{}",
        refused.message()
    );
    assert!(draining.is_alive());

    // A job queued for the draining node waits until it is removed.
    let mut waiting = arena.afield(&["run", "--queue", "--on", "node", "echo", "run"]);
    waiting.timeout = Duration::from_mins(1);
    let waiting = arena.start(&waiting);
    let pid = waiting.pid().to_string();
    while arena.json(&["queue", "--json"]).as_array().unwrap().is_empty() {
        assert!(began.elapsed() < Duration::from_secs(40), "it does not wait");
        std::thread::sleep(Duration::from_millis(20));
    }
    afield(&arena, &["queue", "priority", &pid, "-5"]).expect_exit(0);
    let queue = arena.json(&["queue", "--json"]);
    assert_eq!(
        (&queue[0]["priority"], &queue[0]["command"]),
        (&(-5).into(), &"echo run".into())
    );
    afield(&arena, &["queue", "remove", &pid]).expect_exit(0);
    let removed = waiting.wait();
    removed.expect_exit(125);
    assert!(
        removed.message().contains("removed from the queue"),
        "{}",
        removed.message()
    );

    go.write_all(b"\n").unwrap();
    job.wait().expect_exit(7);
    draining.wait().expect_exit(0);
    let again = arena.run(&arena.afield_at_node(&["node", "drain"]));
    again.expect_exit(125);
    arena.expect_clean();
}

/// On a node with one CPU, a second queued job waits until the first has exited.
#[test]
fn queued_job_starts_when_capacity_is_free() {
    let mut arena = Arena::with_node(Mode::TCP);
    let home = arena.fingerprint(arena.afield(&[]));
    arena.admit(&format!("cpus=1,priority=normal {home}\n"));
    let queue = |options: &[&str], script: &str| {
        let words = [
            &["run", "--queue", "--on", "node"],
            options,
            &["sh", "-c", script],
        ]
        .concat();
        let mut job = arena.afield(&words);
        job.timeout = Duration::from_mins(1);
        job
    };
    arena.prepare("mkfifo go");
    let mut first = arena.start(&queue(&[], "echo first; read line < go; exit 3"));
    first.until_output("first\n");
    // A job is listed at once, but learns its position only if it still waits after a scheduling pass.
    let mut second = Job::new(Duration::from_mins(1));
    second.arguments = ["sh", "-c", "exec \"$@\" 2>&1 > /dev/null", "sh"]
        .map(Into::into)
        .into();
    second.arguments.extend(queue(&[], "exit 4").arguments);
    let mut second = arena.start(&second);
    second.until_output("queued (position 1 of 1)");
    assert_eq!(arena.json(&["queue", "--json"]).as_array().unwrap().len(), 1);
    arena.write("go", "\n");
    first.wait().expect_exit(3);
    second.wait().expect_exit(4);
    // With `--spread`, the top-level command runs at home.
    let spread = arena.run(&queue(&["--spread", "--verbose"], "exit 5"));
    spread.expect_exit(5);
    assert!(
        spread.message().contains("1 program: 0 on node"),
        "{}",
        spread.message()
    );
    arena.expect_clean();
}

#[test]
fn guests_of_a_drained_node_continue_elsewhere() {
    let mut arena = Arena::with_node(Mode::TCP);
    arena.start_more_nodes(1);
    let (job, mut go) = start_waiting(&arena);
    // Evacuation considers only nodes that respond promptly, so connect first.
    let began = Instant::now();
    while arena.json(&["nodes", "--json"])[1]["reachable"] != true {
        assert!(began.elapsed() < Duration::from_secs(20), "node2 is not reached");
        std::thread::sleep(Duration::from_millis(20));
    }
    arena
        .run(&arena.afield_at_node(&["node", "drain"]))
        .expect_exit(0);
    assert_eq!(arena.json(&["ps", "--json"])[0]["node"], "node2");
    go.write_all(b"\n").unwrap();
    job.wait().expect_exit(7);
    arena.expect_clean();
}

#[test]
fn guests_of_the_only_node_come_home_when_it_is_drained() {
    let mut arena = Arena::with_node(Mode::TCP);
    let (job, mut go) = start_waiting(&arena);
    arena
        .run(&arena.afield_at_node(&["node", "drain"]))
        .expect_exit(0);
    // The node may exit before the agent has finished the move.
    arena.wait_for_orphans();
    assert_eq!(arena.json(&["ps", "--json"]).as_array().unwrap().len(), 0);
    go.write_all(b"\n").unwrap();
    job.wait().expect_exit(7);
    arena.expect_clean();
}

/// Guests migrate home even when `SIGTERM` goes to all of the node's processes and not just its daemon, as
/// with batch systems and service managers.
#[test]
fn guests_come_home_when_the_whole_node_terminates() {
    let mut arena = Arena::with_node(Mode::TCP);
    let (job, mut go) = start_waiting(&arena);
    let daemon = arena.node_pid().expect("a node");
    let signalled = Command::new("sh")
        .args([
            "-c",
            r#"tree() { for p in $(pgrep -P "$1"); do tree "$p"; done; echo "$1"; }; kill $(tree "$0")"#,
        ])
        .arg(daemon.to_string())
        .status();
    assert!(signalled.is_ok_and(|status| status.success()));
    let began = Instant::now();
    while !arena.json(&["ps", "--json"]).as_array().unwrap().is_empty() {
        assert!(began.elapsed() < Duration::from_secs(20), "it does not come home");
        std::thread::sleep(Duration::from_millis(20));
    }
    go.write_all(b"\n").unwrap();
    job.wait().expect_exit(7);
    arena.expect_clean();
}

#[test]
fn top_shows_and_ends_processes() {
    let mut arena = Arena::with_node(Mode::TCP);
    let (job, _go) = start_waiting(&arena);
    let mut top = arena.afield(&["top"]);
    top.environment.push(("TERM".into(), "vt100".into()));
    let terminal = arena.open_terminal(&top, &arena.work(), (24, 80));
    terminal.until("afield top: 1 node,");
    terminal.until("sh -c echo there");
    terminal.resize(12, 60);
    terminal.until("sh -c echo");
    terminal.keys("/nothing\r");
    terminal.until("filter \"nothing\"");
    terminal.keys("/\x1b");
    terminal.until("sh -c echo");
    terminal.keys("e");
    terminal.until("up/down: scroll");
    terminal.keys(" m");
    terminal.until("to node: _");
    terminal.keys("nowhere\r");
    terminal.until("nowhere");
    terminal.keys("k");
    terminal.until("SIGTERM");
    terminal.keys("t");
    job.wait().expect_signal(15);
    terminal.keys("q");
    let (ended, _) = terminal.wait();
    assert_eq!(ended, Ended::Exit(0));
    arena.expect_clean();
}
