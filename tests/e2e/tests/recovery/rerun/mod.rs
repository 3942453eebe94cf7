//! Tests that afield reruns programs after their node is lost.

mod builds;
mod invariant;

use std::time::Duration;

use afield_e2e::{Arena, Job, Mode, Outcome, Process, script, until};
use rustix::process::{Pid, Signal, kill_process};

use crate::common::outage::{kill_and_wait, thread_states};

const BOUND: Duration = Duration::from_mins(2);

/// Shell functions for the program under test. `pause` waits until the test has injected its fault. It keeps
/// its file open, because a finished file would rule out a rerun.
const PRELUDE: &str = "pause() { exec 9> paused; echo $$ >&9; until [ -e go ]; do sleep 0.05; done; }";

/// The failure that a test injects so that home loses contact with a node's guests.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Fault {
    KillSession,
    /// Sends `SIGSTOP` to the node process that serves home, so that the node stops responding.
    Silence,
    KillAgent,
}

fn cluster(nodes: u16) -> Arena {
    let mut arena = Arena::new(Mode::TCP);
    arena.set_grace("600");
    arena.start_node();
    arena.start_more_nodes(nodes - 1);
    arena
}

fn read(arena: &Arena, name: &str) -> String {
    std::fs::read_to_string(arena.work().join(name)).unwrap_or_default()
}

/// Builds a job that runs a bash script at home, with `$A` set to afield.
fn script(arena: &Arena, text: &str) -> Job {
    let mut job = Job::new(2 * BOUND).with_arguments(["bash", "-c", text]);
    job.environment
        .push(("A".into(), arena.bin().join("afield").into()));
    job
}

fn signal(pid: i32, signal: Signal) {
    // The process may have ended by itself.
    let _ = kill_process(Pid::from_raw(pid).unwrap(), signal);
}

/// Finds a guest that satisfies `is_wanted`. Returns the pid of the node's afield process that traces the
/// guest.
fn session_with(arena: &Arena, is_wanted: impl Fn(&Process) -> bool) -> Option<i32> {
    // The guests of a killed session outlive it briefly, so the first match may have no session.
    arena
        .watch()
        .all()
        .into_iter()
        .filter(|process| process.is_guest() && is_wanted(process))
        .flat_map(|guest| std::iter::successors(Some(guest), |process| Process::read(process.parent)))
        .find(|ancestor| arena.node_pids().contains(&ancestor.parent))
        .map(|session| session.pid)
}

/// Injects `fault` by signalling the agent or the node process that serves home. `session` is the pid of the
/// latter. Returns `Some(session)` if the signal was `SIGSTOP`, so that the caller can resume the process
/// later.
fn inject(arena: &Arena, fault: Fault, session: i32) -> Option<i32> {
    match fault {
        Fault::KillSession => signal(session, Signal::KILL),
        Fault::Silence => signal(session, Signal::STOP),
        Fault::KillAgent => {
            if let Some(agent) = arena.agent() {
                kill_and_wait(&agent);
            }
        }
    }
    (fault == Fault::Silence).then_some(session)
}

/// Writes the script under test to the files `program` and `cc`, and creates the launcher `spread`.
///
/// `spread COMMAND` runs the command in a `--spread` job, once a node is ready. It waits by running
/// `./program probe` until one run is placed on a node.
fn install(arena: &Arena, program: &str) {
    let program = format!("#!/bin/sh\n[ \"$1\" != probe ] || exec \"$A\" ps\n{PRELUDE}\n{program}\n");
    let spread = script!("rerun/spread.sh");
    // Execute copies: another test's fork can inherit these descriptors, which would cause `ETXTBSY`.
    arena.write("program.in", program);
    arena.write("spread.in", spread);
    arena
        .prepare("cp program.in program; cp program.in cc; cp spread.in spread; chmod +x program cc spread; rm -f go paused done");
}

/// Waits until the test program has paused on a node. Returns the pids of the program and of the node's
/// afield process that traces it.
fn until_paused(arena: &Arena) -> (i32, i32) {
    let pid = until("the program", || read(arena, "paused").trim().parse().ok());
    (
        pid,
        session_with(arena, |guest| guest.inner_pid == Some(pid)).expect("it runs on a node"),
    )
}

/// Makes a node fail while it is running the script `program`. The shell command `command` starts the job,
/// and `fault` is injected once `program` has paused on a node.
fn lose(arena: &Arena, fault: Fault, program: &str, command: &str) -> Outcome {
    install(arena, program);
    let job = arena.start(&script(arena, &format!("trap 'touch done' EXIT; {command}")));
    let (pid, session) = until_paused(arena);
    let stopped = inject(arena, fault, session);
    if stopped.is_some() {
        // The other threads keep serving the program until one thread has dequeued `SIGSTOP`.
        until("the session to stop", || {
            thread_states(session).contains('T').then_some(())
        });
    }
    arena.prepare("touch go");
    until("the job", || arena.work().join("done").exists().then_some(()));
    stopped
        .into_iter()
        .for_each(|session| signal(session, Signal::CONT));
    let outcome = job.wait();
    assert_eq!(read(arena, "paused"), format!("{pid}\n"), "{}", outcome.message());
    outcome
}

/// Rerunning a program after its node is lost does not repeat its input or output. Its unfinished file is saved,
/// and does not keep the second run from creating it.
fn effects_happen_once(fault: Fault, nodes: u16) {
    let mut arena = cluster(nodes);
    arena.prepare("seq 2 > file; mkdir sub");
    let program = "set -eC; exec 4> result; echo begun >&4; read first <&3; cd sub; umask 77; cd ..
        for i in $(seq 40); do read line; echo $line; done; echo warning >&2; pause; cat; echo $first >&4";
    let command = "export XDG_STATE_HOME=$PWD/state
        ./spread 'seq 50 | ./program 3< file' && cat result state/afield/removed/*/*-result";
    let outcome = lose(&arena, fault, program, command);
    outcome.expect_exit(0);
    let lines: String = (1..=50).map(|number| format!("{number}\n")).collect();
    let message = outcome.message();
    assert_eq!(outcome.output(), format!("{lines}begun\n1\nbegun\n"), "{message}");
    assert!(
        message.starts_with("warning\nafield: ")
            && message.contains(" saved in ")
            && message.contains(" again"),
        "{message}"
    );
    assert_eq!(message.lines().count(), 2, "{message}");
    arena.expect_clean();
}

#[test]
fn a_killed_node_goes_unnoticed() {
    effects_happen_once(Fault::KillSession, 2);
}

#[test]
fn the_silence_of_the_only_node_goes_unnoticed() {
    effects_happen_once(Fault::Silence, 1);
}

#[test]
fn an_abandoned_program_ends_when_its_node_is_back() {
    let mut arena = cluster(1);
    install(&arena, "[ -e go ] || { sleep 1000 & echo $$ > paused; wait; }");
    let job = arena.start(&script(
        &arena,
        "$A run --on node --retry 1 ./program && touch done",
    ));
    let (pid, _) = until_paused(&arena);

    arena.set_network_up(false);
    arena.prepare("touch go");
    until("the job", || arena.work().join("done").exists().then_some(()));

    arena.set_network_up(true);
    until("the guest to end", || {
        session_with(&arena, |guest| guest.inner_pid == Some(pid))
            .is_none()
            .then_some(())
    });
    job.wait().expect_exit(0);
    arena.expect_clean();
}

#[test]
fn a_killed_agent_goes_unnoticed() {
    let mut arena = cluster(1);
    let program = "set -e; echo one; echo two; pause; echo three";
    // The node keeps the killed agent's guests until it hears from the next one.
    let outcome = lose(
        &arena,
        Fault::KillAgent,
        program,
        "./spread './program; echo $?'; $A run --on node true",
    );
    assert_eq!(outcome.output(), "one\ntwo\nthree\n0\n", "{}", outcome.message());
    assert!(
        outcome.message().contains("the agent is gone"),
        "{}",
        outcome.message()
    );
    arena.expect_clean();
}

#[test]
fn job_server_tokens_are_returned() {
    let mut arena = cluster(1);
    let command =
        "mkfifo tokens; exec 7<> tokens; printf ++ >&7; export MAKEFLAGS=--jobserver-auth=fifo:$PWD/tokens
        ./spread './program; true'; echo >&7; head -n1 <&7";
    let program = "t=$(dd if=tokens bs=1 count=1 status=none); pause; printf $t > tokens";
    let outcome = lose(&arena, Fault::KillSession, program, command);
    assert_eq!(outcome.output(), "++\n", "{}", outcome.message());
    arena.expect_clean();
}

#[test]
fn a_program_that_cannot_run_again_fails_with_the_reason() {
    let mut arena = cluster(1);
    arena.prepare(": > log");
    for (program, reason) in [
        ("echo x >> log; pause", "cannot run again: it has appended to "),
        (
            "kill -WINCH $PPID; pause",
            "cannot run again: it has sent a signal",
        ),
        ("echo x > result; pause", "cannot run again: it has written "),
        ("date +%N; pause", "its output differs"),
    ] {
        let outcome = lose(&arena, Fault::KillSession, program, "./spread './program; exit'");
        outcome.expect_exit(125);
        assert!(outcome.message().contains(reason), "{}", outcome.message());
    }
    assert_eq!(read(&arena, "log") + &read(&arena, "result"), "x\nx\n");
    arena.expect_clean();
}

#[test]
fn two_runs_are_not_joined_into_one_result() {
    let mut arena = cluster(1);
    for (program, command) in [
        ("date +%N; pause", "./spread './program > out 2>&1; exit'"),
        (
            "printf '\\0%s' $(date +%N); pause",
            "$A run --retry 1 --on node ./program > out",
        ),
    ] {
        lose(&arena, Fault::KillSession, program, command).expect_exit(125);
    }
    assert_eq!(read(&arena, "out").len(), 10);
    arena.expect_clean();
}

#[test]
fn a_rerun_does_not_undo_the_reads_of_another_process() {
    let mut arena = cluster(1);
    install(&arena, "read line <&3; pause");
    let command = "seq 9 > input; exec 3< input; $A run --retry 1 --on node ./program &
        await test -s paused; read line <&3; echo $line; wait $!; echo $?; head -1 <&3";
    let mut job = arena.start(&script(&arena, command));
    job.until_output("2\n");

    inject(&arena, Fault::KillSession, until_paused(&arena).1);
    arena.prepare("touch go");
    let outcome = job.wait();
    assert_eq!(outcome.output(), "2\n125\n3\n");
    assert!(
        outcome.message().contains("another process has read"),
        "{}",
        outcome.message()
    );
    arena.expect_clean();
}

#[test]
fn a_file_that_another_user_is_reading_stays() {
    let mut arena = cluster(1);
    install(&arena, "exec 3> draft; echo text >&3; pause");
    let job = arena.start(&script(&arena, "./spread './program; exit'"));
    let (_, session) = until_paused(&arena);
    let _reader = std::fs::File::open(arena.work().join("draft")).unwrap();

    inject(&arena, Fault::KillSession, session);
    let outcome = job.wait();
    outcome.expect_exit(125);
    assert!(
        outcome.message().contains("another process is using"),
        "{}",
        outcome.message()
    );
    assert_eq!(read(&arena, "draft"), "text\n");
    arena.expect_clean();
}

/// Another job's guest shows at home only as a descriptor of the agent.
#[test]
fn a_file_that_another_job_is_reading_stays() {
    let mut arena = cluster(2);
    install(&arena, "exec 3> draft; echo text >&3; pause");
    let job = arena.start(&script(&arena, "./spread './program; exit' --on=node"));
    let (_, session) = until_paused(&arena);
    let reader = "exec 3< draft; echo ready; until [ -e go ]; do sleep 0.05; done";
    let mut reader = arena.start(&arena.afield(&["run", "--stay", "--on", "node2", "sh", "-c", reader]));
    reader.until_output("ready\n");

    inject(&arena, Fault::KillSession, session);
    let outcome = job.wait();
    outcome.expect_exit(125);
    assert!(outcome.message().contains(" is using "), "{}", outcome.message());
    assert_eq!(read(&arena, "draft"), "text\n");
    arena.prepare("touch go");
    reader.wait().expect_exit(0);
    arena.expect_clean();
}

#[test]
fn a_half_written_output_is_out_of_date_if_the_second_run_fails() {
    let mut arena = cluster(1);
    arena.prepare("echo old > out.o; touch source");
    let program = "if [ -e paused ]; then pause; exit 1; fi
        : > ccAb3xYz.s; echo half > out.o; pause";
    let outcome = lose(
        &arena,
        Fault::KillSession,
        program,
        "./spread './cc; exit' --summary",
    );
    outcome.expect_exit(1);
    assert!(outcome.message().contains("; 1 rerun"), "{}", outcome.message());
    arena.prepare("test source -nt out.o; test ! -e ccAb3xYz.s");
    arena.expect_clean();
}

#[test]
fn a_retry_never_does_without_an_input_that_was_closed() {
    let mut arena = cluster(2);
    let program = "read word; exec < /dev/null; pause; echo $word";

    let outcome = lose(
        &arena,
        Fault::KillSession,
        program,
        "echo text > input; $A run --retry 1 --on node ./program < input",
    );
    outcome.expect_exit(0);
    assert_eq!(outcome.output(), "text\n");

    // The writer ends once home has closed the pipe.
    let program = "exec < /dev/null; until [ -e closed ]; do sleep 0.05; done; pause";
    let outcome = lose(
        &arena,
        Fault::KillSession,
        program,
        "{ yes; touch closed; } | $A run --retry 1 --on node ./program",
    );
    outcome.expect_exit(125);
    assert!(
        outcome.message().contains("has closed a descriptor"),
        "{}",
        outcome.message()
    );
    arena.expect_clean();
}

#[test]
fn retry_accepts_repeated_effects() {
    let mut arena = cluster(2);
    for (fault, command) in [
        (Fault::KillSession, "$A run --retry 1 --on node ./program"),
        (Fault::KillAgent, "$A run --retry 1 --on node ./program"),
        (Fault::KillSession, "./spread './program; exit' --retry=1"),
    ] {
        arena.prepare("rm -f log");
        let outcome = lose(&arena, fault, "echo once; echo x >> log; pause; exit 3", command);
        outcome.expect_exit(3);
        assert_eq!(outcome.output() + &read(&arena, "log"), "once\nx\nx\n");
        assert!(
            outcome.message().contains("stay as they are"),
            "{}",
            outcome.message()
        );
    }
    arena.expect_clean();
}

#[test]
fn a_rerun_keeps_its_view() {
    let mut arena = cluster(1);
    arena.prepare("echo secret > hidden");
    for fault in [Fault::KillSession, Fault::KillAgent] {
        let command = "$A run --retry 1 --on node --hide hidden ./program";
        let outcome = lose(&arena, fault, "pause; cat hidden || echo denied", command);
        assert_eq!(outcome.output(), "denied\n", "{}", outcome.message());
    }
    arena.expect_clean();
}

#[test]
fn a_program_that_is_killed_on_a_live_node_stays_dead() {
    let mut arena = cluster(1);
    install(&arena, "pause");
    let job = arena.start(&script(&arena, "exec $A run --retry 1 --on node ./program"));
    let (pid, _) = until_paused(&arena);
    arena
        .watch()
        .all()
        .iter()
        .filter(|guest| guest.inner_pid == Some(pid))
        .for_each(Process::kill);
    job.wait().expect_signal(libc::SIGKILL);
    arena.expect_clean();
}

#[test]
fn a_closed_pipe_reaches_its_end() {
    let mut arena = cluster(1);
    install(&arena, "echo all; exec > /dev/null; pause");
    let outcome = arena.run(&script(
        &arena,
        "$A run --retry 1 --on node ./program | { cat; touch go; }",
    ));
    assert_eq!(outcome.output(), "all\n");
    arena.expect_clean();
}

#[test]
fn retries_are_limited() {
    let mut arena = cluster(1);
    install(&arena, "echo x >> log; pause");
    let job = arena.start(&script(&arena, "$A run --retry 1 --on node ./program"));
    for log in ["x\n", "x\nx\n"] {
        until("a run", || (read(&arena, "log") == log).then_some(()));
        inject(&arena, Fault::KillSession, until_paused(&arena).1);
    }
    let outcome = job.wait();
    outcome.expect_exit(125);
    assert!(
        outcome.message().contains("used up `--retry 1`"),
        "{}",
        outcome.message()
    );
    arena.expect_clean();
}

/// Tests three jobs that are writing files when their node is cut off. A `--retry` job is rerun at home. A
/// job that holds an `afield lock` loses the lock. An ordinary job resumes when the node returns.
#[test]
fn an_outage_fences_only_what_home_has_given_up() {
    let mut arena = cluster(1);
    let writes = |to: &str| format!("until [ -e go ]; do echo old; sleep 0.05; done {to}; echo new");
    install(&arena, &writes("> rerun"));
    let start = |text: String| arena.start(&script(&arena, &text));
    let rerun = start("$A run --retry 1 --on node ./program".to_owned());
    let waiter = start(format!(
        "$A run --stay --on node sh -c '{}' 2> notices",
        writes(">> waited")
    ));
    let holder = start(format!(
        "$A run --stay --on node $A lock --lease 3 L -- sh -c 'while :; do {}; done' >> inherited",
        writes("| tee -a ledger")
    ));
    for file in ["rerun", "waited", "ledger", "inherited"] {
        until(file, || (read(&arena, file).lines().count() > 5).then_some(()));
    }
    arena.set_network_up(false);
    start("touch go; $A lock L -- sh -c 'echo next | tee -a ledger >> inherited'".to_owned())
        .wait()
        .expect_exit(0);
    assert_eq!(rerun.wait().output(), "new\n");
    until("a notice", || read(&arena, "notices").find("no contact for"));
    arena.set_network_up(true);
    assert_eq!(waiter.wait().output(), "new\n");
    let outcome = holder.wait();
    assert!(
        outcome.message().contains("lock L is lost"),
        "{}",
        outcome.message()
    );
    assert!(arena.watch().until_none(BOUND, Process::is_guest).is_empty());
    assert_eq!(read(&arena, "rerun"), "");
    for file in ["ledger", "inherited"] {
        assert!(
            read(&arena, file).ends_with("old\nnext\n"),
            "{file}: {}",
            read(&arena, file)
        );
    }
    arena.expect_clean();
}

#[test]
#[ignore = "long run"]
fn a_job_does_not_wait_for_a_node_whose_port_refuses() {
    let mut arena = cluster(1);
    install(&arena, "pause");
    let job = arena.start(&script(&arena, "$A run --stay --on node ./program"));
    until_paused(&arena);
    signal(arena.node_pids()[0], Signal::KILL);
    let outcome = job.wait();
    outcome.expect_exit(125);
    assert!(
        outcome.message().contains("is gone: nothing is listening"),
        "{}",
        outcome.message()
    );
    arena.expect_clean();
}
