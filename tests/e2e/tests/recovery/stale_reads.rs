//! A job that reads a file's former contents during an outage causes a lasting warning.

use afield_e2e::{Arena, Outcome, script};
use rustix::process::{Signal, kill_process};

use crate::common::outage::{patient_node, until_named};

/// The files that the job opens after [`EDITS`] has changed them.
const STALE: [&str; 5] = ["backed-up", "checked-out", "d/moved", "in-place", "renamed"];

/// The pause exceeds the error of the clocks, since the job has just opened `early`.
const EDITS: &str = "sleep 2; for name in early in-place unread draft; do echo new > $name; done
    mv draft renamed; mv backed-up backed-up~; echo new > backed-up; rm checked-out removed; echo new > checked-out
    mv d former; mv next d; cat same";

/// Starts a node behind a relay, and makes the files.
fn arena() -> Arena {
    let arena = patient_node();

    arena.write("reads.py", script!("stale_reads/reads.py"));
    arena.prepare(&format!(
        "mkdir d next; echo new > next/moved; echo old | tee early same removed unread {}",
        STALE.join(" ")
    ));
    arena
}

/// Runs a job with `option`, which reads and exits during an outage. The scripts run at home before and after it reads.
fn read_during_outage(arena: &mut Arena, option: &str, before: &str, after: &str) -> Outcome {
    let script = format!(
        "cat unread; exec python3 reads.py early same removed {}",
        STALE.join(" ")
    );
    let mut job = arena.afield_script(&script);
    job.arguments.splice(2..2, [option.into(), "--quiet".into()]);
    let job = arena.start(&job);

    let pid = until_named(arena, "reads ready");
    let agent = arena.agent().unwrap().pid;
    arena.stop_relay();
    for (state, script) in [("reads early", before), ("reads done", after)] {
        kill_process(pid, Signal::USR1).unwrap();
        until_named(arena, state);
        arena.prepare(&format!("agent={agent}; {script}"));
    }
    kill_process(pid, Signal::USR1).unwrap();
    arena.start_relay(&[]);

    let outcome = job.wait();
    outcome.expect_exit(0);
    outcome
}

fn listed(arena: &Arena) -> Vec<String> {
    let (outcome, prefix) = (
        arena.run(&arena.afield(&["recover", "--stale"])),
        format!("{}/", arena.work().display()),
    );
    outcome.expect_exit(0);
    outcome
        .output()
        .lines()
        .map(|line| line.replace(&prefix, ""))
        .collect()
}

#[test]
fn the_warning_lasts_until_a_change_or_a_dismissal() {
    let mut arena = arena();
    let first = read_during_outage(&mut arena, "--stay", EDITS, "sleep 1; echo newer > in-place");
    let advice = format!("touch {}/backed-up ", arena.work().display());
    assert_eq!(first.message().matches(&advice).count(), 1, "{}", first.message());
    assert_eq!(listed(&arena), STALE);

    arena.run(&arena.afield(&["agent", "stop"])).expect_exit(0);
    let says = |options: &[&str]| {
        let outcome = arena.run(&arena.afield(&[&["run", "--quiet"], options, &["true"]].concat()));
        outcome.expect_exit(0);
        outcome.message().to_string()
    };
    for options in [&["--on=node"][..], &["--on=home"], &["--on=node", "--spread"]] {
        assert_eq!(says(options).matches(&advice).count(), 1, "{options:?}");
    }

    arena.prepare("touch backed-up; chmod 600 renamed");
    assert_eq!(listed(&arena), STALE[1..]);
    arena.run(&arena.afield(&["recover", "--dismiss"])).expect_exit(0);
    assert_eq!(says(&["--on=node"]), "");
    arena.expect_clean();
}

#[test]
fn a_contained_job_is_warned() {
    let mut arena = arena();
    let outcome = read_during_outage(&mut arena, "--contain", EDITS, "sleep 1");
    assert!(
        outcome.message().contains("5 files changed during an outage"),
        "{}",
        outcome.message()
    );
    assert_eq!(listed(&arena), STALE);
    arena.expect_clean();
}

/// The stopped agent notices the renames only after the job has read, and the new file is older than the outage.
#[test]
fn a_late_event_hides_no_replaced_directory() {
    let mut arena = arena();
    // A more recent time could be that of the change, on a coarse file system.
    arena.prepare("sleep 2");

    let before = "kill -STOP $agent; mv d former; mv next d";
    // The pauses exceed the error of the clocks, and the delay from which a change counts as late.
    let after = "sleep 0.2; kill -CONT $agent; sleep 1";
    read_during_outage(&mut arena, "--stay", before, after);
    assert_eq!(listed(&arena), ["d/moved"]);
    arena.expect_clean();
}

/// The stopped agent loses the events of the edits, and notices that only after the job has read.
#[test]
fn an_overflow_hides_no_edit() {
    let mut arena = arena();
    let flood = r#"python3 -c 'import os
for n in range(17000): os.link("unread", str(n)); os.unlink(str(n))'"#;
    let before = format!("kill -STOP $agent; {flood}; {EDITS}");
    read_during_outage(&mut arena, "--stay", &before, "sleep 1; kill -CONT $agent");

    // In doubt, the files that were made just before the outage are named too.
    let mut files = listed(&arena);
    files.retain(|name| !["same", "unread", "reads.py"].contains(&name.as_str()));
    assert_eq!(files, STALE);
    arena.expect_clean();
}
