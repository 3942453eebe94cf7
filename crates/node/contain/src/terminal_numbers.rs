//! Keeps a container's pseudoterminals from having the numbers of home's.
//!
//! Programs pass a terminal's name to others at home, as gpg does to pinentry. The terminal that is joined to home's therefore takes the
//! same number, and all others take numbers that home is far from using. The kernel gives out the lowest free one, so init holds
//! those below for as long as the container lasts.
//!
//! No number is safe for ever. Home's can be any up to `kernel.pty.max`, which also limits the terminals of all containers on the node
//! together. A second mount would give terminals other names, but `ttyname` would then contradict `ptsname`, which tmux relies on.
//! The number of a job's own terminal is also free from its last close until any job of the container starts or ends.

use std::collections::BTreeMap;
use std::io;
use std::os::fd::OwnedFd;
use std::path::Path;

use afield_link::contain::TerminalSettings;
use afield_linux::Errno;
use rustix::fs::{Mode, OFlags};
use serde::{Deserialize, Serialize};

/// How many further terminals home can open before one has the number of a container's.
const SPARE_NUMBERS: u32 = 50;
/// The most terminals that a container holds.
const RESERVED_MAX: u32 = 256;

/// The numbers of home's terminals when a job starts.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct HomeNumbers {
    /// That of the job's terminal.
    pub(crate) own: Option<u32>,
    /// The first that home is far from using.
    pub(crate) distant: u32,
}

impl HomeNumbers {
    pub fn of(settings: &TerminalSettings) -> Self {
        Self {
            own: settings.name.as_deref().and_then(number_in),
            distant: settings.unused_number.saturating_add(SPARE_NUMBERS),
        }
    }
}

/// The terminals that nothing uses, by number.
#[derive(Default)]
pub(crate) struct Reserved {
    masters: BTreeMap<u32, OwnedFd>,
    end: u32,
}

impl Reserved {
    /// Holds the numbers for a new job in the devpts at `directory`. Returns the master for its own terminal, if that number was free.
    pub fn add_job(&mut self, directory: &Path, home: Option<HomeNumbers>) -> Option<OwnedFd> {
        if let Some(home) = home.filter(|home| home.distant <= RESERVED_MAX) {
            self.end = self.end.max(home.distant);
        }

        // A terminal can outlast its job, so the end of that job may have found its number in use.
        self.refill(directory);
        self.masters.remove(&home?.own?)
    }

    /// Holds the numbers that have become free.
    pub fn refill(&mut self, directory: &Path) {
        let missing = self.end.saturating_sub(self.masters.len() as u32);
        if missing == 0 || !can_spare(missing) {
            return;
        }

        loop {
            match open_master(directory) {
                Ok((number, master)) if number < self.end => drop(self.masters.insert(number, master)),
                Ok(_) => return,
                // The job needs the last terminals or descriptors more.
                Err(_) => return self.masters.clear(),
            }
        }
    }
}

/// Returns whether half of the node's terminals stay free for real use.
fn can_spare(count: u32) -> bool {
    let read = |name| {
        std::fs::read_to_string(Path::new("/proc/sys/kernel/pty").join(name))
            .ok()?
            .trim()
            .parse::<u32>()
            .ok()
    };
    read("nr")
        .zip(read("max"))
        .is_some_and(|(used, max)| used.saturating_add(count) <= max / 2)
}

/// Creates the terminal with the lowest free number.
pub(crate) fn open_master(directory: &Path) -> io::Result<(u32, OwnedFd)> {
    let flags = OFlags::RDWR | OFlags::NOCTTY | OFlags::CLOEXEC;
    let master = rustix::fs::open(directory.join("ptmx"), flags, Mode::empty())?;
    let number = number_in(&rustix::pty::ptsname(&master, Vec::new())?.to_string_lossy());
    Ok((number.ok_or(Errno::ENOTTY)?, master))
}

fn number_in(name: &str) -> Option<u32> {
    name.strip_prefix("/dev/pts/")?.parse().ok()
}
