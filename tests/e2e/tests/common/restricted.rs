//! Scripts at home that use a node with `restrict = true`.

use std::time::Duration;

use afield_e2e::{Arena, Job, Mode, require, write_files};

/// Shell functions for the tests of restricted nodes.
///
/// `fails TEXT COMMAND…` expects the command to fail and print `TEXT`.
///
/// `grant LINE` appends a setting to home's configuration for the restricted node.
///
/// `reader PREFIX…` starts a job that looks for `~/.ssh/id` on request. `ask visible` or `ask hidden` asserts
/// what that job finds.
const PRELUDE: &str = r#"
mkdir ~/.ssh; echo secret > ~/.ssh/id
fails() { text=$1; shift; if out=$("$@" 2>&1); then exit 1; fi; echo "$out" | grep -qF -- "$text"; }
grant() { echo "$1" >> $XDG_CONFIG_HOME/afield/config.toml; }
reader() {
    rm -f in out; mkfifo in out
    "$@" sh -c 'while read x; do test -e ~/.ssh/id && echo visible || echo hidden; done' < in > out & job=$!
    exec 3> in 4< out
}
ask() { echo >&3; read answer <&4; test $answer = $1; }
runs_on() { afield ps | grep -w $job | grep -qw $1; }
finish() { exec 3>&- 4<&-; wait $job; }
"#;

/// Script that exercises UNIX sockets, descriptor passing, inotify, ACLs, FIFOs and terminals without leaving
/// its working directory.
pub const LOCAL_IPC: &str = write_files!("layers/", "ipc.py");

/// Runs a script at home as an unprivileged user, with two nodes. `node` is configured with `restrict =
/// true`, and `node2` is unrestricted.
pub fn check(tools: &[&str], script: &str) {
    check_as(Mode::TCP, tools, script);
}

/// Like [`check`], in another mode.
pub fn check_as(mode: Mode, tools: &[&str], script: &str) {
    require(tools);
    let mut arena = Arena::with_node(mode);
    arena.start_more_nodes(script.contains("node2").into());
    let script = format!(
        "PATH={}:$PATH; ADDRESS={}; {PRELUDE} grant [node.node]; grant \"address = '$ADDRESS'\"; grant 'restrict = true'; set -x; {script}",
        arena.bin().display(),
        arena.node_address()
    );
    let job = Job {
        arguments: ["bash", "-ec", &script].map(Into::into).into(),
        ..Job::new(Duration::from_mins(3))
    };
    let outcome = arena.run(&job);
    eprintln!("{}", outcome.message());
    outcome.expect_exit(0);
    arena.expect_clean();
}
