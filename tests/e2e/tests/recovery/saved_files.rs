//! The files that a job could not deliver are saved with the contents and names that it has left.

use std::ffi::CString;
use std::os::unix::fs::MetadataExt;

use afield_e2e::{Arena, Mode, Running, require, script, until};
use rustix::mount::{MountFlags, UnmountFlags, mount, mount_remount, unmount};
use rustix::process::{Pid, Signal, kill_process};

use crate::common::outage::{kill_agent, leave, start, until_guest};

fn arena() -> Arena {
    require(&["python3"]);
    let mut arena = Arena::new(Mode::TCP);
    arena.set_grace("600");
    arena.lengthen_timers("space-leases,write-leases,unconfirmed-changes,late-changes,away,spare-inodes");
    arena.start_node();
    arena.start_relay(&[]);
    arena.write("changes.py", script!("saved_files/changes.py"));
    arena.prepare("mkdir native d");
    arena
}

fn start_job(arena: &Arena, option: &str) -> Running {
    start(
        arena,
        &format!(r#"AFIELD_OWN=. exec "${{@:1:4}}" {option} python3 changes.py"#),
    )
}

/// Lets the job make its changes after `interfere`, before home can notice either.
fn change_unnoticed(arena: &Arena, interfere: impl FnOnce()) {
    let guest = until_guest(arena, "(changes ready)");
    let agent = arena.agent().unwrap();
    agent.stop();
    interfere();
    kill_process(guest, Signal::USR1).unwrap();
    until_guest(arena, "(changes done)");
    agent.resume();
}

fn until_recovered(arena: &Arena) {
    let script = r#"is_recovered() {
            rm -rf copies && "$1" recover "$3" "$4" --to copies && "$1" recover --json | python3 changes.py copies
        }; await is_recovered "$@""#;
    start(arena, script).wait().expect_exit(0);
}

#[test]
fn after_a_collision() {
    let mut arena = arena();
    let job = start_job(&arena, "");
    change_unnoticed(&arena, || arena.prepare("echo theirs > d/contested"));

    let outcome = job.wait();
    outcome.expect_exit(125);
    let message = outcome.message();
    let store = message
        .split("is saved in \"")
        .nth(1)
        .and_then(|rest| rest.split('"').next());
    let check = format!("await python3 changes.py store '{}'", store.expect(&message));
    arena.prepare(&format!(
        "{check}; grep -qx theirs d/contested; test ! -e d/score"
    ));
    arena.expect_clean();
}

#[test]
fn after_a_full_disk() {
    let mut arena = arena();
    let disk = arena.work().join("d");
    let owner = disk.metadata().unwrap();
    let options = format!(
        "size=2g,nr_inodes=100k,mode=755,uid={},gid={}",
        owner.uid(),
        owner.gid()
    );
    mount(
        "none",
        &disk,
        "tmpfs",
        MountFlags::empty(),
        &*CString::new(options).unwrap(),
    )
    .unwrap();
    // Spare inodes must come from the same mount.
    arena.prepare(
        r#"store=${XDG_STATE_HOME:-$HOME/.local/state}/afield/removed; mkdir -p "$store" d/spares; ln -s "$PWD/d/spares" "$store""#,
    );
    let job = start_job(&arena, "--contain");
    change_unnoticed(&arena, || {
        mount_remount(&disk, MountFlags::empty(), c"size=32k").unwrap()
    });

    job.wait().expect_exit(125);
    until_recovered(&arena);
    unmount(&disk, UnmountFlags::DETACH).unwrap();
    arena.expect_clean();
}

/// Ends the job during an outage with `end`.
fn after_an_outage(option: &str, end: impl FnOnce(&Arena, &Running)) {
    let mut arena = arena();
    let job = start_job(&arena, option);
    leave(&mut arena, &["changes"]);
    until_guest(&arena, "(changes done)");
    end(&arena, &job);

    arena.start_relay(&[]);
    until_recovered(&arena);
    job.wait();
    arena.expect_clean();
}

#[test]
fn after_a_kill_during_an_outage() {
    after_an_outage("--contain", |_, job| {
        kill_process(Pid::from_raw(job.pid()).unwrap(), Signal::KILL).unwrap();
        until("the job's end", || (!job.is_alive()).then_some(()));
    });
}

#[test]
fn after_a_restart_of_home() {
    after_an_outage("", |arena, job| kill_agent(arena, job, true));
}
