//! A contained job that cannot start or continue always ends, and says why.

use std::time::Duration;

use afield_e2e::{Arena, Ended, Job, Mode, Process, Running, modes, require, until};
use rustix::process::{Pid, Signal, kill_process};

modes! {
    a_busy_port_in_its_own_container [everywhere]: |mode| busy_port(mode, Container::Own);
    a_busy_port_in_a_shared_container: |mode| busy_port(mode, Container::Shared);
    a_busy_port_after_another_project: |mode| busy_port(mode, Container::TakenOver);
    killed_parts_of_its_own_container [basic]: |mode| killed_parts(mode, Container::Own);
    killed_parts_of_a_shared_container: |mode| killed_parts(mode, Container::Shared);
    killed_parts_after_another_project: |mode| killed_parts(mode, Container::TakenOver);
    a_busy_port_is_named_on_a_terminal;
    the_exit_does_not_overtake_the_reason;
    a_killed_first_process_is_the_result;
    a_taken_notify_socket_is_named;
    a_signal_ends_a_failing_job;
}

/// The points from the creation of a job's init to its last report.
const POINTS: [&str; 7] = [
    "init-setup",
    "session-execute",
    "session-contain",
    "deputy-start",
    "init-start",
    "relay-end",
    "init-finish",
];
const INIT_KILLED: &str = "its init process was killed";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Container {
    Own,
    /// That of a project, in which another job runs.
    Shared,
    /// That of a project with a volume, in the session of another one.
    TakenOver,
}

struct Fixture {
    arena: Arena,
    container: Container,
    /// The jobs and servers that run until the end of the test.
    others: Vec<Running>,
}

impl Fixture {
    fn new(mode: Mode, container: Container) -> Self {
        let mut arena = Arena::with_pause_points(mode);
        arena.start_node();
        let mut fixture = Self {
            arena,
            container,
            others: Vec::new(),
        };

        fixture.arena.prepare("mkdir first second");
        match container {
            Container::Own => {}
            Container::Shared => {
                fixture.configure("second", "");
                fixture.keep(&fixture.job("sh -c 'echo ready; exec sleep 1000'"));
            }
            Container::TakenOver => {
                if fixture.arena.node_pid().is_some() {
                    let home = fixture.arena.fingerprint(fixture.arena.afield(&[]));
                    fixture
                        .arena
                        .admit(&format!("priority=normal,volumes=yes {home}\n"));
                }
                for project in ["first", "second"] {
                    fixture.configure(project, "volumes = ['build']");
                    fixture.arena.run(&fixture.job_in(project, "true")).expect_exit(0);
                }

                let all = fixture.arena.watch().all();
                let sandboxes = all.iter().filter(|process| process.comm == "afield-sandbox");
                assert_eq!(sandboxes.count(), 1, "{all:#?}");
            }
        }
        fixture
    }

    fn configure(&self, project: &str, lines: &str) {
        self.arena.output(&format!(
            "cd {project} && printf '%s\\n' \"contain = 'project'\" \"{lines}\" > afield.toml && afield init --approve"
        ));
    }

    fn job(&self, arguments: &str) -> Job {
        self.job_in("second", arguments)
    }

    fn job_in(&self, project: &str, arguments: &str) -> Job {
        let node = self.arena.node_pid().map_or("embedded", |_| "node");
        let contain = if self.container == Container::Own {
            "--contain"
        } else {
            ""
        };
        let script = format!("cd {project} && exec afield run --on {node} {contain} {arguments}");
        Job {
            timeout: Duration::from_mins(1),
            ..self.arena.bash(&script)
        }
    }

    /// Starts `job`, and returns its output up to the word `ready`.
    fn keep(&mut self, job: &Job) -> String {
        let mut running = self.arena.start(job);
        running.until_output("ready\n");
        let output = String::from_utf8(running.output_so_far()).unwrap();
        self.others.push(running);
        output.replace("ready\n", "").trim().to_owned()
    }

    /// Returns a job that cannot start, and the start of its reason.
    fn job_with_busy_port(&mut self) -> (Job, String) {
        require(&["python3"]);
        let server = "import signal, socket; server = socket.create_server(('127.0.0.1', 0))
print(server.getsockname()[1], 'ready', flush=True); signal.pause()";
        let server = Job::new(Duration::from_mins(10)).with_arguments(["python3", "-Sc", server]);

        let option = format!("--publish {}", self.keep(&server));
        (self.job(&format!("{option} touch ran")), format!("{option}: "))
    }

    /// Returns the relay of a job that is held after the creation of its init, and that init.
    fn parts_of(&self, job: &Running) -> [Process; 2] {
        let all = self.arena.watch().all();
        let find = |is_such: &dyn Fn(&Process) -> bool| {
            let found = all.iter().find(|process| is_such(process));
            found.unwrap_or_else(|| panic!("{all:#?}")).clone()
        };

        let is_init = |process: &Process, relay| process.parent == relay && process.comm == "afield-init";
        let relay =
            find(&|it| it.inner_pid == Some(job.pid()) && all.iter().any(|child| is_init(child, it.pid)));
        let init = find(&|process| is_init(process, relay.pid));
        [relay, init]
    }

    /// Checks that the failures have disturbed neither the next job nor the running ones.
    fn finish(mut self) {
        self.arena.run(&self.job("sh -c 'exit 7'")).expect_exit(7);
        assert!(!self.arena.work().join("second/ran").exists());

        for other in self.others.drain(..) {
            signal(&other, Signal::TERM);
            other.wait().expect_signal(libc::SIGTERM);
        }
        self.arena.expect_clean();
    }
}

fn signal(job: &Running, signal: Signal) {
    kill_process(Pid::from_raw(job.pid()).unwrap(), signal).unwrap();
}

fn kill(process: &Process) {
    process.kill();
    until_gone(process);
}

fn until_gone(process: &Process) {
    until("the end of a process", || {
        Process::read(process.pid).is_none().then_some(())
    });
}

/// The session reads the reason only after a whole other job has run.
fn busy_port(mode: Mode, container: Container) {
    let mut fixture = Fixture::new(mode, container);
    let (job, reason) = fixture.job_with_busy_port();
    let arena = &fixture.arena;

    let hold = arena.hold("session-receive");
    let job = arena.start(&job);
    arena.until_held(&hold);
    arena.run(&fixture.job("true")).expect_exit(0);
    assert!(job.is_alive(), "it has ended without its reason");

    arena.release(hold);
    let outcome = job.wait();
    outcome.expect_refusal(&[&reason, "choose another port"]);
    assert_eq!(outcome.message().matches("cannot continue").count(), 1);
    fixture.finish();
}

fn a_busy_port_is_named_on_a_terminal(mode: Mode) {
    let mut fixture = Fixture::new(mode, Container::Own);
    let (job, reason) = fixture.job_with_busy_port();

    let terminal = fixture
        .arena
        .open_terminal(&job, &fixture.arena.work(), (24, 300));
    terminal.until(&reason);
    assert_eq!(terminal.wait().0, Ended::Exit(125));
    fixture.finish();
}

/// Init dies with its reason unread, and the relay after it.
fn the_exit_does_not_overtake_the_reason(mode: Mode) {
    let mut fixture = Fixture::new(mode, Container::Own);
    let (job, reason) = fixture.job_with_busy_port();
    let arena = &fixture.arena;

    let hold = arena.hold("session-receive");
    let job = arena.start(&job);
    arena.until_held(&hold);
    let [relay, init] = fixture.parts_of(&job);
    kill(&init);
    until_gone(&relay);
    arena.run(&fixture.job("true")).expect_exit(0);

    arena.release(hold);
    job.wait().expect_refusal(&[&reason]);
    fixture.finish();
}

/// Kills the relay or init at each point. At the last two, the relay cannot notice the death of its init.
fn killed_parts(mode: Mode, container: Container) {
    let fixture = Fixture::new(mode, container);
    let arena = &fixture.arena;

    for (point, kills_init) in POINTS
        .into_iter()
        .flat_map(|point| [(point, false), (point, true)])
    {
        eprintln!("at {point}, killing init: {kills_init}");
        // At this point the job runs on, and must not finish by itself.
        let command = match point {
            "deputy-start" => "sleep 1000",
            _ => "sh -c 'exit 3'",
        };

        let hold = arena.hold(point);
        let job = arena.start(&fixture.job(command));
        arena.until_held(&hold);
        let [relay, init] = fixture.parts_of(&job);
        let has_started = !POINTS[..3].contains(&point);
        kill(if kills_init { &init } else { &relay });
        if has_started {
            [relay, init].iter().for_each(until_gone);
        }
        arena.release(hold);

        let outcome = job.wait();
        match (has_started, kills_init) {
            (true, true) => outcome.expect_refusal(&[INIT_KILLED]),
            (false, true) => outcome.expect_refusal(&[]),
            (false, false) if outcome.ended == Ended::Exit(125) => outcome.expect_refusal(&[]),
            (_, false) => {
                outcome.expect_signal(libc::SIGKILL);
                assert_eq!(outcome.message(), "");
            }
        }
    }
    fixture.finish();
}

fn a_killed_first_process_is_the_result(mode: Mode) {
    let fixture = Fixture::new(mode, Container::Own);
    let arena = &fixture.arena;

    // Init is to find the process dead when it releases it, and before it has reported that.
    let (start, end) = (arena.hold("init-start"), arena.hold("relay-end"));
    let job = arena.start(&fixture.job("touch ran"));
    arena.until_held(&start);
    let [_, init] = fixture.parts_of(&job);
    kill(
        arena
            .watch()
            .all()
            .iter()
            .find(|it| it.parent == init.pid)
            .unwrap(),
    );
    arena.until_held(&end);

    arena.release(start);
    let has_released = || {
        let threads = std::fs::read_dir(format!("/proc/{}/task", init.pid));
        (threads.expect("init lives").count() == 1).then_some(())
    };
    until("the end of init's thread", has_released);
    arena.release(end);

    job.wait().expect_signal(libc::SIGKILL);
    fixture.finish();
}

/// Another job of the container has taken the name.
fn a_taken_notify_socket_is_named(mode: Mode) {
    require(&["python3"]);
    let mut fixture = Fixture::new(mode, Container::Shared);
    let mut job = fixture.job("touch ran");
    job.environment.push(("NOTIFY_SOCKET".into(), "@manager".into()));

    let hold = fixture.arena.hold("session-spawn");
    let job = fixture.arena.start(&job);
    fixture.arena.until_held(&hold);
    fixture.keep(&fixture.job(&format!(
        "python3 -Sc \"import signal, socket; taken = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
taken.bind('\\0afield-notify-{}'); print('ready', flush=True); signal.pause()\"",
        job.pid()
    )));

    fixture.arena.release(hold);
    job.wait().expect_refusal(&["NOTIFY_SOCKET"]);
    fixture.finish();
}

/// The signal finds a first process that will never execute its program.
fn a_signal_ends_a_failing_job(mode: Mode) {
    let mut fixture = Fixture::new(mode, Container::Shared);
    let (job, reason) = fixture.job_with_busy_port();

    for point in ["session-contain", "init-start", "session-receive"] {
        let hold = fixture.arena.hold(point);
        let job = fixture.arena.start(&job);
        fixture.arena.until_held(&hold);
        signal(&job, Signal::TERM);
        fixture.arena.release(hold);

        let outcome = job.wait();
        match outcome.ended {
            Ended::Exit(125) => outcome.expect_refusal(&[&reason]),
            _ => outcome.expect_signal(libc::SIGTERM),
        }
    }
    fixture.finish();
}
