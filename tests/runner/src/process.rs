//! Runs one test in a process of its own: the parent's side, then the child's.

use std::ffi::OsString;
use std::fs::File;
use std::io::{self, Read as _, Seek as _};
use std::process::{Child, Command, ExitCode, Stdio};
use std::sync::OnceLock;

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fs::{MemfdFlags, OFlags, fcntl_setfl, memfd_create};
use rustix::process::{Pid, PidfdFlags, pidfd_open};

use crate::{Spawn, Suite, Test};

/// Names the test that this process runs. A test that executes its own program thus runs again there.
const TEST_VARIABLE: &str = "AFIELD_TEST_NAME";

/// The exit status of a test that cannot run, as in Automake.
const SKIP_STATUS: u8 = 77;

/// Precedes the reason in the output of such a test.
const SKIP_PREFIX: &str = "the test is skipped: ";

/// How long a killed test may take to end.
const KILL_SECONDS: i64 = 30;

/// Not the payload of the unwinding, which a test could catch, or lose when it joins a thread.
static SKIP_REASON: OnceLock<String> = OnceLock::new();

pub(crate) enum Verdict {
    Passed,
    Failed(String),
    Ignored(String),
}

/// How the processes of all tests are started.
pub(crate) struct Launch {
    pub environment: Vec<(&'static str, OsString)>,
    /// The factor for time limits.
    pub slowdown: u32,
    pub spawn: Spawn,
}

/// Runs `test` in a child process. Returns the verdict and the test's output.
pub(crate) fn run_child(test: &Test, launch: &Launch) -> io::Result<(Verdict, String)> {
    // A pipe would not end if the test left a daemon behind.
    let mut log = File::from(memfd_create("test-output", MemfdFlags::CLOEXEC)?);
    fcntl_setfl(&log, OFlags::APPEND)?;
    let mut command = Command::new(std::env::current_exe()?);
    command
        .env(TEST_VARIABLE, test.name())
        .envs(launch.environment.iter().cloned())
        .stdin(Stdio::null())
        .stdout(log.try_clone()?)
        .stderr(log.try_clone()?);
    let (mut child, _resources) = (launch.spawn)(test.name(), &mut command)?;

    let seconds = if Suite::current() == Suite::Long {
        3600
    } else {
        300
    };
    let seconds = seconds * i64::from(launch.slowdown);
    let requested = std::env::var("AFIELD_GENERATED_SECONDS").ok();
    let seconds = seconds + requested.and_then(|text| text.parse().ok()).unwrap_or(0);
    let is_in_time = exits_within(&child, seconds)?;
    if !is_in_time {
        child.kill()?;
        // The first process of a pid namespace outlives all others, even one that is stuck in the kernel.
        exits_within(&child, KILL_SECONDS)?;
    }
    let status = child.try_wait()?.filter(|_| is_in_time);

    let mut output = Vec::new();
    log.rewind()?;
    log.read_to_end(&mut output)?;
    let output = String::from_utf8_lossy(&output).into_owned();

    let reason = output.lines().find_map(|line| line.strip_prefix(SKIP_PREFIX));
    let verdict = match (status, reason) {
        (None, _) => Verdict::Failed(format!("timed out after {seconds} s")),
        (Some(status), _) if status.success() => Verdict::Passed,
        (Some(status), Some(reason)) if status.code() == Some(SKIP_STATUS.into()) => {
            Verdict::Ignored(reason.to_owned())
        }
        (Some(status), _) => Verdict::Failed(status.to_string()),
    };
    Ok((verdict, output))
}

fn exits_within(child: &Child, seconds: i64) -> io::Result<bool> {
    let pidfd = pidfd_open(Pid::from_child(child), PidfdFlags::empty())?;
    let timeout = Timespec {
        tv_sec: seconds,
        tv_nsec: 0,
    };
    let ready =
        rustix::io::retry_on_intr(|| poll(&mut [PollFd::new(&pidfd, PollFlags::IN)], Some(&timeout)))?;
    Ok(ready == 1)
}

/// Runs `test` in this process. As with the standard runner, its thread bears its name.
pub(crate) fn run_here(test: &Test) -> ExitCode {
    let thread = std::thread::Builder::new().name(test.name().to_owned());
    let result = thread.spawn(test.body).expect("a thread can start").join();

    match (SKIP_REASON.get(), result) {
        (Some(reason), _) => {
            println!("\n{SKIP_PREFIX}{reason}");
            ExitCode::from(SKIP_STATUS)
        }
        (None, Ok(())) => ExitCode::SUCCESS,
        (None, Err(_)) => ExitCode::FAILURE,
    }
}

/// Returns the name of the test that this process runs.
pub fn current_name() -> Option<String> {
    std::env::var(TEST_VARIABLE).ok()
}

/// Ends the current test, which is reported as ignored for this reason. Destructors run.
pub fn skip(reason: &str) -> ! {
    SKIP_REASON.get_or_init(|| reason.to_owned());
    std::panic::resume_unwind(Box::new(()))
}
