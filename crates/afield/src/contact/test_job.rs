//! The no-op job that shows whether a node works.

use std::fs::File;
use std::io::{self, Read, Seek};
use std::os::fd::OwnedFd;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::Duration;

use afield_home_sys::{daemon, signals};
use afield_linux::{Pid, pidfd};
use rustix::event::{PollFd, PollFlags, poll};
use rustix::fs::{MemfdFlags, memfd_create};
use thiserror::Error;

use crate::config::Options;
use crate::failure::error_text;

/// Maximum number of nodes that are tested at once. The agent compresses a copy of afield for each.
const CONCURRENT_MAX: usize = 16;

/// Maximum number of bytes that are read from the end of a failed job's messages.
const MESSAGES_BYTES_MAX: u64 = 4096;

#[derive(Debug, Clone, Error)]
pub enum TestError {
    #[error("the test was interrupted")]
    Interrupted,
    /// The job has printed the reason itself.
    #[error("a test job failed on it")]
    Failed,
    #[error("{0}")]
    Reason(String),
}

impl From<io::Error> for TestError {
    fn from(error: io::Error) -> Self {
        Self::Reason(format!("test job: {}", error_text(&error)))
    }
}

/// Returns a command that runs a no-op job on `node`.
pub fn command(node: &str, options: &Options) -> io::Result<Command> {
    let mut command = Command::new(std::env::current_exe()?);
    command.args(options.path_arguments());
    command.args([
        "run",
        "--stay",
        "--no-project",
        "--on",
        node,
        "--",
        "/bin/sh",
        "-c",
        ":",
    ]);
    command
        .envs([("AFIELD_SPREAD", "0"), ("AFIELD_FALLBACK", "0")])
        .stdin(Stdio::null());
    Ok(command)
}

/// Returns the reason why a test job failed, given what it has printed.
pub fn reason(messages: &[u8], status: ExitStatus) -> String {
    let messages = String::from_utf8_lossy(messages);
    let last = messages.lines().last();
    last.map_or_else(|| status.to_string(), |line| line.replace("afield: ", ""))
}

/// Keeps `SIGINT`, `SIGTERM` and `SIGHUP` pending, so that the caller can remove the nodes that were not tested.
pub struct Interruptions {
    pending: OwnedFd,
    mask: signals::Set,
}

impl Interruptions {
    pub fn defer() -> io::Result<Self> {
        let ending = signals::only(libc::SIGINT) | signals::only(libc::SIGTERM) | signals::only(libc::SIGHUP);
        Ok(Self {
            pending: signals::descriptor(ending)?,
            mask: signals::set_blocked(signals::blocked() | ending),
        })
    }

    /// Spawns a command with the original signal mask, so that Ctrl-C ends its prompts.
    fn spawn_interruptible(&self, command: &mut Command) -> io::Result<Child> {
        let deferring = signals::set_blocked(self.mask);
        let child = command.spawn();
        signals::set_blocked(deferring);
        child
    }

    /// Returns whether a signal is pending, after waiting up to `time` for one.
    pub fn arrive_within(&self, time: Duration) -> bool {
        crate::sys::process::is_readable_within(&self.pending, time).is_ok_and(|is_pending| is_pending)
    }

    /// Lets a pending or later signal end this process.
    pub fn allow(self) {
        signals::set_blocked(self.mask);
    }
}

struct Running {
    index: usize,
    job: Child,
    exited: OwnedFd,
    messages: Option<File>,
}

/// Tests `nodes` in parallel, until one of `interruptions` arrives. With `is_shown`, the user sees the jobs'
/// messages and ssh's prompts.
pub fn run(
    nodes: &[String],
    is_shown: bool,
    interruptions: &Interruptions,
    options: &Options,
) -> Vec<Result<(), TestError>> {
    let mut results = vec![Err(TestError::Interrupted); nodes.len()];
    let (mut waiting, mut running) = (nodes.iter().enumerate(), Vec::new());
    loop {
        while running.len() < CONCURRENT_MAX
            && let Some((index, node)) = waiting.next()
        {
            match Running::start(index, node, is_shown, interruptions, options) {
                Ok(job) => running.push(job),
                Err(error) => results[index] = Err(error.into()),
            }
        }
        if running.is_empty() {
            return results;
        }

        let stopped = match next_exit(&running, interruptions) {
            Ok(Some(position)) => {
                let job = running.swap_remove(position);
                let index = job.index;
                results[index] = job.finish();
                continue;
            }
            Ok(None) => TestError::Interrupted,
            Err(error) => error.into(),
        };
        for Running { index, mut job, .. } in running {
            let ended = job.kill().and_then(|()| job.wait());
            results[index] = Err(ended.map_or_else(TestError::from, |_| stopped.clone()));
        }
        return results;
    }
}

/// Waits for a job to exit, and returns its position. Returns `None` after an interruption.
fn next_exit(running: &[Running], interruptions: &Interruptions) -> io::Result<Option<usize>> {
    let descriptors = std::iter::once(&interruptions.pending).chain(running.iter().map(|job| &job.exited));
    let mut polls: Vec<_> = descriptors.map(|fd| PollFd::new(fd, PollFlags::IN)).collect();
    rustix::io::retry_on_intr(|| poll(&mut polls, None))?;

    let ready = polls.iter().position(|poll| !poll.revents().is_empty());
    Ok(ready.and_then(|position| position.checked_sub(1)))
}

impl Running {
    fn start(
        index: usize,
        node: &str,
        is_shown: bool,
        interruptions: &Interruptions,
        options: &Options,
    ) -> io::Result<Self> {
        let mut command = command(node, options)?;
        let mut messages = None;
        if !is_shown {
            let file = File::from(memfd_create("messages", MemfdFlags::CLOEXEC)?);
            command.stderr(file.try_clone()?);
            messages = Some(file);
            // In a session without a terminal, ssh cannot mix up the prompts of several nodes.
            daemon::end_with_starter(&mut command, libc::SIGKILL);
        }

        let job = match is_shown {
            true => interruptions.spawn_interruptible(&mut command),
            false => command.spawn(),
        }?;
        let exited = pidfd::open(Pid::of(&job))?;
        Ok(Self {
            index,
            job,
            exited,
            messages,
        })
    }

    fn finish(mut self) -> Result<(), TestError> {
        let status = self.job.wait()?;
        if status.success() {
            return Ok(());
        }

        let (mut file, mut messages) = (self.messages.ok_or(TestError::Failed)?, Vec::new());
        let start = file.metadata()?.len().saturating_sub(MESSAGES_BYTES_MAX);
        file.seek(io::SeekFrom::Start(start))?;
        file.take(MESSAGES_BYTES_MAX).read_to_end(&mut messages)?;
        Err(TestError::Reason(reason(&messages, status)))
    }
}
