//! Runs benchmark commands, singly or in large numbers. Functions that wait for a command fail after a time
//! limit, or when the benchmark receives a termination signal.

use std::fs::File;
use std::io::{self, PipeReader, PipeWriter, Read as _};
use std::os::fd::OwnedFd;
use std::process::{Child, Command};
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::fs::{OFlags, fcntl_setfl};
use rustix::process::{Pid, PidfdFlags, Signal, kill_process, pidfd_open};
use rustix::pty::{OpenptFlags, ioctl_tiocgptpeer, openpt, unlockpt};
use rustix::termios::{Winsize, tcsetwinsize};

use super::User;

const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Time limit for a command whose duration is unknown.
const RUN_TIME_MAX: Duration = Duration::from_hours(1);

/// Time limit for daemons and jobs to become ready.
const WAIT_TIME_MAX: Duration = Duration::from_mins(4);

/// Number of a failed command's last output lines that the error includes.
const LINES_SHOWN: usize = 20;

/// Fails if a termination signal has arrived, or if `limit` has passed since `start`.
fn check_time(what: &str, start: Instant, limit: Duration) -> io::Result<()> {
    if crate::sys::termination_requested() {
        return Err(io::Error::other("stopped by a signal"));
    }
    match start.elapsed() < limit {
        true => Ok(()),
        false => Err(io::Error::other(format!(
            "waited {} s for {what}",
            limit.as_secs()
        ))),
    }
}

/// Polls until `is_done` returns true. `what` names the awaited event in the error for a timeout.
pub fn wait_until(what: &str, mut is_done: impl FnMut() -> io::Result<bool>) -> io::Result<()> {
    let start = Instant::now();
    while !is_done()? {
        check_time(what, start, WAIT_TIME_MAX)?;
        std::thread::sleep(POLL_INTERVAL);
    }
    Ok(())
}

/// Runs `command` with the timeout `limit`, and returns its run time in seconds. If the command fails, the
/// error includes its last lines of output; otherwise the output is discarded.
pub fn run(command: &mut Command, limit: Option<Duration>) -> io::Result<f64> {
    let (reader, writer) = io::pipe()?;
    run_with_output(command, limit, [reader.into(), writer.into()]).map(|(seconds, _)| seconds)
}

/// Like [`run`], with a new terminal of `user` as the standard streams. The command must itself make it its controlling terminal.
pub fn run_on_terminal(command: &mut Command, user: Option<User>) -> io::Result<f64> {
    record_on_terminal(command, user).map(|(seconds, _)| seconds)
}

/// Like [`run_on_terminal`], but also returns the output.
pub fn record_on_terminal(command: &mut Command, user: Option<User>) -> io::Result<(f64, String)> {
    let [terminal, peer] = User::act(user, open_terminal)?;
    run_with_output(command.stdin(peer.try_clone()?), None, [terminal, peer])
}

/// Returns the master of a new pseudoterminal, and its peer.
pub fn open_terminal() -> io::Result<[OwnedFd; 2]> {
    let flags = OpenptFlags::RDWR | OpenptFlags::NOCTTY | OpenptFlags::CLOEXEC;
    let terminal = openpt(flags)?;
    unlockpt(&terminal)?;
    tcsetwinsize(
        &terminal,
        Winsize {
            ws_row: 40,
            ws_col: 120,
            ws_xpixel: 0,
            ws_ypixel: 0,
        },
    )?;

    let peer = ioctl_tiocgptpeer(&terminal, flags)?;
    Ok([terminal, peer])
}

fn run_with_output(
    command: &mut Command,
    limit: Option<Duration>,
    [reader, writer]: [OwnedFd; 2],
) -> io::Result<(f64, String)> {
    let (mut reader, mut output) = (File::from(reader), Vec::new());
    fcntl_setfl(&reader, OFlags::NONBLOCK)?;
    let name = command.get_program().display().to_string();
    let child = command.stdout(writer.try_clone()?).stderr(writer).spawn();
    let mut child = child.map_err(|error| io::Error::other(format!("cannot run {name}: {error}")))?;
    let (start, pid) = (Instant::now(), Pid::from_child(&child));
    let process = pidfd_open(pid, PidfdFlags::empty())?;
    let why = loop {
        if let Err(error) = check_time(&name, start, limit.unwrap_or(RUN_TIME_MAX)) {
            kill_process(pid, Signal::TERM)?;
            break error.to_string();
        }
        let mut polls = [
            PollFd::new(&process, PollFlags::IN),
            PollFd::new(&reader, PollFlags::IN),
        ];
        let _ = poll(
            &mut polls,
            Some(&Timespec {
                tv_sec: 1,
                tv_nsec: 0,
            }),
        );
        let status = child.try_wait()?;
        // This ends with `WouldBlock`, because `command` still holds the other end.
        let _ = reader.read_to_end(&mut output);
        match status {
            Some(status) if status.success() => {
                return Ok((
                    start.elapsed().as_secs_f64(),
                    String::from_utf8_lossy(&output).into(),
                ));
            }
            Some(status) => break format!("{name} ended with {status}"),
            None => {}
        }
    };
    let output = String::from_utf8_lossy(&output);
    let mut lines: Vec<&str> = output
        .lines()
        .rev()
        .take(LINES_SHOWN)
        .chain([why.as_str()])
        .collect();
    lines.reverse();
    Err(io::Error::other(lines.join(afield_proto::notice::LINE_BREAK)))
}

/// Concurrent processes that each print a line when they are ready, and then wait for the end of their input.
/// They share one pipe for input and one for output, and are killed on drop.
pub struct Jobs {
    children: Vec<Child>,
    input: (PipeReader, Option<PipeWriter>),
    output: (PipeReader, PipeWriter),
}

impl Jobs {
    pub fn new() -> io::Result<Self> {
        let (input, output) = (io::pipe()?, io::pipe()?);
        fcntl_setfl(&output.0, OFlags::NONBLOCK)?;
        Ok(Self {
            children: Vec::new(),
            input: (input.0, Some(input.1)),
            output,
        })
    }

    pub fn spawn(&mut self, command: &mut Command) -> io::Result<()> {
        command
            .stdin(self.input.0.try_clone()?)
            .stdout(self.output.1.try_clone()?);
        self.children.push(command.spawn()?);
        Ok(())
    }

    /// Waits until the processes have printed `lines` lines.
    pub fn await_ready(&mut self, lines: usize) -> io::Result<()> {
        let mut text = String::new();
        wait_until("the jobs to start", || {
            self.poll(&mut text).map(|_| text.lines().count() >= lines)
        })
    }

    /// Ends the processes' input, waits until all have succeeded, and returns their remaining output.
    pub fn finish(mut self) -> io::Result<String> {
        self.input.1 = None;
        let mut text = String::new();
        wait_until("the jobs to end", || self.poll(&mut text))?;
        Ok(text)
    }

    /// Appends new output to `text`, and returns whether all processes have exited. Fails if one has failed.
    fn poll(&mut self, text: &mut String) -> io::Result<bool> {
        let mut have_exited = true;
        for child in &mut self.children {
            match child.try_wait()? {
                Some(status) if !status.success() => {
                    return Err(io::Error::other(format!("a job ended with {status}")));
                }
                status => have_exited &= status.is_some(),
            }
        }
        match self.output.0.read_to_string(text) {
            Err(error) if error.kind() != io::ErrorKind::WouldBlock => Err(error),
            _ => Ok(have_exited),
        }
    }
}

impl Drop for Jobs {
    fn drop(&mut self) {
        self.children.iter_mut().for_each(|child| _ = child.kill());
        self.children.iter_mut().for_each(|child| _ = child.wait());
    }
}
