//! Tests that a walk through a large tree is streamed, that other jobs are not sent the tree, and that it stays cached.

use std::fs;
use std::time::Duration;

use afield_e2e::{Arena, Job, Mode, require, write_files};

/// How long a file must be unchanged before home prefetches it, under the short timer.
const SETTLED: Duration = Duration::from_millis(1100);

const MAKE: &str = write_files!("counts/large_trees/", "make.py");

/// Makes 420 directories with 4,000 files, which git examines on eight threads.
const REPOSITORY: &str = "python3 make.py 10 20 20; cd tree; git init -q; git add -A; \
    git -c user.name=a -c user.email=a@b commit -qm first";

/// The limit for one walk through that tree, with the start of its programs.
const WAITS_MAX: u64 = 100;

const STATUS: &str = "cd tree; git --no-optional-locks status --short";

fn with_tree(script: &str, test: impl FnOnce(&Arena)) {
    require(&["git", "python3"]);
    let mut arena = Arena::new(Mode::TCP);
    arena.shorten_timer("recent-changes");
    arena.start_node();
    arena.prepare(MAKE);
    change(&arena, script);
    test(&arena);
    arena.expect_clean();
}

fn change(arena: &Arena, script: &str) {
    arena.prepare(script);
    std::thread::sleep(SETTLED);
}

/// Checks that `script` prints the same as a guest and natively, and returns how often it has waited for the tree.
/// `wrapper` is the command that runs afield.
#[track_caller]
fn waits_under(arena: &Arena, wrapper: &[&str], script: &str) -> u64 {
    let mut job = Job::new(Duration::from_mins(2))
        .with_arguments(wrapper)
        .with_arguments(arena.prefix())
        .with_arguments(["bash", "-ec", script]);
    job.environment.push(("AFIELD_FILES_CACHE".into(), "true".into()));
    let running = arena.start(&job);
    let pid = running.pid();
    let outcome = running.wait();
    outcome.expect_exit(0);
    assert_eq!(outcome.output(), arena.output(script), "{script}");

    let explained = arena.explain(pid);
    let trips = |cause| {
        explained["all"]["causes"][cause]["trips"]
            .as_u64()
            .expect("a count")
    };
    let count = trips("miss") + trips("revalidation");
    println!("{count} waits: {script}");
    if count >= WAITS_MAX {
        println!("{}", explained["all"]["causes"]);
    }
    count
}

#[track_caller]
fn waits(arena: &Arena, script: &str) -> u64 {
    waits_under(arena, &[], script)
}

/// Returns the number of inodes that the agent watches, which includes all that the node has been sent.
fn marks(arena: &Arena) -> usize {
    let agent = arena.agent().expect("the agent").pid;
    // The agent's main thread has its own table of descriptors.
    let threads = fs::read_dir(format!("/proc/{agent}/task")).expect("its threads");
    let event_loop = threads
        .flatten()
        .map(|thread| thread.path())
        .find(|thread| fs::read(thread.join("comm")).is_ok_and(|name| name == b"event loop\n"))
        .expect("the event loop");

    let descriptors = fs::read_dir(event_loop.join("fdinfo")).expect("its descriptors");
    let texts = descriptors
        .flatten()
        .filter_map(|entry| fs::read_to_string(entry.path()).ok());
    let count = |text: String| text.matches("fanotify ino:").count() + text.matches("inotify wd:").count();
    texts.map(count).sum()
}

#[test]
fn git_status_is_streamed() {
    with_tree(REPOSITORY, |arena| {
        waits(arena, "git init -q other; git -C other status --short");
        assert!(waits(arena, STATUS) < WAITS_MAX);

        // Like a checkout, this replaces files, here in half of the directories.
        change(
            arena,
            "cd tree; rm */d*[02468]/f3; git checkout -q .; echo new > d7/d7/new",
        );
        // Until its index is refreshed, git reads each file that is as new as that.
        arena.prepare("git -C tree status");
        assert!(waits(arena, STATUS) < WAITS_MAX);

        change(
            arena,
            "for file in tree/*/d*[13579]/f5; do echo edited > $file; done",
        );
        assert!(waits(arena, STATUS) < WAITS_MAX);
    });
}

#[test]
fn walks_in_any_order_are_streamed() {
    const FROM_STACK: &str = "python3 -Sc 'import os
stack = [\"tree\"]
while stack:
    entries = list(os.scandir(stack.pop()))
    print(sum(entry.stat().st_size for entry in entries))
    stack += [entry.path for entry in entries if entry.is_dir()]'";

    with_tree("python3 make.py 5 6 8 8", |arena| {
        for walk in ["find tree -printf '%p %s\\n'", "du tree", FROM_STACK] {
            waits(arena, "find . -maxdepth 0; du make.py; python3 -Sc 'import os'");
            assert!(waits(arena, walk) < WAITS_MAX, "{walk}");
            arena.run(&arena.afield(&["agent", "stop"])).expect_exit(0);
        }
    });
}

#[test]
fn jobs_that_do_not_walk_are_not_sent_the_tree() {
    with_tree("python3 make.py 20 20 20", |arena| {
        waits(arena, "echo tree/*");
        let before = marks(arena);

        // Each directory in turn, but nothing below it; then a few leaves of each.
        waits(arena, "for top in tree/*; do [ ! -e $top/package.json ]; done");
        waits(
            arena,
            "for top in tree/*; do [ -e $top/d13/f1 -a -e $top/d5/f1 ]; done",
        );
        // Those directories have 1,200 of the 8,420 inodes.
        let sent = marks(arena) - before;
        assert!((800..1600).contains(&sent), "{sent}");
    });
}

#[test]
fn a_search_at_home_leaves_the_tree_cached() {
    with_tree("python3 make.py 100 180", |arena| {
        let sizes = "find tree -size +1c";
        waits(arena, sizes);

        // The whole tree has more files than the kernel's queue holds events, and a busy machine may not run the agent in time.
        // A job makes it read the queue.
        for digits in ["02468", "13579"] {
            arena.prepare(&format!("grep -r needle tree/*[{digits}] || true"));
            waits(arena, "true");
        }
        arena.prepare("echo needle > tree/d77/f7");
        let count = waits(arena, sizes);
        assert!(count <= 10, "{count}");
    });
}

#[test]
fn too_few_marks_change_no_result() {
    // The limit of a user namespace affects no other process.
    const LIMIT: &str = "echo 1000 > /proc/sys/user/max_fanotify_marks; exec \"$@\"";
    let limited = [
        "unshare",
        "--map-current-user",
        "--keep-caps",
        "sh",
        "-ec",
        LIMIT,
        "sh",
    ];

    with_tree(REPOSITORY, |arena| {
        waits_under(arena, &limited, STATUS);
        assert!((1..=1000).contains(&marks(arena)));
        arena
            .prepare("cd tree; for file in */d1/f1; do echo edited > $file; done; rm */d2/f2; : > d3/d3/new");
        waits_under(arena, &limited, STATUS);
    });
}
