//! The record of edits during an outage survives the end of the job, the session and the agent.

use afield_e2e::{Arena, Mode, Running, script, until, variants};
use rustix::process::{Pid, Signal, kill_process};

use crate::common::outage::{impatient, kill_agent, mark_time, prepare, renewed, until_named};

/// Starts a job with a volume, which has the files in its cache. Returns it with its guest.
fn start(options: &[&str]) -> (Arena, Running, Pid) {
    start_in(
        prepare(Arena::with_pause_points(Mode::TCP), ",volumes=yes"),
        options,
    )
}

fn start_in(arena: Arena, options: &[&str]) -> (Arena, Running, Pid) {
    arena.write("reads.py", script!("stale_reads/reads.py"));
    // Beside the others, `unseen` could be prefetched.
    arena.prepare(
        "mkdir apart d next; echo new > next/moved; echo old | tee early late same unread apart/unseen d/moved",
    );

    let mut job = arena.afield_script("cat unread; exec python3 reads.py same early late d/moved");
    let options = options.iter().chain(&["--node-volume=build"]);
    job.arguments.splice(2..2, options.map(Into::into));
    let job = arena.start(&job);
    let guest = until_named(&arena, "reads ready");

    until_in_snapshot(&arena, "d/moved");
    (arena, job, guest)
}

fn until_in_snapshot(arena: &Arena, text: &str) {
    let grep = format!(
        r#"grep -rqsF --include='*.files' -e "{text}" {}"#,
        snapshots(arena)
    );
    arena.output(&format!("is_stored() {{ {grep}; }}; await is_stored"));
}

/// Returns a shell word for the directory of snapshots.
fn snapshots(arena: &Arena) -> String {
    format!(
        "$(find {} -name outages 2>/dev/null) /dev/null",
        arena.work().parent().unwrap().display()
    )
}

/// Lets the guest read the old contents, and exit.
fn read_and_exit(arena: &Arena, guest: Pid) {
    for state in ["reads early", "reads done"] {
        kill_process(guest, Signal::USR1).unwrap();
        until_named(arena, state);
    }
    kill_process(guest, Signal::USR1).unwrap();
}

/// Returns the files that get a new time when a job starts on the node.
fn renewed_by_next_job(arena: &Arena) -> Vec<String> {
    mark_time(arena);
    arena.run(&arena.afield_script("true")).expect_exit(0);
    renewed(arena)
}

/// Ends the job at home. It is not reaped yet, since its guest would then count as left behind.
fn interrupt(job: &Running) {
    kill_process(Pid::from_raw(job.pid()).unwrap(), Signal::INT).unwrap();
    until("the job's end", || (!job.is_alive()).then_some(()));
}

fn stop_agent(arena: &Arena) {
    arena
        .run(&arena.afield(&["agent", "stop", "--force"]))
        .expect_exit(0);
}

/// Holds a thread of the agent at `point` until the agent exits. `step` leads there.
fn hold_for_good(arena: &Arena, point: &'static str, step: impl FnOnce()) {
    let hold = arena.hold(point);
    step();
    arena.until_held(&hold);
}

variants! {
    edits_are_renewed {
        after_ctrl_c_and_a_stop_of_the_agent: ends_during_outage(&["--contain"], |arena, job| {
            interrupt(job);
            stop_agent(arena);
        });
        after_ctrl_c_and_a_job_that_gives_the_session_up: ends_during_outage(&[], |arena, job| {
            interrupt(job);
            // An update that came after the next job's start would renew the file again. A dash marks a file as changed.
            until_in_snapshot(arena, "- $PWD/early");

            let next = arena.afield(&["run", "--on=node", "--node-volume=build", "true"]);
            // The session still reconnects to have its guest killed, and the node would then report at any moment.
            hold_for_good(arena, "agent-reconnect", || arena.run(&next).expect_exit(125));
        });
        before_the_snapshot_is_updated: ends_during_outage(&[], |arena, job| {
            hold_for_good(arena, "agent-reconnect", || {
                hold_for_good(arena, "agent-snapshot", || interrupt(job));
            });
        });
        after_a_restart_before_the_outage_is_noticed: ends_during_outage(&["--contain"], |arena, job| {
            kill_agent(arena, job, true);
        });
    }
}

/// The guest knows nothing of the `end`, and also reads the files that are edited after it.
fn ends_during_outage(options: &[&str], end: fn(&Arena, &Running)) {
    let (mut arena, job, guest) = start(options);
    arena.stop_relay();
    arena.prepare("echo new > draft; mv draft early");
    end(&arena, &job);
    arena.prepare("echo new | tee late apart/unseen; mv d former; mv next d");
    read_and_exit(&arena, guest);

    let stale = ["d/moved", "early", "late"];
    let listed = arena.output(r#"afield recover --stale | sed "s|$PWD/||""#);
    assert_eq!(Vec::from_iter(listed.lines()), stale);
    arena.start_relay(&[]);
    assert_eq!(renewed_by_next_job(&arena), stale);

    // Now that the link is back, edits are safe.
    arena.prepare("touch early same");
    stop_agent(&arena);
    assert_eq!(renewed_by_next_job(&arena), [""; 0]);
    job.reap();
    arena.expect_clean();
}

#[test]
fn a_session_that_resumes_renews_only_what_was_read() {
    let (mut arena, job, guest) = start(&["--contain"]);
    arena.stop_relay();
    // The pause exceeds a tick of the kernel's clock.
    arena.prepare("echo new > unread; sleep 0.02; echo new > early");
    interrupt(&job);
    read_and_exit(&arena, guest);
    mark_time(&arena);
    arena.start_relay(&[]);

    until_no_snapshot(&arena);
    assert_eq!(renewed(&arena), ["early"]);
    job.reap();
    arena.expect_clean();
}

#[test]
fn without_an_outage_nothing_is_renewed() {
    let (mut arena, job, _) = start(&["--contain"]);
    arena.prepare("echo new > early");
    assert_eq!(renewed_by_next_job(&arena), [""; 0]);
    assert_eq!(arena.output("afield recover --stale"), "");

    stop_agent(&arena);
    job.wait().expect_exit(125);
    arena.prepare("echo new > late");
    assert_eq!(renewed_by_next_job(&arena), [""; 0]);
    arena.expect_clean();
}

/// The agent dies before the reader has ended.
#[test]
fn a_job_at_home_renews_the_listed_files() {
    let (mut arena, job, guest) = start_in(impatient(Arena::new(Mode::TCP), ",volumes=yes"), &["--contain"]);
    arena.stop_relay();
    arena.prepare("echo new > early");
    for state in ["reads early", "reads done"] {
        kill_process(guest, Signal::USR1).unwrap();
        until_named(&arena, state);
    }
    arena.start_relay(&[]);
    arena.output(
        "is_listed() { find .. -path '*/stale-reads/*' -size +0 2> /dev/null | grep -q .; }; await is_listed",
    );
    kill_agent(&arena, &job, true);

    mark_time(&arena);
    arena
        .run(&arena.afield(&["run", "--on=home", "true"]))
        .expect_exit(0);
    assert_eq!(renewed(&arena), ["early"]);
    job.reap();
}

fn until_no_snapshot(arena: &Arena) {
    let find = format!("find {} -name '*.files'", snapshots(arena));
    until("the report", || arena.output(&find).is_empty().then_some(()));
}
