//! Which files reach a node that no job there has opened, and which stay on its disk. Each file's text names it.

use std::collections::BTreeSet;
use std::fs;
use std::process::Command;
use std::time::Duration;

use afield_e2e::{Arena, Mode, modes, require, until};

modes! {
    traces [remote]: |mode| run(mode, traces);
    home_repository [remote]: |mode| run(mode, home_repository);
    neighbours [remote]: |mode| run(mode, neighbours);
    data_sets [remote]: |mode| run(mode, data_sets);
    edits [remote]: |mode| run(mode, edits);
    received_files [remote]: |mode| run(mode, received_files);
    private_files [remote]: |mode| run(mode, private_files);
}

/// `mark KIND FILE…` makes files with the text `KIND:FILE`.
const MARK: &str =
    "umask 022; mark() { for f in \"${@:2}\"; do mkdir -p $(dirname $f); echo \"$1:$f\" > $f; done; }\n";

fn run(mode: Mode, test: fn(&mut Arena)) {
    require(&["git"]);
    // As in the tests that count waits, a replay must not depend on the state of the shared `/tmp`.
    let mut arena = Arena::undisturbed(mode);
    arena.shorten_timer("recent-changes");
    arena.start_node();
    test(&mut arena);
    arena.expect_clean();
}

/// Runs `script` at home, and outlasts the short timer during which new files are not prefetched.
fn prepare(arena: &Arena, script: &str) {
    arena.prepare(&format!("{MARK}{script}"));
    std::thread::sleep(Duration::from_millis(1100));
}

/// Runs a job in `directory`, and returns how often it has waited for a file.
fn job(arena: &Arena, directory: &str, options: &[&str], script: &str) -> u64 {
    let mut job = arena.guest(&["bash", "-ec", script], Duration::from_mins(1));
    job.arguments.splice(2..2, options.iter().map(Into::into));
    job.arguments
        .splice(..0, ["env", "-C", directory].map(Into::into));
    let running = arena.start(&job);
    let pid = running.pid();
    running.wait().expect_exit(0);

    let trips = arena.explain(pid)["all"]["causes"]["miss"]["trips"].as_u64();
    trips.expect("a count")
}

/// Returns a script in which the shell itself reads `files`, so that they are in the trace of every later job.
fn reading(files: &str) -> String {
    format!("for f in {files}; do read -r text < $f; done")
}

fn stop_agent(arena: &Arena) {
    arena.run(&arena.afield(&["agent", "stop"])).expect_exit(0);
}

fn empty_cache(arena: &mut Arena) {
    stop_agent(arena);
    arena.restart_node();
    fs::remove_dir_all(arena.node_cache()).unwrap();
}

fn search_cache(arena: &Arena, kind: &str) -> BTreeSet<String> {
    let mut search = Command::new("grep");
    search.args(["-rhoasE", &format!("^{kind}:[[:graph:]]+$")]);
    let found = search.arg(arena.node_cache()).output().unwrap().stdout;
    let names = String::from_utf8(found).unwrap();
    names
        .lines()
        .map(|line| line[kind.len() + 1..].to_owned())
        .collect()
}

/// Checks that the node stores `count` of the files of the kind `plain`, and none of the kind `withheld`.
#[track_caller]
fn expect_cache(arena: &Arena, count: usize) {
    // The node stores chunks in the order of their arrival.
    arena.prepare("umask 022; echo last:$RANDOM$RANDOM > last");
    let last = fs::read_to_string(arena.work().join("last")).unwrap();
    arena.run(&arena.afield_script("cat last")).expect_exit(0);
    until("the last file", || {
        search_cache(arena, "last")
            .contains(last[5..].trim())
            .then_some(())
    });

    assert_eq!(search_cache(arena, "withheld"), BTreeSet::new());
    let plain = search_cache(arena, "plain");
    assert_eq!(plain.len(), count, "{plain:?}");
}

/// A file that a program has read elsewhere is sent to a new node only if it is plainly no secret.
fn traces(arena: &mut Arena) {
    prepare(
        arena,
        "git init -q one; git init -q other; mark withheld other/main.c other/main.o .aws/credentials linked
        cd one; site=.venv/lib/python3.13/site-packages
        mark plain main.py .gitignore __pycache__/main.cpython-313.pyc main.o $site/a/secrets.py node_modules/a/index.js
        mark withheld .env ignored.py __pycache__/ignored.cpython-313.pyc dropped.txt deploy .git/FETCH_HEAD \
            $site/a/config.json .venv/pip.conf node_modules/a/.npmrc
        chmod +x deploy; ln -s ../../../.aws/credentials node_modules/a/link.js; ln ../linked linked.py
        git add main.py .gitignore linked.py dropped.txt; git -C ../other add main.c",
    );
    let all = "$(find . ../other -name .git -prune -o ! -type d -print) .git/FETCH_HEAD";
    job(arena, "one", &[], &reading(all));

    arena.prepare("git -C one rm -q --cached dropped.txt");
    empty_cache(arena);
    job(arena, "one", &[], ":");
    expect_cache(arena, 6);
}

/// A repository of dotfiles tracks secrets. Without a repository, only program sources count.
fn home_repository(arena: &mut Arena) {
    prepare(
        arena,
        "mark plain main.c; mark withheld notes.txt local_settings.py .hidden/a.py
        cd; git init -q; mark plain tool.py; mark withheld .netrc hosts.yml; git add tool.py .netrc hosts.yml
        mark withheld untracked.py",
    );
    let all = "main.c notes.txt local_settings.py .hidden/a.py ~/{tool.py,.netrc,hosts.yml,untracked.py}";
    job(arena, ".", &[], &reading(all));

    empty_cache(arena);
    job(arena, ".", &[], ":");
    stop_agent(arena);
    job(arena, arena.output("echo ~").trim(), &[], ":");
    expect_cache(arena, 2);
}

/// A linter's scan of the tracked files brings none of the ignored ones among them.
fn neighbours(arena: &mut Arena) {
    prepare(
        arena,
        "git init -q; mark plain {10..49}.yaml; git add .; mark withheld {12,25,38}x.yaml",
    );
    job(arena, ".", &[], &reading("{10..45}.yaml"));
    expect_cache(arena, 40);
}

/// Eight untracked files bring the rest of their kind, and nothing else.
fn data_sets(arena: &mut Arena) {
    prepare(
        arena,
        "git init -q; mark other few/{1..7}.json; mark withheld few/{8,9}.json data/{150.txt,200-credentials.json}
        for f in data/{100..399}.json; do echo plain:$f > $f; done",
    );
    let start = job(arena, ".", &[], &reading("few/{1..7}.json"));
    let waits = job(arena, ".", &[], &reading("data/???.json"));
    assert!(waits <= 100, "{waits} waits, after {start}");
    expect_cache(arena, 300);
}

/// A new token waits for a job that opens its file, although an earlier one has read the old token.
fn edits(arena: &mut Arena) {
    prepare(arena, "git init -q; mark old .env main.c; git add main.c");
    job(arena, ".", &["--contain"], "cat .env main.c");
    prepare(arena, "mark withheld .env; mark plain main.c");
    job(arena, ".", &["--contain"], ":");
    expect_cache(arena, 1);
}

/// The untracked files that a node has cost a new session no wait, but do not return to a cache that has lost them.
fn received_files(arena: &mut Arena) {
    prepare(arena, "git init -q; mark withheld .{1..60}/.state");
    let script = reading(".{1..60}/.state");
    assert!(job(arena, ".", &[], &script) >= 60);
    until("the files", || {
        (search_cache(arena, "withheld").len() == 60).then_some(())
    });
    stop_agent(arena);
    let waits = job(arena, ".", &[], &script);
    assert!(waits <= 20, "{waits}");

    // The cache keeps its other files, so the node is known to be the same.
    stop_agent(arena);
    let mut remove = Command::new("sh");
    remove.args(["-c", "grep -rlZ ^withheld: \"$0\" | xargs -0 rm"]);
    assert!(remove.arg(arena.node_cache()).status().unwrap().success());
    job(arena, ".", &[], ":");
    expect_cache(arena, 0);
}

/// Small private files stay off the node's disk, unless they are tracked or installed.
fn private_files(arena: &mut Arena) {
    prepare(
        arena,
        "git init -q; mark public rewritten; umask 077; mark plain tracked node_modules/a/index.js; git add tracked
        mark withheld .env medium; seq 20000 >> medium; chmod 600 rewritten",
    );
    let script = "cat tracked node_modules/a/index.js .env medium > /dev/null
        write() { { echo $1:$2; seq 20000; } > $2; }
        umask 022; write plain shared; umask 077; write withheld new; write withheld rewritten
        echo withheld:small > small; cat new rewritten small > /dev/null";
    job(arena, ".", &[], script);
    expect_cache(arena, 3);
}
