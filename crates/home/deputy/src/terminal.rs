//! Prints messages on a job's terminal, and restores the terminal's modes if afield fails.
//!
//! `afield run` saves the modes at startup. After a failure, a deputy in the foreground process group
//! restores them. Each deputy waits up to one second for its children before it exits. Otherwise, the shell
//! could take the terminal back before the modes are restored.
//!
//! Home's kernel implements all other terminal behaviour, including line editing and job control.

use std::os::fd::{AsFd, OwnedFd};
use std::path::{Path, PathBuf};

use afield_home_sys::interrupt::Flag;
use afield_home_sys::object;
use afield_home_sys::signals::only;
use afield_link::contain::MODES_BYTES;
use rustix::fs::{Mode, OFlags};

use crate::signals::Signals;

/// A terminal's modes as saved at the start of the job.
#[derive(Debug)]
pub struct Terminal {
    /// The terminal's device number.
    device: [u8; 4],
    modes: [u8; MODES_BYTES],
}

/// Opens the caller's controlling terminal.
pub(crate) fn open_controlling() -> Option<OwnedFd> {
    let flags = OFlags::RDWR | OFlags::NOCTTY | OFlags::CLOEXEC;
    rustix::fs::open("/dev/tty", flags, Mode::empty()).ok()
}

/// Prints an afield message on the controlling terminal, if any. The message gets its own line regardless of
/// the terminal's modes.
pub fn print(text: &str) {
    print_to(Path::new("/dev/tty"), text);
}

/// Prints an afield message on its own line on `terminal`, if the caller may write to it.
pub fn print_to(terminal: &Path, text: &str) {
    // `O_NONBLOCK`, so that a terminal with stopped output does not block the caller.
    let flags = OFlags::WRONLY | OFlags::NOCTTY | OFlags::CLOEXEC | OFlags::NONBLOCK;
    if let Ok(terminal) = rustix::fs::open(terminal, flags, Mode::empty()) {
        let line = afield_proto::notice::for_file(&terminal, text);
        let _ = rustix::io::write(&terminal, format!("\r\n{line}").as_bytes());
    }
}

/// Converts a terminal's device number from `/proc/PID/stat` to its path.
pub fn path_of_terminal(device: u64) -> Option<PathBuf> {
    match (rustix::fs::major(device), rustix::fs::minor(device)) {
        (136, minor) => Some(format!("/dev/pts/{minor}").into()),
        (4, minor @ ..64) => Some(format!("/dev/tty{minor}").into()),
        (4, minor) => Some(format!("/dev/ttyS{}", minor - 64).into()),
        _ => None,
    }
}

fn control(terminal: &OwnedFd, command: libc::Ioctl, memory: &mut [u8]) -> Option<()> {
    object::control(&Flag::default(), terminal.as_fd(), command as u32, 0, memory)
        .ok()
        .map(drop)
}

/// Returns the terminal's underlying device number, regardless of the path it was opened by.
fn device_of(terminal: &OwnedFd) -> Option<[u8; 4]> {
    let mut device = [0; 4];
    control(terminal, libc::TIOCGDEV, &mut device).map(|()| device)
}

impl Terminal {
    /// Saves the modes of the controlling terminal. Returns `None` if there is none.
    pub fn of_this_process() -> Option<Self> {
        let terminal = open_controlling()?;
        let mut modes = [0; MODES_BYTES];
        control(&terminal, libc::TCGETS2, &mut modes)?;
        Some(Self {
            device: device_of(&terminal)?,
            modes,
        })
    }

    pub(crate) fn modes(&self) -> &[u8] {
        &self.modes
    }

    /// Enables canonical mode and echo in these saved terminal settings, which afield restores after a
    /// failure.
    ///
    /// Use this if the settings were saved while the program was already running. The program may have put
    /// the terminal in raw mode by then.
    pub fn with_canonical_mode(mut self) -> Self {
        let editing = libc::ICANON | libc::ECHO | libc::ECHOE | libc::ECHOK | libc::ECHOCTL | libc::ECHOKE;
        let input = libc::ICRNL | libc::IXON;
        let output = libc::OPOST | libc::ONLCR;
        // The structure begins with the input, output, control and local flags.
        let flags = [(0, input), (4, output), (12, libc::ISIG | libc::IEXTEN | editing)];
        for (at, set) in flags {
            for (byte, more) in self.modes[at..].iter_mut().zip(set.to_ne_bytes()) {
                *byte |= more;
            }
        }
        self
    }

    /// Restores the modes of the job's terminal if the deputy is in the foreground process group. Otherwise
    /// does nothing, because another job now owns the terminal.
    pub(crate) fn restore(&self, signals: &Signals) {
        let Some(terminal) = open_controlling() else {
            return;
        };
        let in_foreground = afield_home_sys::process::is_in_foreground(&terminal);
        if device_of(&terminal) != Some(self.device) || !in_foreground {
            return;
        }
        let mut modes = self.modes;
        // If another group has just taken the foreground, `SIGTTOU` aborts the change.
        signals.with_job_control(only(libc::SIGTTOU), || {
            control(&terminal, libc::TCSETS2, &mut modes);
        });
    }
}
