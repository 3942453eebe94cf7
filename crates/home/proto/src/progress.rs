//! The temporary line on which a command shows what it is waiting for.
//!
//! The line is drawn while the command polls, because `afield run` must stay single-threaded. Once a job has been accepted,
//! its terminal is the agent's to draw on.

use std::io::{self, Write};
use std::os::fd::{AsFd, BorrowedFd};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use afield_link::frame::Frame;
use afield_linux::Timer;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::io::Errno;
use rustix::termios::{LocalModes, tcgetattr, tcgetwinsize};

use crate::channel::{ChannelError, Incoming, Received};

/// How long a step may take without being shown.
pub const QUIET_TIME: Timer = Timer::new("progress", Duration::from_secs(2), Duration::from_secs(1));

/// The interval between updates.
const PERIOD: Duration = Duration::from_millis(250);

const ERASE: &str = "\r\x1b[K";

static IS_QUIET: AtomicBool = AtomicBool::new(false);

/// Changes only under the lock of standard error.
static IS_SHOWN: AtomicBool = AtomicBool::new(false);

/// Keeps this process from showing progress, as for `--quiet`.
pub fn disable() {
    IS_QUIET.store(true, Ordering::Release);
}

/// Returns whether [`disable`] has been called.
pub fn is_disabled() -> bool {
    IS_QUIET.load(Ordering::Acquire)
}

/// Returns whether standard error is a terminal with control sequences, which no editor, pager or other job is using.
fn may_draw() -> bool {
    !is_disabled()
        && afield_home_sys::process::is_in_foreground(io::stderr())
        && tcgetattr(io::stderr()).is_ok_and(|modes| modes.local_modes.contains(LocalModes::ICANON))
        && std::env::var_os("TERM").is_none_or(|name| name != "dumb")
}

/// Writes `text` to standard error in place of the line, if that is shown. With `is_temporary`, the text is the new line.
pub(crate) fn replace_line(text: &str, is_temporary: bool) {
    let mut stderr = io::stderr().lock();
    let was_shown = IS_SHOWN.swap(is_temporary, Ordering::AcqRel);
    let erase = if was_shown || is_temporary { ERASE } else { "" };

    // Standard error may be closed.
    let _ = stderr.write_all(format!("{erase}{text}").as_bytes());
}

/// A step that is shown with its duration once it has lasted for [`QUIET_TIME`]. The line is erased on drop.
#[derive(Debug)]
pub struct Step {
    /// The command's current activity. The step is not shown while this is `None`.
    pub text: Option<String>,
    began: Instant,
}

impl Step {
    pub fn begin(text: Option<String>) -> Self {
        Self {
            text,
            began: Instant::now(),
        }
    }

    fn draw(&self) {
        let elapsed = self.began.elapsed();
        let Some(text) = self
            .text
            .as_ref()
            .filter(|_| elapsed >= QUIET_TIME.get() && may_draw())
        else {
            return;
        };

        // A line that has wrapped could not be erased.
        let columns = tcgetwinsize(io::stderr()).map_or(0, |size| usize::from(size.ws_col));
        let line = crate::notice::in_place(format_args!("{text} ({} s)", elapsed.as_secs()));
        replace_line(
            &String::from_iter(line.chars().take(columns.wrapping_sub(1))),
            true,
        );
    }

    /// Shows the step until `file` is readable, and returns false if `time_max` passes first.
    fn await_readable(&self, file: BorrowedFd<'_>, time_max: Option<Duration>) -> io::Result<bool> {
        let began = Instant::now();
        loop {
            self.draw();

            let left = time_max.map(|time| time.saturating_sub(began.elapsed()));
            let timeout = match self.text.is_some() && rustix::termios::isatty(io::stderr()) {
                true => Some(left.map_or(PERIOD, |left| left.min(PERIOD))),
                false => left,
            };
            let timeout = timeout.and_then(|time| Timespec::try_from(time).ok());
            match poll(&mut [PollFd::new(&file, PollFlags::IN)], timeout.as_ref()) {
                Ok(0) if left == Some(Duration::ZERO) => return Ok(false),
                Ok(0) | Err(Errno::INTR) => {}
                ready => return Ok(ready.map(|_| true)?),
            }
        }
    }

    /// Like [`Incoming::wait_frame`], but shows the step meanwhile. `time_max` takes the place of the socket's timeout.
    pub fn wait_frame(
        &self,
        incoming: &mut Incoming,
        socket: BorrowedFd<'_>,
        time_max: Option<Duration>,
    ) -> Result<Frame, ChannelError> {
        loop {
            if let Some(frame) = incoming.next_frame()? {
                return Ok(frame);
            }
            if !self.await_readable(socket, time_max)? {
                return Err(io::Error::from(io::ErrorKind::TimedOut).into());
            }
            if incoming.receive(socket, false)? == Received::End {
                return Err(ChannelError::Closed);
            }
        }
    }
}

impl Drop for Step {
    fn drop(&mut self) {
        replace_line("", false);
    }
}

/// Runs `work` as a step with the current result of `describe` as its text. This starts a thread, so it is not for `afield run`.
pub fn during<T>(describe: impl Fn() -> String + Send, work: impl FnOnce() -> T) -> T {
    let Some(Ok((ended, running))) = may_draw().then(io::pipe) else {
        return work();
    };

    std::thread::scope(|scope| {
        let show = move || {
            let mut step = Step::begin(None);
            while let Ok(false) = step.await_readable(ended.as_fd(), Some(PERIOD)) {
                step.text = Some(describe());
            }
        };
        if let Err(error) = std::thread::Builder::new().spawn_scoped(scope, show) {
            tracing::debug!("cannot show progress: {error}");
        }

        let _running = running;
        work()
    })
}
