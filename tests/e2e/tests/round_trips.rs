//! Programs that run again, with what nodes keep of home's files: they ask home about no file a second time, also when they have been
//! idle for a while. Round trips are counted, not timed.

use std::fs::File;
use std::io::Write as _;
use std::os::unix::fs::MetadataExt as _;
use std::time::Duration;

use afield_e2e::{Arena, Job, Mode, Stdin, far_modes, modes, need};
use serde_json::Value;

modes! {
    warm in programs_that_run_again_ask_little;
    served in requests_to_a_server_ask_nobody;
    listed in who_lists_a_directory_asks_about_a_few_files;
    begun in a_job_waits_for_nothing_but_its_start;
    through in who_reads_a_large_file_asks_for_little_of_it;
}

// The embedded node gets no prefetch, and each of its reads and writes goes home.
far_modes! {
    walked in who_goes_through_a_tree_asks_about_a_few_directories;
    printed in who_prints_and_reads_line_by_line_waits_for_nobody;
}

/// Files in the tree that `git` and `grep` look at.
const FILES: u64 = 2000;

/// (Older than its index, or `git` looks into files again and writes another index whenever it finds the time right.)
const TREE: &str = "mkfifo go; mkdir tree; cd tree; for i in $(seq 20); do mkdir d$i; for k in $(seq 100); do echo $i.$k > d$i/f$k; done; done; \
    find . -type f -exec touch -d '1 hour ago' {} +; git init -q; git add -A; git -c user.name=a -c user.email=a@b commit -qm x; git status > /dev/null; \
    printf '#include <stdio.h>\\n#include <stdlib.h>\\nint main(void) { return puts(\"x\"); }\\n' > ../a.c; tar cf ../some.tar d1; \
    printf 'a: b c\\n\\ttrue; true\\nb c:\\n\\ttrue; true\\n' > ../a.mk";

/// A command is judged when so many of its runs have been within its limits, or beyond them although no other test has disturbed them.
const RUNS: u32 = 3;

/// A command, and how often it may ask home when it runs for the third time: for what was not there or may have changed, contents
/// apart; for changes; and to make children, the shell's own among them. Nobody waits for home to hear what has become of a child.
///
/// Of `gcc` all that is synchronous by its nature, but for one. It asks whether it may write to the directory of its temporary file (that
/// depends on what nobody tells the changes of); makes that, opens it to write, and removes it; removes and makes the other file; and has two
/// children.
const COMMANDS: &[(&str, u64, u64, u64)] = &[
    ("python3 -c pass", 0, 0, 1),
    ("git -C tree status", 1, 4, 1),
    ("grep -r --exclude-dir=.git nosuch tree", 4, 0, 1),
    ("gcc -c a.c", 1, 5, 3),
    // A child that ends while the next is made does not have that made again.
    ("for i in $(seq 20); do echo $i | cat; done", 0, 0, 41),
    // Each child sets its ids to what they are; after that names below `/root` would be asked for each time.
    ("PATH=$HOME/none:$PATH make -sf a.mk", 2, 1, 4),
    // Of a file, that it is made; of a directory, that it is made, and what it is to be. (Without these options root
    // also sets the owner and the mode of each file.)
    (
        "tar xf some.tar --no-same-owner --no-same-permissions --one-top-level=new$n",
        16,
        108,
        1,
    ),
];

/// How often it may read: what it has written, and what the node's kernel has given up since, as it does whenever it likes (on virtual
/// machines that are to use little memory, all the time: `kdamond`). A run with nothing kept reads more often by far.
const READS_MAX: u64 = FILES / 4;

/// Longer than home keeps a file open that nobody uses.
const IDLE: Duration = Duration::from_secs(7);

fn trips(arena: &Arena, pid: i32) -> Value {
    let outcome = arena.run(&arena.afield(&["explain", "--json", &pid.to_string()]));
    outcome.expect_exit(0);
    serde_json::from_slice(&outcome.stdout).expect("JSON")
}

fn of(explained: &Value, cause: &str) -> u64 {
    explained["all"]["causes"][cause]["trips"]
        .as_u64()
        .expect("a count")
}

/// How often contents have been asked for: of files, directories and links, all of which are pages of the kernel's.
fn reads(explained: &Value) -> u64 {
    let operations = &explained["all"]["causes"]["miss"]["operations"];
    ["read", "readdir", "readlink"]
        .iter()
        .filter_map(|operation| operations[operation]["trips"].as_u64())
        .sum()
}

/// How often it has been asked again what a file is like.
fn stats(explained: &Value) -> u64 {
    let operations = &explained["all"]["causes"]["revalidation"]["operations"];
    operations["stat"]["trips"].as_u64().unwrap_or(0)
}

/// How often home has made a child, or has been asked what became of any.
fn children(explained: &Value) -> u64 {
    let operations = &explained["all"]["causes"]["home_call"]["operations"];
    ["fork", "wait4"]
        .iter()
        .filter_map(|operation| operations[operation]["trips"].as_u64())
        .sum()
}

fn warm(mode: Mode) {
    for tool in ["gcc", "git", "make", "python3", "tar"] {
        if !need("warm", tool) {
            return;
        }
    }
    let mut arena = Arena::new(mode);
    arena.start_node();
    arena.prepare(TREE);
    let mut job = Job::new(Duration::from_secs(200));
    job.arguments = arena.prefix();
    let script =
        "exec 3< go; echo ready; while read -r n line <&3; do eval \"$line\" > /dev/null; echo done $n; done";
    job.arguments.extend(["sh", "-c", script].map(Into::into));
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
    // What had been read when each began to run for the second time.
    let mut read = Vec::new();
    for turn in 0..2 {
        for (number, (command, ..)) in COMMANDS.iter().enumerate() {
            if turn == 1 {
                read.push(reads(&trips(&arena, pid)));
            }
            run(turn, number, command);
        }
    }
    std::thread::sleep(IDLE);
    // Other tests make and remove their directories beside this one's. What that directory is like is asked for again then, and that is not what is counted.
    let beside = || {
        let metadata = std::env::temp_dir().metadata().expect("it is there");
        (metadata.ctime(), metadata.ctime_nsec())
    };
    let mut seen = None;
    let mut turn = 2;
    for (number, (command, asks_max, changes_max, children_max)) in COMMANDS.iter().enumerate() {
        // Nor is what a disk that others keep busy has home ask for. So what counts is what most runs do.
        let (mut within, mut beyond) = (0, 0);
        loop {
            let begun = beside();
            let before = trips(&arena, pid);
            run(turn, number, command);
            let after = trips(&arena, pid);
            turn += 1;
            let more = |cause| of(&after, cause) - of(&before, cause);
            let again = reads(&after) - reads(&before);
            // Whoever looks at a file that has been read again is to hear when that was.
            let looks = stats(&after) - stats(&before);
            let looks = looks.min(reads(&after) - read[number]);
            let asks = more("miss") + more("revalidation") - again - looks;
            let changes = more("change");
            let children = children(&after) - children(&before);
            if asks <= *asks_max && again <= READS_MAX && changes <= *changes_max && children <= *children_max
            {
                within += 1;
                if within == RUNS {
                    break;
                }
                continue;
            }
            beyond += u32::from(seen.replace(begun) == Some(begun) && beside() == begun);
            if beyond == RUNS {
                report.push(format!(
                    "{command}: {asks} misses and revalidations, {again} reads, {changes} changes, {children} forks and waits; before\n{:#}\nafter\n{:#}",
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

/// A server with an event loop, of one connection.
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

/// Its client at home, which makes some requests, waits for a word, and makes those that are counted.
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

/// Requests that are counted.
const REQUESTS: u64 = 200;

/// What comes from home is there before it is asked for, and what goes home needs no answer.
fn served(mode: Mode) {
    if !need("served", "python3") {
        return;
    }
    let mut arena = Arena::new(mode);
    arena.start_node();
    arena.prepare("mkfifo go");
    let mut job = Job::new(Duration::from_secs(100));
    job.arguments = arena.prefix();
    job.arguments.extend(["python3", "-c", SERVER].map(Into::into));
    let mut server = arena.start(&job);
    server.until_output("\n");
    let port = String::from_utf8_lossy(&server.output_so_far()).trim().to_owned();
    let mut job = Job::new(Duration::from_secs(100));
    job.arguments
        .extend(["python3", "-c", CLIENT, &port, &REQUESTS.to_string()].map(Into::into));
    let mut client = arena.start(&job);
    client.until_output("begun\n");
    let asked = || of(&trips(&arena, server.pid()), "home_call");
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

/// Directories in directories, and many in one, which nobody has looked into since they were made. Home prefetches
/// nothing that has changed in the last two seconds, so this waits until the last change is older.
const WALKED: &str = "mkdir tree; cd tree; for i in $(seq 12); do for k in $(seq 20); do mkdir -p deep$i/d$k; echo $k > deep$i/d$k/f; done; done; \
    mkdir flat; for i in $(seq 300); do mkdir flat/d$i; echo $i > flat/d$i/f; done; find . -exec touch -d '1 hour ago' {} +; echo > ../last; \
    while [ $(($(date +%s) - $(stat -c %Z ../last))) -le 2 ]; do sleep 0.1; done";

/// How often something may be asked about them, and about what the programs need.
const WALKED_MAX: u64 = 160;

fn walked(mode: Mode) {
    // One after the other: home knows of one walk at a time.
    let script = "find tree -name f > found; wc -l < found > count; tar cf some.tar tree; tar tf some.tar > found; wc -l < found >> count";
    waited(mode, WALKED, script, |explained| {
        let asked = ["miss", "revalidation"].map(|cause| of(explained, cause));
        assert!(asked.iter().sum::<u64>() < WALKED_MAX, "{explained:#}");
    });
}

/// Lines that are read one byte at a time, and written one by one.
const LINES: usize = 2000;

/// How often a shell may wait for home to read and write them, of some 13,000 times: until home has seen that it does, and that nobody else reads them.
const WAITS_MAX: u64 = 5000;

/// Pipes and files that a job has from home.
fn printed(mode: Mode) {
    let mut arena = Arena::new(mode);
    arena.start_node();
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
    let explained = trips(&arena, job.pid());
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

/// As many bytes as the kernel asks for 512 times.
const LARGE: &str = "head -c 64M /dev/zero > large";

/// How often contents may be asked for: of that file, and of what starts the programs, of which nothing is kept yet.
const READS_OF_LARGE: u64 = 150;

/// A large file that is read from one end to the other is asked for in large pieces, or not at all: the embedded node is handed it.
fn through(mode: Mode) {
    waited(mode, LARGE, "cat large > /dev/null", |explained| {
        let reads = explained["all"]["causes"]["miss"]["operations"]["read"]["trips"].as_u64();
        assert!(reads.is_some_and(|reads| reads < READS_OF_LARGE), "{explained:#}");
    });
}

/// Runs a script after `setup`, and looks for what it has waited while its shell is still there.
fn waited(mode: Mode, setup: &str, script: &str, look: impl FnOnce(&Value)) {
    let mut arena = Arena::new(mode);
    arena.start_node();
    arena.prepare("mkfifo go");
    arena.prepare(setup);
    let mut job = Job::new(Duration::from_secs(100));
    job.arguments = arena.prefix();
    let script = format!("{script}; echo done; read x < go");
    job.arguments.extend(["sh", "-c", &script].map(Into::into));
    let mut job = arena.start(&job);
    job.until_output("done\n");
    look(&trips(&arena, job.pid()));
    arena.prepare("echo go > go");
    job.wait().expect_exit(0);
    arena.expect_clean();
}

/// A directory with files and links that no node has seen; reading the links again does not change when they were read.
const LISTED: &str = "mkdir many; cd many; for i in $(seq 400); do echo $i > f$i; done; for i in $(seq 100); do ln -s f$i l$i; done; ls -l > /dev/null";

/// How often something may be asked about them, and about what the programs need.
const LISTED_MAX: u64 = 60;

/// Of each file are asked attributes, access lists, times of birth; of links where they lead.
fn listed(mode: Mode) {
    waited(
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

/// How often the shortest job is made.
const JOBS: usize = 6;

/// Home says one thing to the node: that the job is to be started. All else that its start and its end take comes from there, and waits for nothing.
fn begun(mode: Mode) {
    let mut arena = Arena::new(mode);
    arena.start_node();
    arena.prepare("mkfifo go");
    let job = |words: &[&str]| {
        let mut job = Job::new(Duration::from_secs(100));
        job.arguments = arena.prefix();
        job.arguments.extend(words.iter().map(Into::into));
        job
    };
    // The session stays.
    let mut first = arena.start(&job(&["sh", "-c", "echo up; read x < go"]));
    first.until_output("up\n");
    // Nothing, if they are on one machine.
    let said = || -> Option<u64> {
        let links = arena.run(&arena.afield(&["ps", "--links", "--json"]));
        let links: Value = serde_json::from_slice(&links.stdout).expect("JSON");
        links[0]["frames_out"].as_u64()
    };
    let mut least = None;
    for number in 0..JOBS {
        let before = said();
        let running = arena.start(&job(&["true"]));
        let pid = running.pid();
        running.wait().expect_exit(0);
        let more = said().zip(before).map(|(after, before)| after - before);
        // Besides, home may close what has not been used for a while, and says then that it has.
        least = more.min(least.or(more));
        let explained = trips(&arena, pid);
        let waited = ["miss", "revalidation", "change", "home_call"].map(|cause| of(&explained, cause));
        assert!(number < JOBS / 2 || waited == [0; 4], "{explained:#}");
    }
    assert!(least.is_none_or(|least| least == 1), "{least:?}");
    arena.prepare("echo go > go");
    first.wait().expect_exit(0);
    arena.expect_clean();
}
