//! Tests the documented Slurm setup with a mock `srun`: jobs waiting for the same allocation, cancelling that
//! wait, and moving on when the allocation ends.

use std::fs;

use afield_e2e::{Arena, Process, Running, require, until};
use rustix::process::{Pid, Signal, kill_process};

use super::{TIME_MAX, arena_with, recipe, script};

const QUEUED: &str = "node cluster.1: srun: job 7 queued and waiting for resources\n";

const UNTIL_END: &str = "echo started; until [ -e end ]; do :; done; echo finished; exit 4";

fn with_cluster(test: impl FnOnce(&Arena)) {
    require(&["/usr/bin/python3"]);
    let mut arena = arena_with(recipe("[node.cluster]"));
    arena.write("srun.py", include_str!("srun.py"));
    arena.prepare("install srun.py srun");
    test(&arena);
    arena.expect_clean();
}

fn start(arena: &Arena, text: &str) -> Running {
    arena.start(&script(
        arena,
        &format!("exec afield run --on cluster.1 -- sh -c '{text}' 2>&1"),
    ))
}

/// Starts a job and waits until it prints `srun`'s message that the allocation is queued.
fn enqueue(arena: &Arena, text: &str) -> Running {
    let mut job = start(arena, text);
    job.until_output(QUEUED);
    job
}

fn send(pid: i32, signal: Signal) {
    kill_process(Pid::from_raw(pid).unwrap(), signal).unwrap();
}

fn interrupt(job: Running) {
    send(job.pid(), Signal::INT);
    job.wait().expect_signal(libc::SIGINT);
}

fn touch(arena: &Arena, name: &str) {
    arena.write(name, "");
}

fn events(arena: &Arena) -> String {
    fs::read_to_string(arena.work().join("events")).unwrap()
}

fn is_of_node(process: &Process) -> bool {
    process.command_line.contains("node --bridge")
}

#[test]
fn jobs_keep_their_place_when_the_first_is_interrupted() {
    with_cluster(|arena| {
        let first = enqueue(arena, "touch first");
        let second = enqueue(arena, "exit 2");
        interrupt(first);
        let third = enqueue(arena, "exit 3");
        touch(arena, "grant");
        for (job, code) in [(second, 2), (third, 3)] {
            let outcome = job.wait();
            outcome.expect_exit(code);
            assert_eq!(outcome.output(), format!("afield: {QUEUED}"));
        }
        assert_eq!(events(arena), "queued\ngranted\n");
        assert!(!arena.work().join("first").exists());
    });
}

#[test]
fn the_last_interrupted_job_withdraws_the_request() {
    with_cluster(|arena| {
        [(); 2]
            .map(|()| enqueue(arena, "true"))
            .into_iter()
            .for_each(interrupt);
        until("the withdrawal", || events(arena).find("withdrawn"));
        interrupt(enqueue(arena, "true"));
        until("the second withdrawal", || {
            (events(arena) == "queued\nwithdrawn\n".repeat(2)).then_some(())
        });
    });
}

#[test]
fn stopping_the_agent_withdraws_the_request() {
    with_cluster(|arena| {
        let jobs = [(); 2].map(|()| enqueue(arena, "true"));
        arena
            .run(&arena.afield(&["agent", "stop", "--force"]))
            .expect_exit(0);
        for job in jobs {
            job.wait().expect_exit(125);
        }
        assert_eq!(events(arena), "queued\nwithdrawn\n");
    });
}

/// Tests a node's shutdown at the end of its Slurm allocation.
///
/// `notice` sends the node the termination warning. The running job must then migrate home, the allocation
/// must end, and the job must move on to a new one.
fn drains(notice: impl FnOnce(&Arena)) {
    with_cluster(|arena| {
        touch(arena, "grant");
        let mut job = start(arena, UNTIL_END);
        job.until_output("started");
        fs::remove_file(arena.work().join("grant")).unwrap();
        notice(arena);
        let left = arena.watch().until_none(TIME_MAX, is_of_node);
        assert!(left.is_empty(), "{left:?}");

        touch(arena, "grant");
        until("the job's return", || {
            arena.run(&arena.afield(&["ps"])).output().find(" cluster.1 ")
        });
        touch(arena, "end");
        let outcome = job.wait();
        outcome.expect_exit(4);
        let expected = "started\nafield: node cluster.1 is shutting down; moving this job off it\n";
        let output = outcome.output();
        assert!(
            output.contains(expected) && output.ends_with("finished\n"),
            "{output}"
        );
        start(arena, "exit 5").wait().expect_exit(5);
        assert_eq!(events(arena), "queued\ngranted\n".repeat(2));
    });
}

#[test]
fn the_notice_before_the_time_limit_drains_the_node() {
    drains(|arena| touch(arena, "limit"));
}

/// Guests migrate home even if Slurm's shutdown signal also reaches the guests themselves. When Slurm uses
/// cgroups, it signals every process in the job step, not only the node daemon.
#[test]
fn signals_to_the_whole_step_drain_the_node() {
    for signal in [Signal::USR1, Signal::TERM] {
        drains(|arena| {
            // Guests come first, so that they get the signal before they move.
            let mut step = arena.watch().all();
            step.retain(|process| is_of_node(process) || process.is_guest());
            step.sort_by_key(|process| process.inner_pid.is_none());
            for process in step {
                let _ = kill_process(Pid::from_raw(process.pid).unwrap(), signal);
            }
        });
    }
}
