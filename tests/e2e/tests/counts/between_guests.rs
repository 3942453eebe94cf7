//! Tests that data between the guests of one node neither crosses the link nor waits for home.

use std::time::Duration;

use afield_e2e::{Arena, Mode, modes, require, script};

modes! {
    batches in shared_memory_stays_on_the_node [remote];
    lines in channel_writes_rarely_wait [remote];
    requests in loopback_requests_do_not_wait [remote];
}

/// Number of batches of 2 MiB that a loader passes.
const BATCHES: u64 = 16;

/// The most bytes that the node sends per batch. The other direction also carries Python's own files.
const BATCH_BYTES_MAX: u64 = 64 << 10;

/// Number of lines written to each of two channels. All fit into the buffers, so a slow reader adds no wait.
const LINES: u64 = 150;

/// Runs a Python `program` on the node once with each of `arguments`. Returns the values of `measure` after each
/// run, which gets the pid of the job.
fn measured<const N: usize>(
    mode: Mode,
    program: &str,
    arguments: [u64; N],
    measure: impl Fn(&Arena, &str) -> u64,
) -> [u64; N] {
    let mut arena = Arena::with_node(mode);
    arena.prepare("mkfifo go");

    let script =
        "exec 3<> go; p=$1; shift; for n; do python3 -S -c \"$p\" $n || exit; echo done $n; read x <&3; done";
    let mut job = arena.guest(&["sh", "-c", script, "sh", program], Duration::from_secs(100));
    job.arguments
        .extend(arguments.map(|argument| argument.to_string().into()));
    let mut job = arena.start(&job);

    let values = arguments.map(|argument| {
        job.until_output(&format!("done {argument}\n"));
        let value = measure(&arena, &job.pid().to_string());
        arena.prepare("echo go > go");
        value
    });
    job.wait().expect_exit(0);
    arena.expect_clean();
    values
}

fn batches(mode: Mode) {
    require(&["python3"]);

    let bytes = |arena: &Arena, _: &str| {
        let links = arena.json(&["ps", "--links", "--json"]);
        links[0]["bytes_in"].as_u64().expect("a count")
    };
    // The first run fills the node's caches.
    let [before, after] = measured(
        mode,
        script!("counts/between_guests/loader.py"),
        [2, BATCHES],
        bytes,
    );
    assert!(
        after - before < BATCHES * BATCH_BYTES_MAX,
        "{} bytes",
        after - before
    );
}

fn requests(mode: Mode) {
    const REQUESTS: u64 = 150;
    require(&["python3"]);

    let waits = |arena: &Arena, pid: &str| {
        let explained = arena.json(&["explain", "--json", pid]);
        explained["all"]["causes"]["home_call"]["trips"]
            .as_u64()
            .expect("a count")
    };
    let [waits] = measured(
        mode,
        script!("counts/between_guests/requests.py"),
        [REQUESTS],
        waits,
    );
    assert!(waits < REQUESTS, "{waits} waits");
}

fn lines(mode: Mode) {
    require(&["python3"]);

    let waits = |arena: &Arena, pid: &str| {
        let explained = arena.json(&["explain", "--json", pid]);
        let operations = &explained["all"]["causes"]["home_call"]["operations"];
        let trips = |name| operations[format!("{name} on a descriptor of home's")]["trips"].as_u64();
        trips("write").expect("the first writes wait") + trips("send").expect("the first sends wait")
    };
    let [waits] = measured(mode, script!("counts/between_guests/writes.py"), [LINES], waits);
    assert!(waits < 2 * LINES / 5, "{waits} waits");
}
