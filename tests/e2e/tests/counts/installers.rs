//! Tests that what installers do in an own directory costs no round trip for each file or directory.

use std::time::Duration;

use afield_e2e::{Arena, Mode, require, script};

/// Number of directories in the store, and of files in each.
const PACKAGES: u64 = 100;
const FILES: u64 = 6;

fn arena() -> Arena {
    arena_with(&[])
}

fn arena_with(short_timers: &[&'static str]) -> Arena {
    require(&["python3"]);
    let mut arena = Arena::new(Mode::TCP);
    arena.shorten_timer("recent-changes");
    short_timers.iter().for_each(|name| arena.shorten_timer(name));
    arena.start_node();
    arena.write("install.py", script!("counts/installers/install.py"));
    arena.prepare(&format!("python3 -S install.py store {PACKAGES} {FILES}"));
    arena.start_delay(Duration::from_millis(2));
    arena
}

/// Home prefetches no attributes of files that have just changed.
fn await_age(arena: &Arena, tree: &str) {
    arena.prepare(&format!(
        "touch {tree}; await not eval '[ $(date +%s) -le $(stat -c %Z {tree}) ]'"
    ));
}

/// Runs `script` in a job that owns `tree`, and limits its waits for these operations.
#[track_caller]
fn expect_waits(arena: &Arena, script: &str, operations: &[&str], waits_max: u64) {
    let mut job = arena.afield_script(script);
    job.arguments
        .splice(2..2, ["--stay", "--own", "tree"].map(Into::into));
    let running = arena.start(&job);
    let pid = running.pid().to_string();
    running.wait().expect_exit(0);

    let causes = &arena.json(&["explain", "--json", &pid])["all"]["causes"];
    let of_cause = |cause: &serde_json::Value| -> u64 {
        operations
            .iter()
            .filter_map(|name| cause["operations"][name]["trips"].as_u64())
            .sum()
    };
    let waits: u64 = causes
        .as_object()
        .expect("the causes")
        .values()
        .map(of_cause)
        .sum();
    assert!(
        (1..=waits_max).contains(&waits),
        "{script}: {waits} waits: {causes:#}"
    );
}

#[test]
fn changes_after_a_pause() {
    let mut arena = arena_with(&["holdings"]);
    // The pauses outlast the lease on space, and then the holding too.
    let script = "mkdir -p tree/a; cd tree; for i in $(seq 200); do echo $i > a/$i; done; sleep 2.2
        python3 -Sc 'import os; [os.rename(f\"a/{i}\", f\"a/{i}.old\") for i in range(1, 201)]'; sleep 3.2; rm -r a";
    expect_waits(&arena, script, &["rename", "unlink"], 50);
    arena.prepare("rmdir tree");
    arena.expect_clean();
}

#[test]
fn links_from_a_store() {
    let mut arena = arena();
    // In the second run, the node knows the files before the job links any.
    for _ in 0..2 {
        expect_waits(
            &arena,
            "exec python3 -S install.py link",
            &["link", "mkdir"],
            PACKAGES / 4,
        );
        arena.prepare(
            "diff -r store tree && test -z \"$(find tree -type f -links 1)\" && mv tree $(mktemp -d -p .)",
        );
    }
    arena.expect_clean();
}

#[test]
fn links_after_home_has_removed_the_tree() {
    let mut arena = arena();
    for _ in 0..3 {
        expect_waits(
            &arena,
            "exec python3 -S install.py link",
            &["link", "mkdir"],
            PACKAGES / 4,
        );
        arena.prepare("diff -r store tree && test -z \"$(find tree -type f ! -links 2)\" && rm -r tree");
    }
    arena.expect_clean();
}

#[test]
fn copies_with_attributes() {
    let mut arena = arena();
    arena.prepare("rm store/?[0-9]/*; chmod 750 store/1; chmod 555 store/2; chmod 2775 store/3");
    expect_waits(
        &arena,
        "exec cp -a store tree",
        &["setxattr", "removexattr"],
        PACKAGES / 2,
    );
    arena.prepare(
        "list() { find $1 -printf '%P %M %T@\\n' | sort; }; equal \"$(list tree)\" \"$(list store)\"; chmod u+w store/2 tree/2",
    );

    // A directory that has got ACLs must lose them again.
    arena.write("acls.py", script!("counts/installers/acls.py"));
    expect_waits(&arena, "exec python3 -S acls.py", &["setxattr"], 10);
    arena.expect_clean();
}

#[test]
fn lookups_in_a_hashed_store() {
    let mut arena = arena();
    arena
        .run(&arena.afield_script("exec python3 -S install.py store 0 0"))
        .expect_exit(0);
    await_age(&arena, "store");

    let script = format!("exec python3 -S install.py index {PACKAGES} {FILES}");
    expect_waits(&arena, &script, &["lookup", "link"], PACKAGES / 2);
    arena.expect_clean();
}

#[test]
fn new_files_in_a_large_directory() {
    let mut arena = arena();
    arena.prepare(
        "mkdir tree; cd tree; python3 -Sc 'import os
for i in range(31000): os.link(f\"../store/{i % 100}/0\", f\"{i:020}\")'",
    );
    let script = "for i in $(seq 200); do echo $i > tree/$i; done";
    expect_waits(&arena, script, &["create"], 50);
    arena.prepare("test $(cat tree/200) = 200");
    arena.expect_clean();
}

#[test]
fn many_open_files() {
    let mut arena = arena();
    expect_waits(
        &arena,
        "exec python3 -S install.py open 200",
        &["create", "mkdir"],
        20,
    );
    arena.prepare("test $(cat tree/* | wc -c) = 200");
    arena.expect_clean();
}

#[test]
fn bytecode_in_a_read_only_environment() {
    let mut arena = arena();
    arena.write("refused.py", script!("counts/installers/refused.py"));
    std::thread::scope(|scope| {
        scope.spawn(|| arena.prepare("await test -e ready; chmod u+w store/0; touch allowed"));
        expect_waits(&arena, "exec python3 -S refused.py", &["mkdir"], 20);
    });
    arena.expect_clean();
}

/// Python writes its bytecode under a temporary name, and renames it at once.
#[test]
fn bytecode_that_an_earlier_job_has_written() {
    let mut arena = arena_with(&["written-data"]);
    arena.write("modules.py", script!("counts/prefetch/install.py"));
    arena.prepare("python3 modules.py tree");
    await_age(&arena, "tree");
    let import = "env -u PYTHONDONTWRITEBYTECODE -u PYTHONPYCACHEPREFIX python3 -S use.py tree 300";
    // The pause outlasts the node's copies of what the first job has written.
    expect_waits(&arena, &format!("{import}; sleep 2.5"), &["mkdir"], 40);
    arena.prepare("test $(find tree -name '*.pyc' | wc -l) -gt 300");
    expect_waits(&arena, &format!("exec {import}"), &["open"], 30);
    arena.expect_clean();
}

#[test]
fn removing_an_installed_tree() {
    let mut arena = arena();
    for script in ["exec rm -r tree", "exec python3 -S install.py remove"] {
        arena.prepare("cp -r store tree");
        await_age(&arena, "tree");
        expect_waits(
            &arena,
            script,
            &["unlink", "rmdir", "opendir", "readdir"],
            PACKAGES / 2,
        );
        arena.prepare("test ! -e tree");
    }
    arena.expect_clean();
}
