//! `..` follows a moved directory even after home has closed its unused descriptors.

use std::fs;
use std::path::PathBuf;

use afield_e2e::{Arena, Mode, Running, require, script, until, variants};
use rustix::process::{Pid, Signal, kill_process};

use crate::common::outage::{self, until_named};

/// The ways in which `quiet_directories.py` uses a directory.
const KINDS: [&str; 5] = ["ancestor", "cwd", "late", "open", "path"];

const GUEST: &str = "cd w; python3 ../guest.py";
const MOVES: &str = "for kind in w/*; do mv $kind/old/top $kind/new; done";

variants! {
    dot_dot_follows {
        plain_job: follows("", GUEST, MOVES);
        contained_job: follows("contain = true", GUEST, MOVES);
        daemon: follows("contain = 'project'", "cd w; setsid python3 ../guest.py </dev/null >/dev/null 2>&1 &", MOVES);
        lost_events: follows("contain = true", GUEST, &format!("kill -STOP $agent; {FLOOD}; {MOVES}; kill -CONT $agent"));
    }
}

/// Overflows the kernel's queue of events.
const FLOOD: &str = r#"python3 -c 'import os
for n in range(9000): os.mkdir(str(n)); os.rmdir(str(n))'"#;

fn arena(project: &str) -> Arena {
    require(&["python3", "setsid"]);
    let mut arena = Arena::new(Mode::TCP);
    arena.shorten_timer("idle-descriptors,idle-files");
    arena.set_grace("600");
    arena.start_node();

    arena.write("guest.py", script!("coherence/quiet_directories.py"));
    let kinds = KINDS.join(" ");
    arena.output(&format!(
        r#"for kind in {kinds}; do mkdir -p w/$kind/old/top/middle/bottom w/$kind/new; touch w/$kind/new/is-new; done
        if [ -n "{project}" ]; then echo "{project}" > afield.toml; afield init --approve; fi"#
    ));
    arena
}

/// Starts the job, and waits until home has closed all descriptors in `w` that it may.
fn start(arena: &Arena, script: &str) -> (Running, Pid) {
    let job = outage::start(arena, &format!(r#"exec "$@" sh -c '{script}' 2>&1"#));
    let guest = until_named(arena, "quiet ready");

    let used = [
        "ancestor/old/top/middle/bottom",
        "cwd/old/top",
        "open/old/top",
        "path/old/top",
    ]
    .map(PathBuf::from);
    until("only the used directories", || {
        (open_at_home(arena) == used).then_some(())
    });
    (job, guest)
}

fn open_at_home(arena: &Arena) -> Vec<PathBuf> {
    let entries = |path: PathBuf| fs::read_dir(path).into_iter().flatten().flatten();
    let threads = entries(format!("/proc/{}/task", arena.agent().unwrap().pid).into());
    let links = threads.flat_map(|thread| entries(thread.path().join("fd")));

    let mut paths = Vec::from_iter(links.filter_map(|link| {
        let path = fs::read_link(link.path()).ok()?;
        let inside = path.strip_prefix(arena.work().join("w")).ok()?;
        inside.file_name().map(|_| inside.to_owned())
    }));
    paths.sort();
    paths.dedup();
    paths
}

fn follows(project: &str, script: &str, moves: &str) {
    let mut arena = arena(project);
    let (job, guest) = start(&arena, script);
    kill_process(guest, Signal::USR1).unwrap();
    until_named(&arena, "quiet entered");
    let late = PathBuf::from("late/old/top");
    until("the report", || {
        open_at_home(&arena).contains(&late).then_some(())
    });

    arena.prepare(&format!("agent={}; {moves}", arena.agent().unwrap().pid));
    kill_process(guest, Signal::USR1).unwrap();
    for kind in KINDS {
        let result = arena.work().join(format!("w/{kind}/new/result"));
        until(kind, || result.exists().then_some(()));
    }
    job.wait().expect_exit(0);

    until("the release", || open_at_home(&arena).is_empty().then_some(()));
    arena.expect_clean();
}

/// The outage holds the report back until the directory has moved.
#[test]
fn a_directory_that_home_cannot_find_is_named() {
    let mut arena = arena("contain = true");
    arena.start_relay(&[]);
    let (mut job, guest) = start(&arena, GUEST);
    arena.stop_relay();
    kill_process(guest, Signal::USR1).unwrap();
    until_named(&arena, "quiet entered");
    arena.prepare(MOVES);
    arena.start_relay(&[]);

    job.until_output("w/late/old/top was moved just as the job began to use it");
    arena.prepare("touch w/late/old/is-new");
    kill_process(guest, Signal::USR1).unwrap();
    let outcome = job.wait();
    outcome.expect_exit(0);
    assert_eq!(
        outcome.output().matches("was moved").count(),
        1,
        "{}",
        outcome.output()
    );
    arena.expect_clean();
}
