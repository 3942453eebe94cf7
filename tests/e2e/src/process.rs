//! Finds a test's processes by scanning `/proc`. They are recognized by an environment variable or by their
//! POSIX session ID.

use std::collections::HashMap;
use std::fmt::Write as _;
use std::fs;
use std::os::unix::fs::DirEntryExt as _;
use std::path::{Path, PathBuf};
use std::sync::{Arc, LazyLock, Mutex};
use std::time::{Duration, Instant};

use afield_linux::arch::nr;
use afield_linux::proc::{self, Call};
use rustix::process::{Pid, Signal, kill_process, kill_process_group};

/// The variable that marks everything a test starts; its value is the test's directory.
pub(crate) const MARKER: &str = "AFIELD_E2E";

/// Interval at which the test harness polls for a condition, and the starting value of its exponential
/// backoff.
pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Exponential backoff for expensive polls, so that a long wait does not take CPU time from the processes
/// under test.
#[derive(Debug)]
pub struct Backoff(Duration);

/// Maximum sleep between two polls while a test waits for a condition.
const PAUSE_MAX: Duration = Duration::from_millis(50);

impl Backoff {
    /// Creates a backoff that starts at the shortest polling interval.
    #[allow(clippy::new_without_default)]
    pub fn new() -> Self {
        Self(POLL_INTERVAL)
    }

    /// Sleeps for the current polling interval, then lengthens it by a quarter, up to a maximum.
    pub fn pause(&mut self) {
        std::thread::sleep(self.0);
        self.0 = (self.0 * 5 / 4).min(PAUSE_MAX);
    }
}

/// Polls until `find` returns something. `what` names it if that takes two minutes.
#[track_caller]
pub fn until<T>(what: &str, mut find: impl FnMut() -> Option<T>) -> T {
    let deadline = Instant::now() + afield_runner::time_limit(Duration::from_mins(2));
    let mut pace = Backoff::new();
    loop {
        if let Some(found) = find() {
            return found;
        }
        assert!(Instant::now() < deadline, "timed out waiting for {what}");
        pace.pause();
    }
}

/// A process as `/proc` shows it.
#[derive(Clone, Debug)]
pub struct Process {
    pub pid: i32,
    pub parent: i32,
    pub session: i32,
    pub comm: String,
    /// Arguments, joined by spaces.
    pub command_line: String,
    pub executable: PathBuf,
    /// The process's pid in its own pid namespace. `None` if the process is in the same pid namespace as the
    /// test suite.
    pub inner_pid: Option<i32>,
}

/// Fields of `/proc/PID/stat`.
struct Stat {
    comm: String,
    parent: i32,
    session: i32,
    /// Start time in clock ticks since boot.
    started: u64,
}

impl Stat {
    /// Reads `/proc/PID/stat`. Returns `None` if the process is gone or a zombie.
    fn read(pid: i32) -> Option<Self> {
        let stat = fs::read(format!("/proc/{pid}/stat")).ok()?;
        let stat = String::from_utf8_lossy(&stat);
        let (head, tail) = stat.rsplit_once(") ")?;
        let comm = head.split_once('(')?.1.to_owned();
        let mut fields = tail.split(' ');
        if matches!(fields.next()?, "Z" | "X") {
            return None;
        }
        Some(Self {
            comm,
            parent: fields.next()?.parse().ok()?,
            session: fields.nth(1)?.parse().ok()?,
            started: fields.nth(15)?.parse().ok()?,
        })
    }
}

/// Start time of the suite. Older processes cannot belong to a test.
static SUITE_STARTED: LazyLock<u64> = LazyLock::new(|| {
    let suite = Stat::read(std::process::id() as i32);
    suite.expect("a process finds itself in /proc").started
});

impl Process {
    /// Returns whether this process is in `ancestor`'s process tree or POSIX session. Checking only the
    /// session would miss a node daemon's children, which call `setsid`.
    pub fn is_below(&self, ancestor: i32) -> bool {
        let mut pid = self.pid;
        while pid > 1 && pid != ancestor {
            pid = Stat::read(pid).map_or(0, |stat| stat.parent);
        }
        pid == ancestor || self.session == ancestor
    }

    /// Reads `/proc/PID`. `None` for a process that has gone or is a zombie.
    pub fn read(pid: i32) -> Option<Self> {
        let Stat {
            comm,
            parent,
            session,
            ..
        } = Stat::read(pid)?;
        let arguments = fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
        let command_line = String::from_utf8_lossy(&arguments)
            .trim_end_matches('\0')
            .replace('\0', " ");
        let executable = fs::read_link(format!("/proc/{pid}/exe")).unwrap_or_default();
        let status = fs::read_to_string(format!("/proc/{pid}/status")).unwrap_or_default();
        let numbers = status
            .lines()
            .find_map(|line| line.strip_prefix("NSpid:"))
            .unwrap_or_default();
        let inner_pid = numbers
            .split_whitespace()
            .skip(1)
            .last()
            .and_then(|number| number.parse().ok());
        Some(Self {
            pid,
            parent,
            session,
            comm,
            command_line,
            executable,
            inner_pid,
        })
    }

    /// Returns whether this process is a guest on a node.
    pub fn is_guest(&self) -> bool {
        self.inner_pid.is_some_and(|pid| pid != 1) && !self.is_revalidator() && self.comm != "afield-pids"
    }

    /// Returns whether this is the node's helper process that revalidates cached files.
    pub fn is_revalidator(&self) -> bool {
        self.inner_pid.is_some() && self.comm == "afield-refresh"
    }

    /// Returns whether this is pid 1 of the namespace in which a node runs guests.
    pub fn is_init(&self) -> bool {
        self.inner_pid == Some(1)
    }

    /// Returns whether `self` is a process that runs the `afield` executable outside the guests' sandbox,
    /// such as a deputy or a daemon.
    pub fn is_afield(&self) -> bool {
        self.inner_pid.is_none() && self.executable.file_name().is_some_and(|name| name == "afield")
    }

    /// Returns whether this is an afield process with the name of another program. `exe` is one started as `/proc/self/exe`.
    pub(crate) fn is_deputy(&self) -> bool {
        self.is_afield() && !self.comm.starts_with("afield") && self.comm != "exe"
    }

    /// Returns whether any thread of the process is blocked reading a terminal.
    pub fn is_reading_terminal(&self) -> bool {
        self.has_thread_in(|call, [file, ..]| {
            let link = fs::read_link(format!("/proc/{}/fd/{file}", self.pid)).unwrap_or_default();
            call == nr::READ && (link.starts_with("/dev/pts") || link == Path::new("/dev/tty"))
        })
    }

    /// Returns whether any thread of the process is blocked in `select` or `poll` without a timeout. In a guest, a call
    /// that only probes a terminal can also sleep, until the FUSE server has answered.
    pub fn is_polling(&self) -> bool {
        self.has_thread_in(|call, [_, _, third, _, fifth, _]| match call {
            nr::SELECT | nr::PSELECT6 => fifth == 0,
            nr::POLL => (third as i32) < 0,
            nr::PPOLL => third == 0,
            _ => false,
        })
    }

    /// Returns whether any thread is blocked in a system call whose number and arguments satisfy `is_such`.
    fn has_thread_in(&self, is_such: impl Fn(u32, [u64; 6]) -> bool) -> bool {
        let threads = proc::threads(self.pid).unwrap_or_default();
        threads.into_iter().any(|thread| {
            matches!(proc::call_now(thread), Call::Blocked(Some(call)) if is_such(call.number, call.arguments))
        })
    }

    /// Returns the CPU time of a live process, in clock ticks.
    pub fn ticks(&self) -> u64 {
        let stat = fs::read_to_string(format!("/proc/{}/stat", self.pid)).expect("the process lives");
        let (_, fields) = stat.rsplit_once(')').expect("a name in parentheses");
        // `utime` and `stime`, fields 14 and 15 in proc(5).
        let times = fields.split_ascii_whitespace().skip(11).take(2);
        times.map(|time| time.parse::<u64>().expect("a number")).sum()
    }

    /// Lists the process's open files, from the thread with the largest descriptor table.
    pub fn open_files(&self) -> Vec<PathBuf> {
        let threads = fs::read_dir(format!("/proc/{}/task", self.pid))
            .into_iter()
            .flatten()
            .flatten();
        let table = |thread: fs::DirEntry| -> Vec<PathBuf> {
            let links = fs::read_dir(thread.path().join("fd"))
                .into_iter()
                .flatten()
                .flatten();
            links.filter_map(|link| fs::read_link(link.path()).ok()).collect()
        };
        threads.map(table).max_by_key(Vec::len).unwrap_or_default()
    }

    /// Stops the process, and waits until none of its threads runs.
    pub fn stop(&self) {
        self.signal(Signal::STOP);

        let runs = |thread: fs::DirEntry| {
            let status = fs::read_to_string(thread.path().join("status")).unwrap_or_default();
            status.contains("State:\tR") || status.contains("State:\tS")
        };
        let deadline = Instant::now() + Duration::from_secs(30);
        while fs::read_dir(format!("/proc/{}/task", self.pid))
            .into_iter()
            .flatten()
            .flatten()
            .any(runs)
        {
            assert!(Instant::now() < deadline, "{self:?} does not stop");
            std::thread::sleep(POLL_INTERVAL);
        }
    }

    pub fn resume(&self) {
        self.signal(Signal::CONT);
    }

    pub fn kill(&self) {
        self.signal(Signal::KILL);
    }

    /// Sends a signal, unless the process has ended.
    fn signal(&self, signal: Signal) {
        if let Some(pid) = Pid::from_raw(self.pid) {
            let _ = kill_process(pid, signal);
        }
    }

    /// Appends each thread's state, signals, system call and kernel stack, for diagnosing hangs.
    fn describe(&self, text: &mut String) {
        let _ = writeln!(
            text,
            "  pid {} (inside: {:?}) parent {} session {} {}: {}",
            self.pid, self.inner_pid, self.parent, self.session, self.comm, self.command_line
        );
        let Ok(tasks) = fs::read_dir(format!("/proc/{}/task", self.pid)) else {
            return;
        };
        for task in tasks.flatten() {
            let path = task.path();
            let read = |name: &str| fs::read_to_string(path.join(name)).unwrap_or_default();
            let status = read("status");
            let wanted = [
                "Name:",
                "State:",
                "TracerPid:",
                "SigPnd:",
                "ShdPnd:",
                "SigBlk:",
                "SigIgn:",
                "SigCgt:",
            ];
            let lines: Vec<_> = status
                .lines()
                .filter(|line| wanted.iter().any(|name| line.starts_with(name)))
                .collect();
            let thread = task.file_name().into_string().unwrap_or_default();
            let summary = lines.join(" ").replace('\t', " ");
            let _ = writeln!(text, "    thread {thread} {summary}");
            let _ = writeln!(
                text,
                "      wchan {} syscall {}",
                read("wchan").trim(),
                read("syscall").trim()
            );
            for line in read("stack").lines() {
                let _ = writeln!(text, "      {line}");
            }
        }
    }
}

/// The test that a process belongs to, if any. A process never changes its test, so the value can be cached.
enum Owner {
    /// The process started before the test suite, so it belongs to no test.
    Machine,
    /// The process belongs to the test that sets `AFIELD_E2E` to this value.
    Test(Vec<u8>),
}

impl Owner {
    fn of(pid: i32, stat: &Stat) -> Option<Self> {
        if stat.started < *SUITE_STARTED {
            return Some(Self::Machine);
        }
        let environment = fs::read(format!("/proc/{pid}/environ")).ok()?;
        let name = format!("{MARKER}=");
        // A variable without its terminator was cut off by `execve` or the end of the process.
        let mut variables = environment.split_inclusive(|byte| *byte == 0);
        let marker = variables.find(|variable| variable.starts_with(name.as_bytes()))?;
        Some(Self::Test(marker.strip_suffix(b"\0")?.to_vec()))
    }
}

pub(crate) type Output = Arc<Mutex<Vec<u8>>>;

/// Finds all processes that belong to one test.
#[derive(Clone, Debug)]
pub struct Watch {
    marker: Vec<u8>,
    /// The POSIX session IDs of the jobs that the test has not yet waited for.
    sessions: Arc<Mutex<Vec<i32>>>,
    /// All that the test's processes have written to their standard output and error.
    outputs: Arc<Mutex<Vec<Output>>>,
}

impl Watch {
    pub(crate) fn new(value: &str) -> Self {
        Self {
            marker: format!("{MARKER}={value}").into_bytes(),
            sessions: Arc::default(),
            outputs: Arc::default(),
        }
    }

    /// Returns a new buffer for a process's output, which [`Watch::panics`] searches.
    pub(crate) fn add_output(&self) -> Output {
        let output = Output::default();
        self.outputs.lock().unwrap().push(Arc::clone(&output));
        output
    }

    /// Returns the panics in the output so far.
    pub(crate) fn panics(&self) -> Vec<String> {
        let outputs = self.outputs.lock().unwrap();
        outputs
            .iter()
            .flat_map(|output| crate::panics::in_output(&output.lock().unwrap()))
            .collect()
    }

    pub(crate) fn add_session(&self, session: i32) {
        self.sessions.lock().unwrap().push(session);
    }

    pub(crate) fn sessions_count(&self) -> usize {
        self.sessions.lock().unwrap().len()
    }

    pub(crate) fn forget_session(&self, session: i32) {
        self.sessions.lock().unwrap().retain(|known| *known != session);
    }

    /// All living processes of this test.
    pub fn all(&self) -> Vec<Process> {
        let sessions = self.sessions.lock().unwrap().clone();
        let entries = fs::read_dir("/proc").expect("/proc is mounted").flatten();
        entries
            .filter_map(|entry| Some((entry.file_name().to_str()?.parse().ok()?, entry.ino())))
            .filter(|(pid, inode)| self.owns(*pid, *inode, &sessions))
            .filter_map(|(pid, _)| Process::read(pid))
            .collect()
    }

    /// Returns whether a process belongs to this test. The lookup is cached, because tests repeat it for
    /// every process on the machine.
    fn owns(&self, pid: i32, inode: u64, sessions: &[i32]) -> bool {
        /// Caches which test each process belongs to, keyed by pid and the inode of `/proc/PID`, which
        /// changes when a pid is reused.
        static OWNERS: LazyLock<Mutex<HashMap<(i32, u64), Owner>>> = LazyLock::new(Mutex::default);
        let is_own = |owner: &Owner| matches!(owner, Owner::Test(marker) if *marker == self.marker);
        if let Some(owner) = OWNERS.lock().unwrap().get(&(pid, inode)) {
            return is_own(owner);
        }
        let Some(stat) = Stat::read(pid) else {
            return false;
        };
        // Do not cache: a process without a marker may be about to execute a program with one.
        let Some(owner) = Owner::of(pid, &stat) else {
            return sessions.contains(&stat.session);
        };
        let is_own = is_own(&owner);
        // `readdir` reports inode 1 if it cannot instantiate the entry.
        if inode != 1 {
            OWNERS.lock().unwrap().insert((pid, inode), owner);
        }
        is_own
    }

    /// Waits until no process of this test satisfies `condition`. Returns those that still do after `bound`.
    pub fn until_none(&self, bound: Duration, condition: impl Fn(&Process) -> bool) -> Vec<Process> {
        let deadline = Instant::now() + bound;
        let mut pace = Backoff::new();
        loop {
            let left: Vec<_> = self.all().into_iter().filter(&condition).collect();
            if left.is_empty() || Instant::now() > deadline {
                return left;
            }
            pace.pause();
        }
    }

    /// Waits until some process of this test satisfies `condition`.
    pub fn until_some(&self, bound: Duration, condition: impl Fn(&Process) -> bool) -> Option<Process> {
        let deadline = Instant::now() + bound;
        let mut pace = Backoff::new();
        loop {
            if let Some(process) = self.all().into_iter().find(&condition) {
                return Some(process);
            }
            if Instant::now() > deadline {
                return None;
            }
            pace.pause();
        }
    }

    /// Describes where each process and thread of this test is blocked.
    pub fn describe(&self) -> String {
        let mut text = String::new();
        for process in self.all() {
            process.describe(&mut text);
        }
        text
    }

    /// Kills every process that this test has started.
    pub(crate) fn kill_all(&self) {
        for session in self.sessions.lock().unwrap().iter() {
            if let Some(group) = Pid::from_raw(*session) {
                let _ = kill_process_group(group, Signal::KILL);
            }
        }
        let deadline = Instant::now() + Duration::from_secs(5);
        loop {
            let left = self.all();
            if left.is_empty() || Instant::now() > deadline {
                return;
            }
            left.iter().for_each(Process::kill);
            std::thread::sleep(POLL_INTERVAL);
        }
    }
}

pub(crate) fn list(processes: &[Process]) -> String {
    let lines = processes.iter().map(|process| {
        let Process {
            pid,
            inner_pid,
            parent,
            session,
            comm,
            command_line,
            ..
        } = process;
        format!(
            "  pid {pid} (inside: {inner_pid:?}) parent {parent} session {session} {comm}: {command_line}"
        )
    });
    lines.collect::<Vec<_>>().join("\n")
}
