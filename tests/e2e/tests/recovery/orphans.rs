//! Tests that a node cleans up when the agent is gone. That home's guests, and the node process serving them,
//! must be killed.

use std::io::Write as _;
use std::time::{Duration, Instant};

use afield_e2e::{Arena, Ended, Job, Mode, Process, Running, modes, require, script};
use rustix::process::{Pid, Signal, kill_process};

use crate::common::outage::{self, kill_and_wait, until_named};

const WAIT_MAX: Duration = Duration::from_mins(1);

modes! {
    reincarnation in new_agent_kills_orphaned_guests;
    farewell in stopping_agent_notifies_its_node;
}

fn session_of(arena: &Arena, job: i32) -> Process {
    let is_session = |process: &Process| {
        process.is_afield()
            && !process.is_init()
            && !process.is_guest()
            && process.session != job
            && !process.command_line.contains(" agent")
            && process.parent != std::process::id() as i32
    };
    let until = Instant::now() + Duration::from_secs(10);
    loop {
        if let Some(session) = arena.watch().all().into_iter().find(is_session) {
            return session;
        }
        assert!(Instant::now() < until, "no session");
    }
}

/// After the agent restarts, the node kills the process that served the old agent. The first new job
/// triggers this. The test stops that process with `SIGSTOP` beforehand, so that it cannot notice the old
/// daemon's death by itself.
fn reincarnation(mode: Mode) {
    let mut arena = Arena::with_node(mode);
    for round in 0..2 {
        let mut job = arena.start(&arena.afield_script("echo ready; exec sleep 1000"));
        job.until_output("ready");
        let session = session_of(&arena, job.pid());
        kill_process(Pid::from_raw(session.pid).unwrap(), Signal::STOP).unwrap();
        kill_and_wait(&arena.agent().expect("an agent"));
        // Leftovers are expected here, so check only the status.
        assert_eq!(job.wait().ended, Ended::Exit(125));
        arena.run(&arena.afield_script("exit 7")).expect_exit(7);
        let left = arena.watch().all();
        let same = |process: &Process| process.pid == session.pid && process.is_afield();
        assert!(!left.iter().any(same), "round {round}: {left:?}");
    }
    arena.expect_clean();
}

/// A second home, with its own key.
struct Neighbour<'a> {
    arena: &'a Arena,
}

impl<'a> Neighbour<'a> {
    /// Creates a second home that the node also admits.
    fn new(arena: &'a Arena) -> Self {
        for folder in ["neighbour", "neighbour/run"] {
            arena.make_folder(&arena.work().join(folder));
        }
        let neighbour = Self { arena };
        if arena.node_pid().is_some() {
            let homes = [arena.afield(&[]), neighbour.own(arena.afield(&[]))];
            let [first, second] = homes.map(|key| arena.fingerprint(key));
            arena.admit(&format!("priority=normal {first}\npriority=normal {second}\n"));
            let node = arena.fingerprint(arena.afield_at_node(&[]));
            let address = arena.node_address();
            let trust = arena.afield(&["trust", "add", "there", &address, &node]);
            arena.run(&neighbour.own(trust)).expect_exit(0);
        }
        neighbour
    }

    /// Makes `job` run under the second home, by giving it that home's configuration and runtime directories.
    fn own(&self, mut job: Job) -> Job {
        let folder = self.arena.work().join("neighbour");
        job.environment = vec![
            ("XDG_CONFIG_HOME".into(), folder.clone().into()),
            ("AFIELD_RUNTIME_DIR".into(), folder.join("run").into()),
        ];
        job
    }
}

/// Stopping home's agent daemon, by command or signal, ends its guests without waiting for the reconnection
/// timeout. Other homes' guests keep running.
fn farewell(mode: Mode) {
    const BOUND: Duration = Duration::from_secs(20);
    let mut arena = Arena::new(mode);
    arena.set_grace("60");
    arena.start_node();
    let neighbour = Neighbour::new(&arena);
    arena.prepare("mkfifo go");
    // The neighbour's job never forks, so every new process belongs to the first home.
    let script = "echo ready; read line < go; echo $line; exit 6";
    let mut other = arena.start(&neighbour.own(arena.afield_script(script)));
    other.until_output("ready");
    let others: Vec<_> = arena.watch().all().iter().map(|process| process.pid).collect();
    for by_signal in [false, true, false, true] {
        let mut job = arena.start(&arena.afield_script("sleep 1000 & echo ready; wait"));
        job.until_output("ready");
        let is_agent = |process: &Process| {
            process.is_afield() && process.command_line.contains(" agent") && !others.contains(&process.pid)
        };
        let agent = arena.watch().until_some(BOUND, is_agent).expect("an agent");
        if by_signal {
            kill_process(Pid::from_raw(agent.pid).unwrap(), Signal::TERM).unwrap();
        } else {
            let stop = arena.afield(&["agent", "stop", "--force"]);
            arena.run(&stop).expect_exit(0);
        }
        // Everything started since the neighbour's job: agent, deputies, session, sandbox and guests.
        let is_new = |process: &Process| !others.contains(&process.pid);
        let left = arena.watch().until_none(BOUND, is_new);
        assert!(left.is_empty(), "by signal: {by_signal}: {left:?}");
        let outcome = job.wait();
        assert_eq!(outcome.ended, Ended::Exit(125), "{}", outcome.message());
        assert!(
            outcome.message().contains("the agent was stopped"),
            "{}",
            outcome.message()
        );
        assert!(other.is_alive());
    }
    // Open the FIFO read-write, so that the open does not block.
    let mut go = std::fs::File::options()
        .read(true)
        .write(true)
        .open(arena.work().join("go"))
        .expect("made before");
    go.write_all(b"goes on\n").expect("there is free capacity");
    let outcome = other.wait();
    outcome.expect_exit(6);
    assert_eq!(outcome.output(), "ready\ngoes on\n");
    let stop = arena.afield(&["agent", "stop"]);
    arena.run(&neighbour.own(stop)).expect_exit(0);
    arena.expect_clean();
}

/// Starts a patient node with volumes, behind a relay.
fn patient_node() -> Arena {
    let arena = outage::patient_node();
    arena.admit(&format!(
        "priority=normal,volumes=yes {}\n",
        arena.fingerprint(arena.afield(&[]))
    ));
    arena.write("waits.py", script!("orphans/waits.py"));
    arena
}

fn start_contained(arena: &Arena, task: &str, rest: &str) -> (Running, Pid) {
    arena.prepare(&format!("mkdir -p volume {task}.d"));
    let mut job = arena.afield_script(&format!("test -d {task}.d; python3 waits.py {task} {rest}"));
    job.arguments
        .splice(2..2, ["--contain".into(), "--node-volume=volume".into()]);
    (arena.start(&job), until_named(arena, &format!("{task} ready")))
}

#[test]
fn a_contained_orphan_ends_or_says_what_it_waits_for() {
    let mut arena = patient_node();
    let jobs = [("stuck", "| cat"), ("exits", ""), ("partly", "")]
        .map(|(task, rest)| start_contained(&arena, task, rest));
    arena.stop_relay();
    kill_and_wait(&arena.agent().unwrap());
    for (_, pid) in &jobs {
        kill_process(*pid, Signal::USR1).unwrap();
    }
    arena.start_relay(&[]);

    arena.prepare(&format!(
        r#"PATH={}:$PATH; afield run --on node true
        until afield ps > list && grep -q "waits for home in mkdir.* on $PWD/partly.d/results" list && ! grep -qE 'stuck|exits' list
        do sleep 0.2; done
        afield ps --json | grep '"waits": "for home' && afield recover --end $(awk '/partly/ {{ print $1 }}' list)"#,
        arena.bin().display()
    ));
    for (job, _) in jobs {
        job.wait().expect_exit(125);
    }
    arena.expect_clean();
}

/// Starts `waits.py` with a volume, and kills the agent while the link is down. Returns the job, and its process on the node.
fn leave_orphan(arena: &mut Arena) -> (Running, Pid) {
    arena.prepare("mkdir volume stuck.d");
    let run = "afield run --on node --contain --node-volume volume";
    let job = arena.start(&arena.bash(&format!(
        "exec {run} sh -c 'test -d stuck.d; python3 waits.py stuck'"
    )));
    let program = until_named(arena, "stuck ready");

    arena.stop_relay();
    outage::kill_agent(arena, &job, true);
    arena.start_relay(&[]);
    (job, program)
}

#[test]
fn ps_names_the_node_to_ask_after_a_restart() {
    let mut arena = patient_node();
    let (job, _) = leave_orphan(&mut arena);
    arena.output(
        r#"set -e; afield ps 2>&1 | grep 'may still run on node node: `afield recover --on node`'
        is_listed() { afield recover --on node && afield ps > said 2>&1 && grep 'orphaned.*waits.py' said && ! grep 'may still' said; }
        await is_listed
        afield recover --end $(awk '$3 == "orphaned" && /waits.py/ { print $1 }' said)"#,
    );
    job.wait().expect_exit(125);
    arena.expect_clean();
}

#[test]
fn a_killed_orphan_says_what_it_was_waiting_for() {
    let mut arena = patient_node();
    let (job, program) = leave_orphan(&mut arena);
    kill_process(program, Signal::USR1).unwrap();
    arena.output(
        r#"set -e; why="ended the orphaned job .*waits.py.*waiting for home in mkdir.* on $PWD/stuck.d/results.*--detach"
        is_said() { afield recover --on node >> said 2>&1 && grep "$why" said; }
        await is_said
        await eval 'afield log | grep "$why"'
        await eval 'afield nodes && ! afield ps | grep orphaned'"#,
    );
    job.wait().expect_exit(125);
    arena.expect_clean();
}

/// The agent is terminated after the link has gone, as in a shutdown that ends ssh first.
#[test]
fn a_projects_daemon_survives_a_shutdown_without_a_link_until_it_is_stopped() {
    let mut arena = patient_node();
    arena.write("daemon.sh", script!("orphans/daemon.sh"));
    let path = format!("set -e; PATH={}:$PATH", arena.bin().display());
    let mut jobs = arena.start(&arena.bash(&format!(
        r#"{path}; for project in ours other; do (
            mkdir -p $project/volume; cd $project
            printf '%s\n' 'contain = "project"' 'volumes = ["volume"]' > afield.toml; afield init --approve
            afield run --on node sh -c 'setsid sh ../daemon.sh > /dev/null 2>&1 &'
            await afield run --on node test -e volume/up
        ) done; echo ready"#
    )));
    jobs.until_output("ready");

    arena.stop_relay();
    let agent = arena.agent().unwrap().pid;
    kill_process(Pid::from_raw(agent).unwrap(), Signal::TERM).unwrap();
    let left = arena.watch().until_none(WAIT_MAX, |process| process.pid == agent);
    assert!(left.is_empty(), "{left:?}");
    arena.start_relay(&[]);

    arena.prepare(&format!(
        r#"{path}; cd ours
        afield run --on node true 2>&1 | grep 'shares the volume .* because that one is from an earlier agent, which has ended'
        afield stop
        [ "$(checked afield ps | grep -c orphaned)" = 1 ]
        [ "$(afield run --on node cat volume/data)" = saved ]
        afield stop | grep 'nothing to stop'
        cd ..; [ $(stat -c %W .) = 0 ] || mv other other.renamed; cd other*; afield stop; [ "$(afield ps --json)" = '[]' ]"#
    ));
    jobs.wait().expect_exit(0);
    arena.expect_clean();
}

#[test]
fn an_orphan_can_save_before_the_grace_period_ends() {
    let mut arena = Arena::new(Mode::TCP);
    arena.set_grace("600");
    arena.shorten_timer("orphans");
    arena.start_node();
    let home = arena.fingerprint(arena.afield(&[]));
    arena.admit(&format!("priority=normal,volumes=yes {home}\n"));
    arena.write("daemon.sh", script!("orphans/daemon.sh"));

    let run = "afield run --on node --contain --node-volume volume";
    let job = arena.start(&arena.bash(&format!("exec {run} sh daemon.sh")));
    arena.output(&format!("await {run} test -e volume/up"));
    outage::kill_agent(&arena, &job, false);

    arena.output(&format!("await {run} grep -s saved volume/data"));
    job.wait().expect_exit(125);
    arena.output("await sh -c 'afield nodes && ! afield ps | grep orphaned'");
    arena.output("await sh -c 'afield log | grep \"ended the orphaned job.*daemon.sh.*link.grace_seconds\"'");
    arena.expect_clean();
}

#[test]
fn a_session_without_a_link_ends_unless_it_has_an_exit_status() {
    let mut arena = patient_node();
    arena.run(&arena.afield_script("true")).expect_exit(0);
    let idle = arena.watch().until_some(WAIT_MAX, Process::is_init).unwrap();
    let (job, pid) = start_contained(&arena, "exits", "");
    arena.stop_relay();
    kill_process(pid, Signal::USR1).unwrap();

    let left = arena
        .watch()
        .until_none(WAIT_MAX, |process| process.pid == idle.pid);
    assert!(left.is_empty(), "{left:?}");
    // The other session has had no guests for almost as long.
    std::thread::sleep(Duration::from_secs(1));
    arena.start_relay(&[]);
    job.wait().expect_exit(7);
    arena.run(&arena.afield_script("exit 3")).expect_exit(3);
    arena.expect_clean();
}

#[test]
fn a_read_only_runtime_directory_has_a_remedy() {
    require(&["bwrap"]);
    let mut arena = Arena::new(Mode::EMBEDDED);
    arena.prepare(&format!(
        "mkdir -m 700 present; for name in present absent; do
            bwrap --ro-bind / / --dev /dev {}/afield --runtime-dir $PWD/$name run true 2>&1 | grep 'Read-only.*set AFIELD_RUNTIME_DIR' || exit
        done",
        arena.bin().display()
    ));
    arena.expect_clean();
}
