//! Runs a command, collects its output and exit status, and diagnoses hangs.

use std::fmt;
use std::io::{Read, Write as _};
use std::os::unix::process::ExitStatusExt as _;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::{Duration, Instant, SystemTime};

use afield_runner::time_limit;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::process::{Pid, PidfdFlags, WaitId, WaitIdOptions, pidfd_open, waitid};

use crate::case::Stdin;
use crate::process::{POLL_INTERVAL, Process, Watch};
use crate::sys::{ChildSetup, prepare};
use crate::tree::Tree;

/// How a process ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ended {
    Exit(i32),
    Signal {
        number: i32,
        core: bool,
    },
    /// The process did not exit before its timeout.
    TimedOut,
}

impl From<ExitStatus> for Ended {
    fn from(status: ExitStatus) -> Self {
        match (status.code(), status.signal()) {
            (Some(code), _) => Self::Exit(code),
            (None, Some(number)) => Self::Signal {
                number,
                core: status.core_dumped(),
            },
            (None, None) => Self::TimedOut,
        }
    }
}

impl fmt::Display for Ended {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Exit(code) => write!(formatter, "exit status {code}"),
            Self::Signal { number, core: false } => write!(formatter, "signal {number}"),
            Self::Signal { number, core: true } => write!(formatter, "signal {number} with core flag"),
            Self::TimedOut => formatter.write_str("no end within its time"),
        }
    }
}

/// The observable results of a run.
#[derive(Clone, Debug)]
pub struct Outcome {
    pub stdout: Vec<u8>,
    pub stderr: Vec<u8>,
    pub ended: Ended,
    /// The period from before the test's setup script until after the command's exit. File timestamps in this
    /// period vary between runs, so they are not compared.
    pub window: (SystemTime, SystemTime),
    pub tree: Tree,
    /// Problems that fail any test: a hang, output held open, or leftover processes.
    pub problems: Vec<String>,
}

impl Outcome {
    /// Standard error as text.
    pub fn message(&self) -> String {
        String::from_utf8_lossy(&self.stderr).into_owned()
    }

    /// Standard output as text.
    pub fn output(&self) -> String {
        String::from_utf8_lossy(&self.stdout).into_owned()
    }

    /// Panics unless the run exited with `code`, closed its output and left no processes behind.
    #[track_caller]
    pub fn expect_exit(&self, code: i32) {
        self.expect(Ended::Exit(code));
    }

    /// Panics unless the run was killed by this signal without a core dump, closed its output and left no
    /// processes behind.
    #[track_caller]
    pub fn expect_signal(&self, number: i32) {
        self.expect(Ended::Signal { number, core: false });
    }

    /// Panics unless afield itself failed, with a message that contains all of `words`, and without output.
    #[track_caller]
    pub fn expect_refusal(&self, words: &[&str]) {
        self.expect_exit(125);
        let message = self.message();
        assert!(self.stdout.is_empty(), "{}", self.output());
        assert!(message.starts_with("afield: "), "{message}");
        for word in words {
            assert!(message.contains(word), "no {word:?} in: {message}");
        }
    }

    #[track_caller]
    fn expect(&self, ended: Ended) {
        let trouble = self.problems.join("\n");
        assert!(
            self.ended == ended && self.problems.is_empty(),
            "expected {ended}: {}\n{trouble}\nstdout: {}\nstderr: {}",
            self.ended,
            self.output(),
            self.message()
        );
    }
}

/// Collects a child process's output on a background thread.
struct Collector {
    bytes: Arc<Mutex<Vec<u8>>>,
    thread: JoinHandle<()>,
}

impl Collector {
    fn new(mut from: impl Read + Send + 'static, watch: &Watch) -> Self {
        let bytes = watch.add_output();
        let to = Arc::clone(&bytes);
        let thread = std::thread::spawn(move || {
            let mut buffer = [0; 1 << 16];
            while let Ok(count @ 1..) = from.read(&mut buffer) {
                to.lock().unwrap().extend_from_slice(&buffer[..count]);
            }
        });
        Self { bytes, thread }
    }

    /// Waits for EOF until `deadline`. Returns the output so far and whether EOF was reached.
    fn finish(self, deadline: Instant) -> (Vec<u8>, bool) {
        while !self.thread.is_finished() && Instant::now() < deadline {
            std::thread::sleep(POLL_INTERVAL);
        }
        let is_complete = self.thread.is_finished();
        (self.bytes.lock().unwrap().clone(), is_complete)
    }
}

/// A child process that a test has started and whose output is being collected.
pub struct Running {
    child: Child,
    stdout: Collector,
    stderr: Collector,
    watch: Watch,
    started: SystemTime,
    deadline: Instant,
}

/// How long a test waits, after a job exits, for the job's output pipes to close and its remaining processes
/// to exit.
const GRACE: Duration = Duration::from_secs(5);

impl Running {
    pub(crate) fn start(
        mut command: Command,
        stdin: &Stdin,
        surroundings: &ChildSetup,
        watch: &Watch,
        timeout: Duration,
    ) -> Self {
        let started = SystemTime::now();
        prepare(&mut command, surroundings);
        let input = match stdin {
            Stdin::Null => Stdio::null(),
            Stdin::Pipe(_) => Stdio::piped(),
        };
        command.stdin(input).stdout(Stdio::piped()).stderr(Stdio::piped());
        let program = command.get_program().to_owned();
        let mut child = command
            .spawn()
            .unwrap_or_else(|error| panic!("cannot start {program:?}: {error}"));
        watch.add_session(child.id() as i32);
        if let (Stdin::Pipe(bytes), Some(mut pipe)) = (stdin, child.stdin.take()) {
            let bytes = bytes.clone();
            std::thread::spawn(move || {
                // The job may not read all its input.
                let _ = pipe.write_all(&bytes);
            });
        }
        Self {
            stdout: Collector::new(child.stdout.take().unwrap(), watch),
            stderr: Collector::new(child.stderr.take().unwrap(), watch),
            watch: watch.clone(),
            child,
            started,
            deadline: Instant::now() + time_limit(timeout),
        }
    }

    pub fn pid(&self) -> i32 {
        self.child.id() as i32
    }

    /// Returns whether the job is still running, without reaping it.
    pub fn is_alive(&self) -> bool {
        let options = WaitIdOptions::EXITED | WaitIdOptions::NOHANG | WaitIdOptions::NOWAIT;
        let found = waitid(WaitId::Pid(Pid::from_child(&self.child)), options);
        found.expect("the child is ours").is_none()
    }

    /// Returns the job's standard output so far.
    pub fn output_so_far(&self) -> Vec<u8> {
        self.stdout.bytes.lock().unwrap().clone()
    }

    /// Whether the job writes `text` before the deadline.
    pub(crate) fn prints_before(&self, text: &str, deadline: Instant) -> bool {
        loop {
            // Check for EOF before reading, since the text may be the job's last output.
            let is_over = Instant::now() > deadline || self.stdout.thread.is_finished();
            if String::from_utf8_lossy(&self.output_so_far()).contains(text) {
                return true;
            }
            if is_over {
                return false;
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    /// Waits until the job has written `text`.
    #[track_caller]
    pub fn until_output(&mut self, text: &str) {
        assert!(
            self.prints_before(text, self.deadline),
            "no {text:?} from the job:\n{}",
            self.watch.describe()
        );
    }

    /// Reaps a helper process that the test has killed, without checking whether it left other processes
    /// behind.
    pub fn reap(mut self) {
        let _ = self.child.wait();
        self.watch.forget_session(self.pid());
    }

    /// Waits for the job to exit. On timeout, kills all processes of the test.
    pub fn wait(mut self) -> Outcome {
        let pid = self.pid();
        let mut trouble = Vec::new();
        let ended = if wait_until(pid, self.deadline) {
            Ended::from(self.child.wait().expect("the child is ours"))
        } else {
            trouble.push(format!(
                "does not end; what its processes wait for:\n{}",
                self.watch.describe()
            ));
            self.watch.kill_all();
            let _ = self.child.wait();
            Ended::TimedOut
        };
        let deadline = Instant::now() + time_limit(GRACE);
        let (stdout, is_complete) = self.stdout.finish(deadline);
        let (stderr, is_complete_too) = self.stderr.finish(deadline);
        if !(is_complete && is_complete_too) {
            let who = self.watch.describe();
            trouble.push(format!(
                "output is still held open {GRACE:?} after the end, perhaps by one of:\n{who}"
            ));
        }
        // Deputies are in the job's session. Guests are in another pid namespace and can be attributed to
        // this job only if no other is running.
        let is_alone = self.watch.sessions_count() == 1;
        let is_left = |process: &Process| process.session == pid || is_alone && process.is_guest();
        let left = self.watch.until_none(time_limit(GRACE), is_left);
        if !left.is_empty() {
            trouble.push(format!("processes left behind:\n{}", crate::process::list(&left)));
            left.iter().for_each(Process::kill);
        }
        self.watch.forget_session(pid);
        let window = (self.started, SystemTime::now());
        Outcome {
            stdout,
            stderr: without_starvation(&stderr),
            ended,
            window,
            tree: Tree::default(),
            problems: trouble,
        }
    }
}

/// Whether the process ends before the deadline. Does not reap it.
fn wait_until(pid: i32, deadline: Instant) -> bool {
    let pidfd = Pid::from_raw(pid).and_then(|pid| pidfd_open(pid, PidfdFlags::empty()).ok());
    let pidfd = pidfd.expect("a child that was not waited for has a pidfd");
    loop {
        let left = deadline.saturating_duration_since(Instant::now());
        let left = Timespec {
            tv_sec: left.as_secs() as i64,
            tv_nsec: left.subsec_nanos().into(),
        };
        match poll(&mut [PollFd::new(&pidfd, PollFlags::IN)], Some(&left)) {
            Ok(count) => return count == 1,
            Err(rustix::io::Errno::INTR) => {}
            Err(error) => panic!("poll: {error}"),
        }
    }
}

/// Removes the notice that a job on a node with idle priority prints if other tests keep the machine busy.
fn without_starvation(stderr: &[u8]) -> Vec<u8> {
    let is_notice = |line: &[u8]| String::from_utf8_lossy(line).contains("this job gets only its idle time");
    let lines = stderr.split_inclusive(|byte| *byte == b'\n');
    lines.filter(|line| !is_notice(line)).flatten().copied().collect()
}
