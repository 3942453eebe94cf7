//! The terminal of a job: either a new one that the relay joins to home's, or home's own.
//!
//! A new one takes the [number](crate::terminal_numbers) of home's. If that is in use in the container, it takes one that home is far from using.
//!
//! Home's terminal is `/dev/tty` only for the processes that have stayed in init's session.

use std::fs::{self, File};
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::symlink;
use std::path::Path;
use std::time::Duration;

use afield_guests::contained::{HOME_TERMINAL, NODE_TERMINAL, TERMINAL_CHOICE};
use afield_link::contain::TerminalSettings;
use afield_linux::Errno;
use rustix::fs::{Mode, OFlags};
use rustix::pty;
use rustix::termios::{self, Winsize};

use super::mounts::{HIDDEN, attach, copy_of, if_present};
use crate::storage::lock_within;
use crate::terminal_numbers::{self, HomeNumbers};
use crate::{Settings, sys};

pub(super) const TERMINALS: &str = "/dev/pts";
const CONTROLLING: &str = "/dev/tty";
/// Has the mounts to which [`CONTROLLING`] leads, and the link that is mounted there.
const CHOICES: &str = "/.afield/terminal";
const LINK: &str = "link";

/// The most terminals that are opened in order to reach a number.
const NUMBERS_MAX: usize = 1024;
/// How long a job waits for another of its container that is choosing a number.
const TURN_TIME_MAX: Duration = Duration::from_secs(2);

/// Returns the master and the slave of a new controlling terminal.
pub(super) fn create(settings: &TerminalSettings, master: Option<OwnedFd>) -> io::Result<(OwnedFd, OwnedFd)> {
    let master = master.map_or_else(|| open_master(settings), Ok)?;
    pty::unlockpt(&master)?;

    // `TIOCGPTPEER` would use the master's mount, which may be in the namespace of the container's init.
    let flags = OFlags::RDWR | OFlags::NOCTTY | OFlags::CLOEXEC;
    let slave = rustix::fs::open(pty::ptsname(&master, Vec::new())?, flags, Mode::empty())?;

    let [ws_row, ws_col, ws_xpixel, ws_ypixel] = settings.size;
    termios::tcsetwinsize(
        &slave,
        Winsize {
            ws_row,
            ws_col,
            ws_xpixel,
            ws_ypixel,
        },
    )?;
    sys::set_terminal_modes(&slave, settings.modes.first_chunk().ok_or(Errno::EINVAL)?)?;

    rustix::process::ioctl_tiocsctty(&slave)?;
    Ok((master, slave))
}

/// The kernel gives out the lowest free number, so this holds the lower ones for a moment.
fn open_master(settings: &TerminalSettings) -> io::Result<OwnedFd> {
    let home = HomeNumbers::of(settings);
    let _turn = lock_within(TERMINALS.as_ref(), TURN_TIME_MAX)?;

    let mut lower = Vec::new();
    loop {
        let (number, master) = match terminal_numbers::open_master(TERMINALS.as_ref()) {
            Ok(opened) => opened,
            // The node has few terminals or descriptors left.
            Err(error) => return lower.pop().ok_or(error),
        };

        if Some(number) == home.own || number >= home.distant || lower.len() == NUMBERS_MAX {
            return Ok(master);
        }
        lower.push(master);
    }
}

/// The mounts for a job that uses home's terminal.
pub(super) struct HomeTerminal {
    trees: Vec<(&'static str, OwnedFd)>,
    file: File,
}

impl HomeTerminal {
    /// Call while the proxy files are still visible.
    pub fn open(settings: &Settings) -> io::Result<Option<Self>> {
        let is_used = settings.containment.relayed_terminal.is_none();
        let Some(proxy) = settings.terminal.as_ref().filter(|_| is_used) else {
            return Ok(None);
        };

        let mut trees = vec![
            (HOME_TERMINAL, copy_of(proxy.as_ref())?),
            (
                TERMINAL_CHOICE,
                copy_of(&Path::new(HIDDEN).join(TERMINAL_CHOICE))?,
            ),
        ];
        if_present(copy_of(CONTROLLING.as_ref()).map(|tree| trees.push((NODE_TERMINAL, tree))))?;
        let file = File::open(proxy)?;
        Ok(Some(Self { trees, file }))
    }

    /// Call once they are covered, and before their directory becomes read-only.
    pub fn create_entries(&self, settings: &Settings) -> io::Result<()> {
        let choices = Path::new(CHOICES);
        fs::create_dir_all(choices.join(TERMINAL_CHOICE))?;
        for name in [HOME_TERMINAL, NODE_TERMINAL] {
            File::create_new(choices.join(name))?;
        }
        // A relative link also works for programs that prepare another root, such as bubblewrap.
        let choice = format!("..{CHOICES}/{TERMINAL_CHOICE}/{TERMINAL_CHOICE}");
        symlink(choice, choices.join(LINK))?;

        // If the link in `/proc/self/fd` leads nowhere, `ttyname` inspects each of home's devices, and Node.js calls that at every start.
        let mut proxies = settings.terminal_proxies.iter();
        proxies.try_for_each(|proxy| symlink(choices.join(HOME_TERMINAL), proxy))
    }

    /// Returns a file that keeps home's terminal open.
    pub fn mount(self) -> io::Result<File> {
        let choices = Path::new(CHOICES);
        for (name, tree) in &self.trees {
            attach(tree, &choices.join(name))?;
        }
        if_present(attach(copy_of(&choices.join(LINK))?, CONTROLLING.as_ref()))?;
        Ok(self.file)
    }
}
