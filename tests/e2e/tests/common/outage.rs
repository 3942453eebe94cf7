//! A node behind a relay that the test stops and starts.

use std::fs;
use std::process::Command;
use std::time::Duration;

use afield_e2e::{Arena, Job, Mode, Process, Running, require, script, until};
use rustix::process::{Pid, Signal, kill_process};

/// Starts a node that waits long for home, behind a relay.
pub fn patient_node() -> Arena {
    start_patient_node(Arena::new(Mode::TCP))
}

fn start_patient_node(mut arena: Arena) -> Arena {
    require(&["python3"]);
    arena.set_grace("600");
    arena.start_node();
    arena.start_relay(&[]);
    arena
}

/// Starts a [`patient_node`] that admits home with these `options`, and installs `work.py`.
pub fn arena(options: &str) -> Arena {
    prepare(Arena::new(Mode::TCP), options)
}

/// Like [`arena`], for an arena that has no node yet.
pub fn prepare(mut arena: Arena, options: &str) -> Arena {
    arena.shorten_timer("write-leases");
    let arena = start_patient_node(arena);

    let home = arena.fingerprint(arena.afield(&[]));
    arena.admit(&format!("priority=normal{options} {home}\n"));
    arena.write("work.py", script!("spooling/work.py"));
    arena
}

/// Like [`prepare`], but any delay of a change counts as an outage.
pub fn impatient(mut arena: Arena, options: &str) -> Arena {
    arena.shorten_timer("late-changes");
    arena.shorten_timer("late-news");
    prepare(arena, options)
}

/// Starts a script at home, whose arguments run a command on the node.
pub fn start(arena: &Arena, script: &str) -> Running {
    let mut job =
        Job::new(Duration::from_mins(2)).with_arguments(["bash", "-o", "pipefail", "-c", script, "bash"]);
    job.arguments.extend(arena.prefix());
    arena.start(&job)
}

/// Waits for a guest whose `/proc/PID/stat` contains `text`.
pub fn until_guest(arena: &Arena, text: &str) -> Pid {
    let matches = |pid| fs::read_to_string(format!("/proc/{pid}/stat")).is_ok_and(|stat| stat.contains(text));
    until(text, || {
        let guest = arena
            .watch()
            .all()
            .into_iter()
            .find(|it| it.is_guest() && matches(it.pid))?;
        Pid::from_raw(guest.pid)
    })
}

/// Cuts the link once `tasks` are ready, and lets them begin.
pub fn leave(arena: &mut Arena, tasks: &[&str]) {
    let guests: Vec<_> = tasks
        .iter()
        .map(|task| until_guest(arena, &format!("({task} ready)")))
        .collect();
    arena.stop_relay();
    for guest in guests {
        kill_process(guest, Signal::USR1).unwrap();
    }
}

/// Returns whether a file on the node's disk contains `text`.
pub fn node_keeps(arena: &Arena, text: &str) -> bool {
    Command::new("grep")
        .args(["-rqsF", text])
        .arg(arena.node_data())
        .status()
        .unwrap()
        .success()
}

/// Returns the state letter of each thread of a process, as in `ps`. The result is empty if the process is gone.
pub fn thread_states(pid: i32) -> String {
    let state = |thread: fs::DirEntry| -> Option<char> {
        let stat = fs::read_to_string(thread.path().join("stat")).ok()?;
        stat.rsplit_once(") ")?.1.chars().next()
    };
    let threads = fs::read_dir(format!("/proc/{pid}/task"));
    threads
        .into_iter()
        .flatten()
        .flatten()
        .filter_map(state)
        .collect()
}

/// Kills an agent, and waits for its last thread. Its jobs can end while it still has its socket and its lock.
pub fn kill_and_wait(agent: &Process) {
    agent.kill();
    until("the agent to exit", || {
        matches!(thread_states(agent.pid).as_str(), "" | "Z").then_some(())
    });
}

/// Kills the agent, whose `job` then fails. If home `restarts`, the next agent also has another identity.
pub fn kill_agent(arena: &Arena, job: &Running, restarts: bool) {
    kill_and_wait(&arena.agent().unwrap());
    until("the job's end", || (!job.is_alive()).then_some(()));
    if restarts {
        fs::remove_file(arena.runtime().join("incarnation")).unwrap();
    }
}

/// Waits until the job's process has this name.
pub fn until_named(arena: &Arena, name: &str) -> Pid {
    let has_name = |it: &Process| {
        !it.is_afield()
            && fs::read_to_string(format!("/proc/{}/comm", it.pid)).is_ok_and(|it| it.trim() == name)
    };
    let process = arena
        .watch()
        .until_some(Duration::from_mins(1), has_name)
        .expect(name);
    Pid::from_raw(process.pid).unwrap()
}

/// Sets the time from which [`renewed`] counts. The kernel's own could lag by a tick.
pub fn mark_time(arena: &Arena) {
    arena.prepare("touch -d @$(date +%s.%N) mark");
}

/// Returns the files that have got a new modification time since [`mark_time`].
pub fn renewed(arena: &Arena) -> Vec<String> {
    let found = arena.output(r"find . -type f -newer mark -printf '%P\n' | LC_ALL=C sort");
    found.lines().map(str::to_owned).collect()
}
