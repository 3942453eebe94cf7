//! If a job reads a file's former contents during an outage, the next build still has the edit.

use afield_e2e::{Arena, Mode, Outcome, require, script, variants};
use rustix::process::{Signal, kill_process};

use crate::common::outage::{impatient, mark_time, patient_node, renewed, until_named};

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
    mark_time(arena);
    kill_process(pid, Signal::USR1).unwrap();
    arena.start_relay(&[]);

    let outcome = job.wait();
    outcome.expect_exit(0);
    outcome
}

fn renews_once(option: &str) {
    let mut arena = arena();
    let outcome = read_during_outage(&mut arena, option, EDITS, "sleep 1; echo newer > in-place");
    let (message, notice) = (outcome.message(), "5 files changed during an outage");
    assert_eq!(message.matches(notice).count(), 1, "{message}");

    // The others were edited after `d/moved`.
    let mut expected = [&STALE[..], &["early", "unread"]].concat();
    expected.sort_unstable();
    assert_eq!(renewed(&arena), expected);
    let order = arena.output("ls -tr unread renamed backed-up checked-out in-place | tail -n 1");
    assert_eq!(order, "in-place\n");

    mark_time(&arena);
    let next = arena.run(&arena.afield(&["run", "--quiet", "--on=node", option, "true"]));
    next.expect_exit(0);
    assert_eq!((&*next.message(), renewed(&arena)), ("", Vec::new()));
    assert_eq!(arena.output("afield recover --stale"), "");
    arena.expect_clean();
}

variants! {
    files_get_new_times_once {
        plain: renews_once("--stay");
        contained: renews_once("--contain");
    }
}

const MAKEFILE: &str = "build/out: gen.c\n\tcp gen.c $@\ngen.c: gen.y\n\tcp gen.y $@\n";

/// Runs `steps` in a contained job with these `options`. The link is cut after the first, and is back after the second, before which home runs
/// `edit`. Returns the job's output, and then that of a build in another job.
fn build_across_outage(options: &str, edit: &str, steps: [&str; 3]) -> String {
    build_with_status(options, edit, steps, 0)
}

/// Like [`build_across_outage`], for a first job that ends with `status`.
fn build_with_status(options: &str, edit: &str, steps: [&str; 3], status: i32) -> String {
    require(&["make"]);
    let mut arena = impatient(Arena::new(Mode::TCP), ",volumes=yes");
    arena.write("steps.py", script!("late_changes/steps.py"));
    arena.write("Makefile", MAKEFILE);
    arena.prepare("echo old > gen.y; cp gen.y gen.c");

    let in_job = |arena: &Arena, script: &str| {
        let mut job = arena.afield_script(script);
        let options = options.split_whitespace().chain(["--contain", "--quiet"]);
        job.arguments.splice(2..2, options.map(Into::into));
        job
    };
    let mut job = in_job(&arena, r#"mkdir -p build; make -s; exec python3 steps.py "$@""#);
    job.arguments.extend(["sh"].iter().chain(&steps).map(Into::into));
    let job = arena.start(&job);
    let guest = until_named(&arena, "step 1");

    arena.stop_relay();
    arena.prepare(edit);
    kill_process(guest, Signal::USR1).unwrap();
    until_named(&arena, "step 2");
    arena.start_relay(&[]);
    kill_process(guest, Signal::USR1).unwrap();

    let outcomes = [job.wait(), arena.run(&in_job(&arena, "make -s; cat build/out"))];
    outcomes[0].expect_exit(status);
    outcomes[1].expect_exit(0);
    arena.expect_clean();
    outcomes
        .iter()
        .map(|outcome| outcome.output().to_string())
        .collect()
}

const HOLD: &str = "held = open('gen.c'); sync = open('log', 'w')";
const COMPILE: &str = "write('build/out', read('gen.c'))";
const EDIT: &str = "echo new > gen.c";

#[test]
fn an_output_in_a_volume_is_built_again() {
    assert_eq!(
        build_across_outage("--node-volume=build", EDIT, [HOLD, COMPILE, "pass"]),
        "new\n"
    );
}

#[test]
fn an_output_that_is_written_after_the_outage_is_built_again() {
    let write = "os.fsync(sync.fileno()); write('build/out', text)";
    assert_eq!(
        build_across_outage("--own=.", EDIT, [HOLD, "text = read('gen.c')", write]),
        "new\n"
    );
}

#[test]
fn the_output_of_a_job_that_has_collided_is_built_again() {
    let write =
        "os.fsync(sync.fileno()); write('build/out', text); write('gen.c', text); os.fsync(sync.fileno())";
    let steps = [HOLD, "text = read('gen.c')", write];
    assert_eq!(
        build_with_status("--node-volume=build", EDIT, steps, 125),
        "new\n"
    );
}

/// The job reads no old version: it builds from its own, which never reaches home.
#[test]
fn an_output_of_a_refused_version_is_built_again() {
    let replace = "os.fsync(sync.fileno()); write('gen.c', 'mine'); os.fsync(sync.fileno())";
    let steps = [HOLD, "write('build/out', 'mine')", replace];
    assert_eq!(
        build_with_status("--node-volume=build", EDIT, steps, 125),
        "new\n"
    );
}

#[test]
fn a_regenerated_file_hides_no_later_edit() {
    let edits = "echo new > gen.y; cp gen.y gen.c; sleep 0.02; echo newest > gen.y";
    assert_eq!(
        build_across_outage("--node-volume=build", edits, [HOLD, COMPILE, "pass"]),
        "newest\n"
    );
}

/// As in `afield shell`, the job continues after its reader.
#[test]
fn the_next_build_in_the_same_job_has_the_edit() {
    let compiler = "input(); text = open('gen.c').read(); print(flush=True); input(); open('build/out', 'w').write(text)";
    let start = format!(
        "{HOLD}; child = subprocess.Popen(['python3', '-c', 'print(flush=True); ' + {compiler:?}], stdin=-1, stdout=-1); child.stdout.readline()"
    );
    let read = "os.write(child.stdin.fileno(), b'\\n'); child.stdout.readline()";
    let build = "os.fsync(sync.fileno()); child.communicate(b'\\n'); os.system('make -s; cat build/out')";
    assert_eq!(
        build_across_outage("--node-volume=build", EDIT, [&start, read, build]),
        "new\nnew\n"
    );
}

/// The job's writes arrive late, so home invalidates their times.
#[test]
fn the_changes_of_the_job_itself_are_not_reported() {
    let mut arena = impatient(Arena::new(Mode::TCP), "");
    arena.write("steps.py", script!("late_changes/steps.py"));
    let mut job = arena.afield_script(r#"exec python3 steps.py "$@""#);
    job.arguments.splice(2..2, ["--own=.", "--quiet"].map(Into::into));
    let rounds = "begin()
for n in range(200): write(f'f{n}', 'old'); write(f'f{n}', 'new'); read(f'f{n}'); os.stat(f'f{n}')";
    let steps = ["sh", "write('first', 'x'); os.stat('first')", rounds];
    job.arguments.extend(steps.map(Into::into));
    let job = arena.start(&job);
    let guest = until_named(&arena, "step 1");

    arena.stop_relay();
    kill_process(guest, Signal::USR1).unwrap();
    until_named(&arena, "step begun");
    arena.start_relay(&[]);
    kill_process(guest, Signal::USR1).unwrap();

    let outcome = job.wait();
    outcome.expect_exit(0);
    assert!(
        !outcome.message().contains("old contents"),
        "{}",
        outcome.message()
    );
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
    assert_eq!(renewed(&arena), ["d/moved"]);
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

    // In doubt, the files that were made just before the outage are renewed too.
    let mut files = renewed(&arena);
    files.retain(|name| !["early", "same", "unread", "reads.py"].contains(&name.as_str()));
    assert_eq!(files, STALE);
    arena.expect_clean();
}
