//! Tests file prefetching. The tests count round trips to home from a node with empty caches, and check that
//! prefetched data is never stale. They also check that small writes are batched.

use std::fs::{self, File};
use std::io::Write as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use afield_e2e::{Arena, Job, Mode, modes, require, until, write_files};
use serde_json::Value;

modes! {
    cold [remote]: |mode| run_in_arena(Arena::undisturbed(mode), cold);
    changed [remote]: |mode| run(mode, changed);
    filled [remote]: |mode| run(mode, filled);
    long_trace [remote]: |mode| run(mode, long_trace);
    large_trace [remote]: |mode| run_in_arena(Arena::undisturbed(mode), large_trace);
    new_files [remote]: |mode| run(mode, new_files);
    secrets [remote]: |mode| run(mode, secrets);
    huge [long_remote]: |mode| run(mode, huge);
    packages [remote]: |mode| run(mode, |arena| packages(arena, |_| {}));
    installed_packages [long_remote]: |mode| run(mode, |arena| packages(arena, give_to_root));
    packages_after_many_files [long_remote]: |mode| run(mode, |arena| packages(arena, fill_descriptor_cache));
    package_metadata [remote]: |mode| run(mode, package_metadata);
    first_import [remote]: |mode| run(mode, first_import);
    changes_during_an_import [remote]: |mode| run(mode, changes_during_an_import);
    tracked_sources [remote]: |mode| run(mode, tracked_sources);
    new_worktree [remote]: |mode| run(mode, new_worktree);
    caches_in_a_new_worktree [remote]: |mode| run(mode, caches_in_a_new_worktree);
    small_writes [remote]: |mode| run(mode, small_writes);
}

fn run(mode: Mode, test_of: fn(&mut Arena)) {
    run_in_arena(Arena::new(mode), test_of);
}

fn run_in_arena(mut arena: Arena, test_of: fn(&mut Arena)) {
    require(&["gcc", "python3"]);
    test_of(&mut arena);
    arena.expect_clean();
}

/// Test commands, each with two limits on round trips when the node's cache is empty. The first limit is for
/// the command's first run ever, and the second for later runs. Only cache misses and revalidations count.
const PROGRAMS: &[(&[&str], u64, u64)] = &[
    (&["python3", "-c", "pass"], 80, 3),
    (&["gcc", "-c", "a.c"], 320, 10),
    (&["sh", "-c", "exec true"], 15, 3),
];

/// Runs a program as a guest, over a new connection to the node. Returns the sum of its file cache misses and
/// revalidations, and the `afield explain` report.
#[track_caller]
fn count_misses(arena: &Arena, program: &[&str]) -> (u64, Value) {
    count_misses_with(arena, ("AFIELD_FILES_CACHE", "true"), program)
}

#[track_caller]
fn count_misses_with(arena: &Arena, (name, value): (&str, &str), program: &[&str]) -> (u64, Value) {
    let job = |words: &[&str]| {
        let mut job = arena.guest(words, Duration::from_mins(1));
        job.environment.push(("AFIELD_FILES_CACHE".into(), "true".into()));
        job.environment.push((name.into(), value.into()));
        job
    };
    let running = arena.start(&job(program));
    let pid = running.pid().to_string();
    running.wait().expect_exit(0);
    let explained = arena.json(&["explain", "--json", &pid]);
    arena.run(&arena.afield(&["agent", "stop"])).expect_exit(0);
    let of = |cause: &str| {
        explained["all"]["causes"][cause]["trips"]
            .as_u64()
            .expect("a count")
    };
    (of("miss") + of("revalidation"), explained)
}

/// Once a program has run on any node, prefetching lets it start with few round trips on a node with an empty
/// cache.
fn cold(arena: &mut Arena) {
    arena.start_node();
    arena.prepare(
        "printf '#include <stdio.h>\\n#include <stdlib.h>\\nint main(void) { return puts(\"x\"); }\\n' > a.c",
    );
    let mut report = Vec::new();
    for (program, first_max, later_max) in PROGRAMS {
        for most in [first_max, later_max] {
            let (count, explained) = count_misses(arena, program);
            if count > *most {
                report.push(format!("{program:?}: {count} of {most}\n{:#}", explained["all"]));
            }
        }
    }
    assert!(report.is_empty(), "{}", report.join("\n"));
}

/// A program that needs many times the budget waits once for each budget's worth of replies.
fn long_trace(arena: &mut Arena) {
    arena.start_node();
    // No other rule predicts hidden files in hidden directories. The second run gets their hashes.
    arena.prepare("mkdir .{1..100}; for d in .{1..100}; do echo text > $d/.file; done");
    // The second `cat` is executed without a request to home, as a compiler is after a check of its version.
    let program = ["bash", "-ec", "cat /dev/null; cat .{1..100}/.file > /dev/null"];
    let misses = || count_misses_with(arena, ("AFIELD_FILES_AHEAD_ANSWERS_MAX", "50"), &program);
    assert!(misses().0 >= 100);
    let (count, explained) = misses();
    assert!(count <= 30, "{:#}", explained["all"]);
}

/// A new node fetches a program's recorded reads in bulk, even if they exceed its limit on data in flight.
fn large_trace(arena: &mut Arena) {
    arena.start_node();
    arena.prepare("mkdir site-packages; head -c 64M /dev/urandom > site-packages/large");
    let script = "import os; f = os.open('site-packages/large', 0); [os.pread(f, 1 << 16, n * 7 % 1024 << 16) for n in range(1024)]";
    let program = ["python3", "-Sc", script];
    let misses = || count_misses_with(arena, ("AFIELD_FILES_SHORTCUTS_OFF", "chunks-ahead"), &program);
    assert!(misses().0 >= 256);

    arena.restart_node();
    fs::remove_dir_all(arena.node_cache()).unwrap();
    let (count, explained) = count_misses(arena, &program);
    assert!(count <= 64, "{:#}", explained["all"]);
}

/// How long a file must be unchanged before home prefetches it.
const SETTLED: Duration = Duration::from_secs(3);
/// The same under the short timer, which still counts whole seconds.
const SOON_SETTLED: Duration = Duration::from_millis(1100);

/// A scan sends no hidden or private neighbour, unless the job shows that such files are ordinary.
fn secrets(arena: &mut Arena) {
    arena.shorten_timer("recent-changes");
    arena.start_node();
    arena.prepare(
        "umask 022; mkdir open keys; for f in open/{100..179}; do echo text > $f; done
        echo secret-hidden > open/.env; echo plain-neighbour | tee open/1{2,4,6}0a
        umask 077; mkdir closed .ssh; for f in closed/{100..399}; do echo text > $f; done
        echo secret-private | tee open/1{2,4,6}0b keys/key; echo secret-key > .ssh/key",
    );
    std::thread::sleep(SOON_SETTLED);
    let is_cached = |text| {
        let mut search = Command::new("grep");
        search.args(["-rqsF", text]).arg(arena.node_cache());
        search.status().unwrap().success()
    };

    count_misses(arena, &["sh", "-ec", "cat open/???; ls keys"]);
    until("a plain neighbour", || is_cached("plain-neighbour").then_some(()));
    assert!(!is_cached("secret-"));

    // Without prefetching, each of these 300 private files costs at least one round trip.
    let (count, explained) = count_misses(arena, &["sh", "-ec", "cat closed/*; ls .ssh"]);
    assert!(count <= 150, "{:#}", explained["all"]);
    assert!(!is_cached("secret-key"));
}

/// Files that are too new to be prefetched when a program starts to read them are prefetched once they have settled.
fn new_files(arena: &mut Arena) {
    arena.start_node();
    arena.prepare("mkdir new; for f in new/{1000..1999}; do echo text > $f; done");
    // The pause comes after the lookups have paid for the largest listing.
    let script = format!(
        "for f in new/*; do read text < $f; [ $f != new/1120 ] || sleep {}; done",
        SETTLED.as_secs()
    );

    let (count, explained) = count_misses(arena, &["sh", "-ec", &script]);
    // Without prefetching, each file costs two.
    assert!(count <= 600, "{:#}", explained["all"]);
}

/// Creates 32 packages, and a script that reads one file of the first four, and five files of each other. At the
/// end, it reads files that must not have been sent in advance.
const PACKAGES: &str = r#"
for p in $(seq 32); do
    mkdir -p node_modules/p$p/lib/deep node_modules/p$p/etc
    for f in main.x lib/a.x lib/b.x lib/c.x lib/deep/d.x lib/unused.x etc/.hidden.x etc/private.x etc/notes.y; do
        echo $p/$f > node_modules/p$p/$f
    done
    chmod -R go+rX node_modules/p$p; chmod 600 node_modules/p$p/etc/private.x
done
find node_modules -type f -exec touch -m -d 2020-01-01 {} +
cat > use <<'END'
set -e
check() { read -r text < node_modules/p$1; [ $text = $1 ]; }
for p in 1 2 3 4; do check $p/main.x; done
while [ $((p += 1)) -le 32 ]; do
    for f in main.x lib/c.x lib/a.x lib/deep/d.x lib/b.x; do check $p/$f; done
done
for f in 10/etc/.hidden.x 20/etc/private.x 30/etc/notes.y; do check $f; done
END
"#;

/// Makes the packages belong to root, so that home cannot use `O_NOATIME`.
fn give_to_root(arena: &Arena) {
    let mut chown = std::process::Command::new("find");
    chown.arg(arena.work().join("node_modules")).args([
        "!",
        "-name",
        "private.x",
        "-exec",
        "chown",
        "0:0",
        "{}",
        "+",
    ]);
    assert!(chown.status().expect("find").success());
}

/// Has a guest read files until they take a quarter of the agent's descriptors, which is all that idle files may keep.
/// While open they take twice as many, still below the two thirds at which caching stops.
fn fill_descriptor_cache(arena: &Arena) {
    arena.prepare("mkdir many; for f in many/{1..2100}; do echo text > $f; done");
    let mut job = Job::new(Duration::from_mins(1));
    job.arguments = vec!["prlimit".into(), "--nofile=8192".into()];
    job.arguments.extend(arena.prefix());
    job.arguments
        .extend(["sh", "-c", "cat many/* > /dev/null"].map(Into::into));
    job.environment.push(("AFIELD_FILES_CACHE".into(), "true".into()));
    arena.run(&job).expect_exit(0);
}

/// The first use of a package costs at most one round trip, and changes no access time.
fn packages(arena: &mut Arena, prepare: fn(&Arena)) {
    arena.shorten_timer("recent-changes");
    arena.start_node();
    arena.prepare(PACKAGES);
    prepare(arena);
    let all = arena.work().join("node_modules");
    std::thread::sleep(SOON_SETTLED);
    let access_times = || {
        ["p9/lib/unused.x", "p9/lib/deep", "p9"].map(|path| {
            let status = fs::metadata(all.join(path)).expect("just made");
            (status.atime(), status.atime_nsec())
        })
    };

    let before = access_times();
    let (_, explained) = count_misses(arena, &["sh", "use"]);
    assert_eq!(access_times(), before);

    let (paths, trips) = (&explained["paths"], |prefix: &str| {
        trips_below(&explained, &all.join(prefix))
    });
    // At most one for each package, another for the first four, and one for each withheld file.
    assert!(trips("p") <= 32 + 4 + 3, "{paths:#}");
    for withheld in ["p10/etc/.hidden.x", "p20/etc/private.x", "p30/etc/notes.y"] {
        assert_eq!(trips(withheld), 1, "{withheld}: {paths:#}");
    }
}

/// Reading the metadata of all packages brings the rest of that, rather than the packages' code.
fn package_metadata(arena: &mut Arena) {
    arena.shorten_timer("recent-changes");
    arena.start_node();
    arena.prepare(
        "for p in node_modules/p{10..59}; do mkdir -p $p $p.info; seq 6000 | tee $p/{1..4}.x > /dev/null; echo text > $p.info/about.x; done
        chmod -R go+rX node_modules",
    );
    std::thread::sleep(SOON_SETTLED);
    // A file counts as used only if its atime is later than its ctime, which takes a tick of the kernel's clock.
    arena.prepare("cat node_modules/*/*.x > /dev/null");

    let script =
        "for p in $(seq 50); do read -r text < node_modules/p$((10 + p * 17 % 50)).info/about.x; done";
    let (_, explained) = count_misses(arena, &["sh", "-ec", script]);
    let trips = trips_below(&explained, &arena.work().join("node_modules/p"));
    assert!(trips <= 16, "{:#}", explained["paths"]);
}

/// Installs the packages of `install.py` in an environment for each of `forms`, which are `source` or `bytecode`.
fn install_modules(arena: &mut Arena, forms: &str) {
    arena.shorten_timer("recent-changes");
    arena.start_node();
    arena.prepare(&format!(
        "{}python3 install.py {forms}",
        write_files!("counts/prefetch/", "install.py")
    ));
    std::thread::sleep(SOON_SETTLED);
}

/// An import of 300 modules from 30 packages waits a few times. It gets no other modules, and changes no access time of a wrong guess.
fn first_import(arena: &mut Arena) {
    install_modules(arena, "source bytecode");
    let is_cached = |text: &str| {
        let mut search = Command::new("grep");
        search.args(["-rqsF", text]).arg(arena.node_cache());
        search.status().unwrap().success()
    };

    for form in ["source", "bytecode"] {
        let top = arena.work().join(form);
        let access_times = || {
            let mut find = Command::new("find");
            find.arg(&top).args(["-name", "foreign*", "-printf", "%A@ "]);
            find.output().unwrap().stdout
        };
        let before = access_times();
        let (_, explained) = count_misses(arena, &["python3", "-B", "use.py", form, "300"]);
        assert!(trips_below(&explained, &top) <= 15, "{:#}", explained["paths"]);

        until("the wrong guess", || {
            is_cached(&format!("{form} foreign")).then_some(())
        });
        assert_eq!(access_times(), before);
        assert!(!is_cached(&format!("{form} unused")));
    }
}

/// Modules that are edited, replaced or shadowed after home has described them are imported in their new form.
fn changes_during_an_import(arena: &mut Arena) {
    install_modules(arena, "source bytecode");
    for form in ["source", "bytecode"] {
        let mut job = arena.guest(
            &["python3", "-B", "use.py", form, "3630", "pause"],
            Duration::from_mins(1),
        );
        job.environment.push(("AFIELD_FILES_CACHE".into(), "true".into()));
        let running = arena.start(&job);

        let paused = arena.work().join("paused");
        until("the pause", || paused.exists().then_some(()));
        arena.prepare(&format!(
            "(cd {form}/lib/*/site-packages/big
            echo 'value = 11' > p3/m3.py; echo 'value = 21' > p4/new; mv p4/new p4/m4.py
            mkdir p5/m5; echo 'value = 301' > p5/m5/__init__.py
            rm -r p6; mkdir p6; echo 'value = 3010' > p6/__init__.py)
            rm paused"
        ));
        running.wait().expect_exit(0);
    }
}

/// Returns the number of waits for the paths whose text starts with `prefix`.
fn trips_below(explained: &Value, prefix: &Path) -> u64 {
    let prefix = prefix.to_str().expect("UTF-8");
    let paths = explained["paths"].as_array().expect("an array").iter();
    paths
        .filter(|line| line["path"].as_str().is_some_and(|path| path.starts_with(prefix)))
        .filter_map(|line| line["trips"].as_u64())
        .sum()
}

/// Creates the repository `one` and its worktree `two`. Their script `use` reads tracked files in an order that no scan predicts,
/// and then those of its arguments.
const CHECKOUTS: &str = r#"
mkdir one; cd one; git init -q; mkdir -p src/{a,b,c}/deep
for f in src/main.x src/{a,b,c}/{,deep/}{1,2}.x src/a/private.x src/b/deep/.hidden.x src/b/unused.{x,y}; do echo $f > $f; done
: > src/c/empty.x
cat > use <<'END'
set -e
check() { read -r text < $1; [ $text = $1 ]; }
check src/main.x
for f in 2.x deep/2.x 1.x deep/1.x; do for d in b a c; do check src/$d/$f; done; done
true < src/c/empty.x
for f; do check $f; done
END
git add -A; git -c user.name=a -c user.email=a@example.invalid commit -qm a; git worktree add -q --detach ../two
for top in ../one ../two; do echo src/c/deep/untracked.x > $top/src/c/deep/untracked.x; chmod -R go+rX $top; done
chmod 600 src/a/private.x
"#;

fn prepare_checkouts(arena: &mut Arena) {
    require(&["git"]);
    arena.shorten_timer("recent-changes");
    arena.start_node();
    arena.prepare(CHECKOUTS);
    std::thread::sleep(SOON_SETTLED);
}

/// Runs `use` in `checkout`. Checks that the job waits for each of `withheld`, and at most `others_max` times for other sources.
#[track_caller]
fn use_checkout(arena: &Arena, checkout: &str, shortcuts_off: &str, withheld: &[&str], others_max: u64) {
    let top = arena.work().join(checkout);
    let mut job = arena.guest(&[&["sh", "use"], withheld].concat(), Duration::from_mins(1));
    job.arguments.splice(..0, ["env", "-C", checkout].map(Into::into));
    job.environment.push(("AFIELD_FILES_CACHE".into(), "true".into()));
    job.environment
        .push(("AFIELD_FILES_SHORTCUTS_OFF".into(), shortcuts_off.into()));
    let running = arena.start(&job);
    let pid = running.pid().to_string();
    running.wait().expect_exit(0);

    let explained = arena.json(&["explain", "--json", &pid]);
    let (paths, trips) = (&explained["paths"], |prefix: &str| {
        trips_below(&explained, &top.join(prefix))
    });
    for file in withheld {
        assert_eq!(trips(file), 1, "{file}: {paths:#}");
    }
    assert!(trips("src") - withheld.len() as u64 <= others_max, "{paths:#}");
}

/// The first source file of a small checkout brings the others, if they are tracked and not private.
fn tracked_sources(arena: &mut Arena) {
    prepare_checkouts(arena);
    let access_time = || {
        fs::metadata(arena.work().join("one/src/b/unused.x"))
            .expect("just made")
            .atime_nsec()
    };
    let before = access_time();

    // Each is in another directory, since two misses in one would bring its other files.
    let withheld = [
        "src/c/deep/untracked.x",
        "src/a/private.x",
        "src/b/deep/.hidden.x",
        "src/b/unused.y",
    ];
    use_checkout(arena, "one", "prefetch-files", &withheld, 3);
    assert_eq!(access_time(), before);
    arena.run(&arena.afield(&["agent", "stop"])).expect_exit(0);
}

/// A new worktree gets the tracked files that a job has used in its sibling, and no others.
fn new_worktree(arena: &mut Arena) {
    const OFF: &str = "prefetch-packages,prefetch-files";
    prepare_checkouts(arena);
    use_checkout(arena, "one", OFF, &["src/c/deep/untracked.x"], u64::MAX);
    use_checkout(
        arena,
        "two",
        OFF,
        &["src/c/deep/untracked.x", "src/b/unused.y"],
        0,
    );
    arena.run(&arena.afield(&["agent", "stop"])).expect_exit(0);
}

/// A job that makes a cache in each directory of a new worktree waits for little else.
fn caches_in_a_new_worktree(arena: &mut Arena) {
    // The node's table holds the first spare inodes of 64 directories. The wait that follows an expiry would halve that number.
    const DIRECTORIES: u64 = 30;
    require(&["git"]);
    arena.lengthen_timers("spare-inodes");
    arena.shorten_timer("recent-changes");
    arena.start_node();
    arena.prepare(&format!(
        "{}mkdir one; cd one; git init -q
        for d in package{{1..{DIRECTORIES}}}; do mkdir $d; touch $d/{{source,generated}}; done
        git add -A; git -c user.name=a -c user.email=a@example.invalid commit -qm a; git worktree add -q --detach ../two",
        write_files!("counts/prefetch/", "caches.py")
    ));
    // Without a delay, home may confirm a creation before the guest asks about the file.
    arena.start_delay(Duration::from_millis(2));
    std::thread::sleep(SOON_SETTLED);

    let [_, causes] = ["one", "two"].map(|checkout| {
        let mut job = arena.guest(
            &["python3", "-S", "../caches.py", "write"],
            Duration::from_mins(1),
        );
        job.arguments
            .splice(2..2, ["--contain", "--own", "."].map(Into::into));
        job.arguments.splice(..0, ["env", "-C", checkout].map(Into::into));
        let running = arena.start(&job);
        let pid = running.pid().to_string();
        let outcome = running.wait();
        outcome.expect_exit(0);

        assert_eq!(
            outcome.output(),
            arena.output(&format!("cd {checkout}; python3 -S ../caches.py"))
        );
        arena.json(&["explain", "--json", &pid])["all"]["causes"].take()
    });
    let waits = |operation: &str| -> u64 {
        let all = causes.as_object().expect("the causes").values();
        all.filter_map(|cause| cause["operations"][operation]["trips"].as_u64())
            .sum()
    };
    assert_eq!(waits("mkdir"), DIRECTORIES, "{causes:#}");
    for operation in ["stat", "access", "opendir", "readdir"] {
        assert!(waits(operation) <= DIRECTORIES / 2, "{operation}: {causes:#}");
    }
    arena.run(&arena.afield(&["agent", "stop"])).expect_exit(0);
}

/// Prefetching does not break later runs of a program that once read a file at an offset beyond 4 GiB.
fn huge(arena: &mut Arena) {
    arena.shorten_timer("recent-changes");
    arena.start_node();
    arena.prepare("truncate -s 5G big; printf end >> big");
    std::thread::sleep(SOON_SETTLED);
    for _ in 0..3 {
        count_misses(arena, &["sh", "-c", "[ \"$(tail -c 3 big)\" = end ]"]);
    }
}

/// Consecutive small writes are batched into fewer frames.
fn small_writes(arena: &mut Arena) {
    const WRITES: u64 = 20_000;
    arena.start_node();
    let script = format!(
        "import os\nfd = os.open('f', os.O_WRONLY | os.O_CREAT)\nfor i in range({WRITES}): os.write(fd, b'%07d' % i)"
    );
    let job = arena.guest(&["python3", "-c", &script], Duration::from_mins(1));
    arena.run(&job).expect_exit(0);
    let all: String = (0..WRITES).map(|number| format!("{number:07}")).collect();
    assert!(fs::read_to_string(arena.work().join("f")).is_ok_and(|text| text == all));
    let links = arena.json(&["ps", "--links", "--json"]);
    let frames = links[0]["frames_in"].as_u64().expect("a count");
    assert!(frames < WRITES / 2, "{frames} frames for {WRITES} writes");
    arena.run(&arena.afield(&["agent", "stop"])).expect_exit(0);
}

/// Sets up a script that inspects files on request. It uses only builtins, so that the shell itself makes
/// every lookup.
const INSPECT: &str = r#"
cp "$(readlink -f "$(command -v bash)")" shell; mkdir d d/e; for i in written replaced removed kept; do echo $i > $i; done
echo g > d/g; echo h > d/h; ln -s kept link; chmod +x kept; echo program > rights; chmod +x rights; mkfifo to
cat > look <<'END'
echo ready
while read -r word <&3; do
    for i in written replaced removed kept made link d/g d/h d/n d/e/n; do [ -e $i ] && echo "$i $(<$i)" || echo "no $i"; done
    [ -x rights ] && echo executable; echo d/*; echo looked
done
END
"#;

/// A guest does not see stale prefetched data after a process at home changes the files and then notifies it
/// through a pipe.
fn changed(arena: &mut Arena) {
    arena.start_node();
    arena.prepare(INSPECT);
    let before = "written written\nreplaced replaced\nremoved removed\nkept kept\nno made\nlink kept\nd/g g\nd/h h\n\
        no d/n\nno d/e/n\nexecutable\nd/e d/g d/h\nlooked\n";
    let after = "written more\nreplaced other\nno removed\nkept kept\nmade made\nlink g\nd/g g\nno d/h\nd/n h\nd/e/n n\nd/e d/g d/n\nlooked\n";
    // The first run trains the prefetcher and the second uses it. In the third, the prefetched files change
    // before use.
    for (change, seen) in [("", before), ("", before), (CHANGE, after)] {
        let mut job = arena.guest(&["./shell", "-c", ". ./look 3< to"], Duration::from_mins(1));
        job.environment.push(("AFIELD_FILES_CACHE".into(), "true".into()));
        let go = File::options()
            .read(true)
            .write(true)
            .open(arena.work().join("to"));
        let mut go = go.expect("just made");
        let mut running = arena.start(&job);
        running.until_output("ready\n");
        arena.prepare(change);
        writeln!(go, "go").expect("the FIFO is open");
        running.until_output("looked\n");
        drop(go);
        let outcome = running.wait();
        outcome.expect_exit(0);
        assert_eq!(outcome.output(), format!("ready\n{seen}"), "after {change:?}");
        arena.run(&arena.afield(&["agent", "stop"])).expect_exit(0);
    }
    assert!(fs::metadata(arena.work().join("made")).is_ok());
}

const CHANGE: &str = "echo more > written; echo other > new; mv new replaced; rm removed; echo made > made; ln -sfn d/g link; \
    chmod -x rights; mv d/h d/n; echo n > d/e/n";

/// Sets up a Python program that creates a directory and fills it with files. The program inspects the
/// directory before and after a process at home changes the entries.
const FILL: &str = concat!(write_files!("counts/prefetch/", "fill.py"), "mkfifo to");

/// Filling a new directory needs no lookups at home. A guest has just created the directory, so the node
/// knows which names exist. The guest must still see files that home adds there.
fn filled(arena: &mut Arena) {
    const FILES: u64 = 200;
    arena.start_node();
    arena.prepare(FILL);
    for _ in 0..2 {
        let mut job = arena.guest(&["python3", "fill.py"], Duration::from_mins(1));
        job.environment.push(("AFIELD_FILES_CACHE".into(), "true".into()));
        let mut running = arena.start(&job);
        running.until_output("201\n");
        arena.prepare("echo x > made/home; rm made/b7; echo x > made/new; : > to");
        let pid = running.pid().to_string();
        running.until_output("done\n");
        let outcome = running.wait();
        outcome.expect_exit(0);
        assert_eq!(
            outcome.output(),
            "home a7 b7+ b8+ new\n201\nhome+ a7 b7 b8+ new+\nhome+ a7+ b7 b8 new+\n202 ['b8'] done\n"
        );
        let explained = arena.json(&["explain", "--json", &pid]);
        let trips = |cause: &str| {
            explained["all"]["causes"][cause]["trips"]
                .as_u64()
                .expect("a count")
        };
        // Allow for the program's own cache misses on the first run.
        assert!(trips("miss") < FILES / 2, "{explained:#}");
        // Three round trips per file: create, rename, and refresh the attributes after close.
        let all = trips("miss") + trips("revalidation") + trips("change");
        assert!(all < 3 * FILES + 100, "{explained:#}");
        arena.prepare("rm -r made");
        arena.run(&arena.afield(&["agent", "stop"])).expect_exit(0);
    }
}
