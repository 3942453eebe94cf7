//! Tests how many round trips to home guests need. Once the node has cached a file, it must not request the
//! file again, even after an idle period. Round trips are counted, not timed.

use std::fs::File;
use std::io::Write as _;
use std::time::Duration;

use afield_e2e::{Arena, Job, Mode, Place, Stdin, modes, require, script};
use serde_json::Value;

modes! {
    warm in warm_runs_need_few_round_trips;
    served in serving_needs_no_round_trips;
    listed in listing_needs_few_round_trips;
    settings in settings_need_no_round_trips;
    warm_start in a_job_waits_for_nothing_but_its_start;
}

// The embedded node gets no prefetch, and each of its reads and writes goes home.
modes! {
    walked in tree_walk_needs_few_round_trips [remote];
    printed in line_io_needs_no_round_trips [remote];
    sequential_read in large_read_needs_few_round_trips [remote];
}

/// Number of files in the tree that `git` and `grep` scan.
const FILES: u64 = 2000;

/// Creates the test tree. Its files are backdated, or `git` would reread them and rewrite its index
/// unpredictably. The archive has no user names, because the tests' `/etc/passwd` is on a mount whose idle
/// files a node does not keep.
const TREE: &str = script!("counts/round_trips/tree.sh");

/// Number of measured runs of each command. All must be within the limits.
const RUNS: usize = 3;

/// Test commands, each with three limits on its round trips to home. The limits apply from the command's
/// third run on. In order, they cover:
///
/// * Cache misses and revalidations, excluding reads.
/// * File modifications.
/// * Forks, including the shell's. Waiting for a child must cost no round trip.
///
/// Most of `gcc`'s round trips are unavoidable. It uses a temporary file, recreates its output and forks
/// twice. It also checks write access to the temporary directory, and that permission can change without
/// notification.
const COMMANDS: &[(&str, u64, u64, u64)] = &[
    ("python3 -c pass", 0, 0, 1),
    ("git -C tree status", 1, 4, 1),
    ("grep -r --exclude-dir=.git nosuch tree", 4, 0, 1),
    ("gcc -c a.c", 1, 5, 3),
    // A child that exits during the next fork must not cause that fork to be repeated.
    ("for i in $(seq 20); do echo $i | cat; done", 0, 0, 41),
    // Each child sets its IDs to their current values, which must not disable caching of names below `/root`.
    ("PATH=$HOME/none:$PATH make -sf a.mk", 2, 1, 4),
    // One round trip creates each file; a directory needs more to set its attributes. (Without these options,
    // root also sets each file's owner and mode.)
    (
        "tar xf some.tar --no-same-owner --no-same-permissions --one-top-level=new$n",
        16,
        108,
        1,
    ),
];

/// Maximum round trips for file reads by a command whose files are already cached.
///
/// The limit is not zero because the command may read back data that it wrote. The node's kernel may also
/// evict pages, and does so constantly on VMs with `kdamond`. A run with an empty cache needs far more reads.
const READS_MAX: u64 = FILES / 4;

/// Idle period between runs, longer than home keeps an unused file open under the short timer.
const IDLE: Duration = Duration::from_secs(3);

fn settings(mode: Mode) {
    require(&["perl"]);
    let mut arena = Arena::undisturbed(mode);
    arena.start_node();

    let script = "umask 027; sigaction SIGCHLD, POSIX::SigAction->new('DEFAULT', undef, $_) for SA_NOCLDSTOP, 0; \
                  getpriority 0, 0; print $$";
    let job = arena.guest(&["perl", "-MPOSIX", "-e", script], Duration::from_mins(1));
    let outcome = arena.run(&job);
    outcome.expect_exit(0);

    let explained = arena.explain(String::from_utf8_lossy(&outcome.stdout).parse().expect("a pid"));
    let operations = &explained["all"]["causes"]["home_call"]["operations"];
    let counts = ["umask", "rt_sigaction", "getpriority"].map(|call| operations[call]["trips"].as_u64());
    assert_eq!(counts, [None, None, Some(1)]);
}

fn of(explained: &Value, cause: &str) -> u64 {
    explained["all"]["causes"][cause]["trips"]
        .as_u64()
        .expect("a count")
}

/// Counts a job's round trips to home for `read`, `readdir` and `readlink`. They are counted together because
/// the node keeps all three results in its page cache. `explained` is the job's `afield explain` report.
fn reads(explained: &Value) -> u64 {
    let operations = &explained["all"]["causes"]["miss"]["operations"];
    ["read", "readdir", "readlink"]
        .iter()
        .filter_map(|operation| operations[operation]["trips"].as_u64())
        .sum()
}

/// Counts the round trips that revalidate file attributes.
fn stats(explained: &Value) -> u64 {
    let operations = &explained["all"]["causes"]["revalidation"]["operations"];
    operations["stat"]["trips"].as_u64().unwrap_or(0)
}

/// Counts the round trips for `fork` and `wait4`.
fn children(explained: &Value) -> u64 {
    let operations = &explained["all"]["causes"]["home_call"]["operations"];
    ["fork", "wait4"]
        .iter()
        .filter_map(|operation| operations[operation]["trips"].as_u64())
        .sum()
}

fn warm(mode: Mode) {
    require(&["gcc", "git", "make", "python3", "tar"]);
    let mut arena = Arena::undisturbed(mode);
    arena.shorten_timer("idle-files");
    arena.start_node();
    arena.prepare(TREE);
    let script =
        "exec 3< go; echo ready; while read -r n line <&3; do eval \"$line\" > /dev/null; echo done $n; done";
    let job = arena.guest(&["sh", "-c", script], Duration::from_secs(200));
    let go = File::options()
        .read(true)
        .write(true)
        .open(arena.work().join("go"));
    let mut go = go.expect("just made");
    let mut job = arena.start(&job);
    job.until_output("ready\n");
    let pid = job.pid();
    let mut report = Vec::new();
    let mut run = |turn: usize, number: usize, command: &str| {
        writeln!(go, "{number}.{turn} {command}").expect("the FIFO is open");
        job.until_output(&format!("done {number}.{turn}\n"));
    };
    // The read count at the start of each command's second run.
    let mut read = Vec::new();
    for turn in 0..2 {
        for (number, (command, ..)) in COMMANDS.iter().enumerate() {
            if turn == 1 {
                read.push(reads(&arena.explain(pid)));
            }
            run(turn, number, command);
        }
    }
    std::thread::sleep(IDLE);

    for (number, (command, asks_max, changes_max, children_max)) in COMMANDS.iter().enumerate() {
        for turn in 2..2 + RUNS {
            let before = arena.explain(pid);
            run(turn, number, command);
            let after = arena.explain(pid);

            let more = |cause| of(&after, cause) - of(&before, cause);
            let again = reads(&after) - reads(&before);
            // Rereading a file updates its atime, which justifies one more revalidation.
            let looks = stats(&after) - stats(&before);
            let looks = looks.min(reads(&after) - read[number]);
            let asks = more("miss") + more("revalidation") - again - looks;
            let changes = more("change");
            let children = children(&after) - children(&before);
            // Home does not tell the embedded node that a new directory is empty, so each name is looked up.
            let is_unpacking = mode.place == Place::Embedded && command.starts_with("tar ");
            let asks_max = if is_unpacking { changes_max } else { asks_max };
            if asks > *asks_max || again > READS_MAX || changes > *changes_max || children > *children_max {
                report.push(format!(
                    "{command}, run {turn}: {asks} misses and revalidations, {again} reads, {changes} changes, {children} forks and waits; before\n{:#}\nafter\n{:#}",
                    before["all"], after["all"]
                ));
                break;
            }
        }
    }
    assert!(COMMANDS.iter().all(|(_, asks, ..)| *asks < FILES / 10));
    drop(go);
    job.wait().expect_exit(0);
    assert!(report.is_empty(), "{}", report.join("\n"));
    arena.expect_clean();
}

/// An echo server with an event loop, for one connection.
const SERVER: &str = r#"
import select, socket
l = socket.create_server(("127.0.0.1", 0)); print(l.getsockname()[1], flush=True)
s, _ = l.accept(); s.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1); s.setblocking(False)
poller = select.epoll(); poller.register(s, select.EPOLLIN)
while True:
    poller.poll()
    try:
        data = s.recv(65536)
        if not data: break
        s.send(data)
    except BlockingIOError: pass
"#;

/// An echo client that runs at home. It sends 20 warm-up requests, waits on the FIFO `go`, then sends the
/// requests during which the test counts the server's round trips.
const CLIENT: &str = r#"
import socket, sys
s = socket.create_connection(("127.0.0.1", int(sys.argv[1]))); s.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
def request(number):
    sent = bytes([number % 256]) * 64
    s.sendall(sent)
    assert s.recv(64, socket.MSG_WAITALL) == sent
for number in range(20): request(number)
print("begun", flush=True)
go = open("go"); go.readline()
for number in range(int(sys.argv[2])): request(number)
print("done", flush=True)
go.readline()
"#;

/// Number of echo requests over which round trips are counted.
const REQUESTS: u64 = 200;

/// A guest serves requests without round trips: incoming data is pushed to the node, and writes are
/// asynchronous.
fn served(mode: Mode) {
    require(&["python3"]);
    let mut arena = Arena::with_node(mode);
    arena.prepare("mkfifo go");
    let job = arena.guest(&["python3", "-c", SERVER], Duration::from_secs(100));
    let mut server = arena.start(&job);
    server.until_output("\n");
    let port = String::from_utf8_lossy(&server.output_so_far()).trim().to_owned();
    let job = Job::new(Duration::from_secs(100)).with_arguments([
        "python3",
        "-c",
        CLIENT,
        &port,
        &REQUESTS.to_string(),
    ]);
    let mut client = arena.start(&job);
    client.until_output("begun\n");
    let asked = || of(&arena.explain(server.pid()), "home_call");
    let before = asked();
    let go = File::options()
        .read(true)
        .write(true)
        .open(arena.work().join("go"));
    let mut go = go.expect("just made");
    writeln!(go, "go").expect("the FIFO is open");
    client.until_output("done\n");
    let more = asked() - before;
    assert!(more < REQUESTS / 20, "{more} for {REQUESTS} requests");
    writeln!(go, "end").expect("the FIFO is open");
    client.wait().expect_exit(0);
    server.wait().expect_exit(0);
    drop(go);
    arena.expect_clean();
}

/// Script that creates nested and flat directory trees for a guest to walk. It then waits two seconds,
/// because home does not prefetch anything that changed more recently.
const WALKED: &str = script!("counts/round_trips/walked.sh");

/// Maximum cache misses plus revalidations for walking the test's directory tree, including program startup.
const WALKED_MAX: u64 = 160;

fn walked(mode: Mode) {
    // Run the walks sequentially: home tracks one at a time.
    let script = script!("counts/round_trips/walks.sh");
    with_trip_report(mode, WALKED, script, |explained| {
        let asked = ["miss", "revalidation"].map(|cause| of(explained, cause));
        assert!(asked.iter().sum::<u64>() < WALKED_MAX, "{explained:#}");
    });
}

/// Number of lines that a guest shell copies in the test of small reads and writes. It reads them byte by
/// byte and writes them one at a time.
const LINES: usize = 2000;

/// Maximum round trips in the test of small reads and writes. A guest shell makes about 13,000 such calls on
/// descriptors inherited from home.
///
/// The limit is high because of the warm-up. Each call costs a round trip until home has recognized the
/// access pattern and found no other reader.
const WAITS_MAX: u64 = 5000;

/// Small reads and writes on pipes and files inherited from home mostly avoid round trips.
fn printed(mode: Mode) {
    let mut arena = Arena::with_node(mode);
    arena.prepare("mkfifo go");
    let mut job = Job::new(Duration::from_secs(100));
    let script = "exec 4> file; exec \"$@\"";
    job.arguments = ["bash", "-c", script, "bash"].map(Into::into).to_vec();
    job.arguments.extend(arena.prefix());
    let script = "while read -r line; do echo $line; echo $line >&4; done; echo done; read x < go";
    job.arguments.extend(["bash", "-c", script].map(Into::into));
    let lines: String = (0..LINES).map(|number| format!("{number}\n")).collect();
    job.stdin = Stdin::Pipe(lines.clone().into());
    let mut job = arena.start(&job);
    job.until_output("done\n");
    let explained = arena.explain(job.pid());
    let operations = &explained["all"]["causes"]["home_call"]["operations"];
    let waits = ["read", "write"].map(|operation| {
        let operation = format!("{operation} on a descriptor of home's");
        operations[operation]["trips"].as_u64().unwrap_or(0)
    });
    assert!(waits.iter().sum::<u64>() <= WAITS_MAX, "{explained:#}");
    assert_eq!(
        std::fs::read_to_string(arena.work().join("file")).ok(),
        Some(lines.clone())
    );
    arena.prepare("echo go > go");
    let outcome = job.wait();
    outcome.expect_exit(0);
    assert_eq!(outcome.output(), lines + "done\n");
    arena.expect_clean();
}

/// Script that creates a 64 MiB file, which the node's kernel reads in 512 FUSE requests.
const LARGE: &str = "head -c 64M /dev/zero > large";

/// Maximum read round trips for a `cat` of the 64 MiB test file, including those that load `cat` itself.
const READS_OF_LARGE: u64 = 150;

/// When a guest reads a large file sequentially, a remote node fetches the file in large chunks.
fn sequential_read(mode: Mode) {
    with_trip_report(mode, LARGE, "cat large > /dev/null", |explained| {
        let reads = explained["all"]["causes"]["miss"]["operations"]["read"]["trips"].as_u64();
        assert!(reads.is_some_and(|reads| reads < READS_OF_LARGE), "{explained:#}");
    });
}

/// Runs `script` on the node and passes the job's `afield explain` report to `inspect`. The script `setup`
/// runs first, at home. The report is taken before the job's shell exits.
fn with_trip_report(mode: Mode, setup: &str, script: &str, inspect: impl FnOnce(&Value)) {
    let mut arena = Arena::new(mode);
    arena.lengthen_timers("walks");
    arena.start_node();
    arena.prepare("mkfifo go");
    arena.prepare(setup);
    let script = format!("{script}; echo done; read x < go");
    let job = arena.guest(&["sh", "-c", &script], Duration::from_secs(100));
    let mut job = arena.start(&job);
    job.until_output("done\n");
    inspect(&arena.explain(job.pid()));
    arena.prepare("echo go > go");
    job.wait().expect_exit(0);
    arena.expect_clean();
}

/// Creates a directory of files and symlinks that no node has cached. The links are read once, so that later
/// reads do not update their atime.
const LISTED: &str = script!("counts/round_trips/listed.sh");

/// Maximum round trips for listing the test directory with its files' attributes, including program startup.
const LISTED_MAX: u64 = 60;

/// Listing a directory needs few round trips for its files' attributes, ACLs, birth times and link targets.
fn listed(mode: Mode) {
    with_trip_report(
        mode,
        LISTED,
        "ls -la many > /dev/null; stat many/* > /dev/null",
        |explained| {
            let operations = ["miss", "revalidation", "home_call"]
                .map(|cause| &explained["all"]["causes"][cause]["operations"]);
            let asked = ["getxattr", "readdir", "readlink", "statx"]
                .iter()
                .flat_map(|operation| operations.map(|all| all[operation]["trips"].as_u64().unwrap_or(0)));
            assert!(asked.sum::<u64>() < LISTED_MAX, "{explained:#}");
        },
    );
}

/// How many runs of `true` warm the caches, and how many are then measured.
const WARMING_JOBS: u64 = 3;
const JOBS: u64 = 20;

/// With warm caches, running `true` on a node takes only one message from home. That message is the request
/// to start the program. The node never waits for a reply from home.
fn warm_start(mode: Mode) {
    let mut arena = Arena::undisturbed(mode);
    arena.start_node();
    arena.prepare("mkfifo go");
    let job = |words: &[&str]| arena.guest(words, Duration::from_secs(100));
    // This job keeps the session alive.
    let mut first = arena.start(&job(&["sh", "-c", "echo up; read x < go"]));
    first.until_output("up\n");
    let read_count = || -> Option<u64> {
        let links = arena.json(&["ps", "--links", "--json"]);
        links[0]["frames_out"].as_u64()
    };

    for _ in 0..WARMING_JOBS {
        arena.run(&job(&["true"])).expect_exit(0);
    }
    let before = read_count();
    for _ in 0..JOBS {
        let running = arena.start(&job(&["true"]));
        let pid = running.pid();
        running.wait().expect_exit(0);

        let explained = arena.explain(pid);
        let waited = ["miss", "revalidation", "change", "home_call"].map(|cause| of(&explained, cause));
        assert_eq!(waited, [0; 4], "{explained:#}");
    }

    // The embedded node has no frame counter. Home also sends a few frames when it closes idle files.
    if mode.place == Place::Tcp {
        let frames = read_count().expect("a count") - before.expect("a count");
        assert_eq!(frames / JOBS, 1, "{frames} frames");
    }
    arena.prepare("echo go > go");
    first.wait().expect_exit(0);
    arena.expect_clean();
}
