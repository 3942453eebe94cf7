//! Lets nodes identify a home machine and detect restarts of its afield daemon.
//!
//! Each start of the daemon increments a counter, the epoch. When a node sees a higher epoch, it terminates
//! whatever earlier runs of the daemon left behind.
//!
//! Home has a random id, which is valid for one runtime directory until the next reboot. After a reboot,
//! nodes see a different home, and the old guests end with their connection. A machine crash therefore cannot
//! cause an id and epoch to be reused, so the epoch need not be synced to disk.

use std::fs;
use std::io::{self, Read};
use std::path::Path;
use std::sync::OnceLock;

use afield_linux::atomic_file::{self, Options, TemporaryName};
use afield_linux::proc;

/// Identifies one run of the agent, so that a node can tell a restarted agent from its predecessors.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Incarnation {
    /// A random number by which nodes tell this home machine from others.
    pub home: u64,
    /// A counter that increases each time the agent starts.
    pub epoch: u64,
}

/// Name of the file in the runtime directory that counts the starts of the agent.
const FILE: &str = "incarnation";

/// Identifies this run of the agent, by a random id for home and a count of agent starts.
static OURS: OnceLock<Incarnation> = OnceLock::new();

impl Incarnation {
    /// Increments the epoch, which counts the starts of the agent, and adopts the new value. Nodes recognize
    /// a restarted agent by its higher epoch. The count is stored in the runtime `directory`, and lasts
    /// until the next reboot.
    pub fn become_next(directory: &Path) -> io::Result<()> {
        let next = Self::begin(directory)?;
        // A process keeps its first incarnation.
        let _ = OURS.set(next);
        tracing::info!(home = next.home, epoch = next.epoch, "incarnation");
        Ok(())
    }

    /// Returns the values that identify this run of the agent to nodes. They are home's random ID and the
    /// count of daemon starts, or zeros if not yet assigned.
    pub fn ours() -> Self {
        OURS.get().copied().unwrap_or(Self { home: 0, epoch: 0 })
    }

    /// Increments the count of starts of the agent, which is stored in `directory`. Only one process at a
    /// time may call this.
    fn begin(directory: &Path) -> io::Result<Self> {
        Self::begin_in(directory, &proc::boot_id()?)
    }

    /// Increments the epoch stored in `directory`, which counts the starts of the agent. `boot` is the
    /// kernel's current boot id. After a reboot, or if the stored count is unusable, counting restarts at 1
    /// and home gets a new random id.
    fn begin_in(directory: &Path, boot: &str) -> io::Result<Self> {
        let path = directory.join(FILE);
        let last = fs::read_to_string(&path).ok();
        let next = match last.as_deref().and_then(|last| Self::read(last, boot)) {
            Some(last) if last.epoch < u64::MAX => Self {
                epoch: last.epoch + 1,
                ..last
            },
            // Without a usable record the previous epochs are unknown, so start a new home.
            _ => Self {
                home: random()?,
                epoch: 1,
            },
        };

        let text = format!("{:016x} {} {boot}\n", next.home, next.epoch);
        atomic_file::replace(
            &path,
            text.as_bytes(),
            Options::PRIVATE.through(TemporaryName::Reused),
        )?;
        Ok(next)
    }

    fn read(text: &str, boot: &str) -> Option<Self> {
        let (home, rest) = text.strip_suffix('\n')?.split_once(' ')?;
        let (epoch, of) = rest.split_once(' ')?;
        (of == boot).then_some(())?;
        Some(Self {
            home: u64::from_str_radix(home, 16).ok()?,
            epoch: epoch.parse().ok()?,
        })
    }
}

fn random() -> io::Result<u64> {
    let mut bytes = [0; 8];
    fs::File::open("/dev/urandom")?.read_exact(&mut bytes)?;
    Ok(u64::from_ne_bytes(bytes))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn epochs_increase_and_corruption_resets_home_identity() {
        let temporary = tempfile::tempdir().unwrap();
        let directory = temporary.path().join("incarnation");
        fs::create_dir(&directory).unwrap();
        let first = Incarnation::begin(&directory).unwrap();
        assert_eq!(first.epoch, 1);
        for epoch in 2..5 {
            let next = Incarnation::begin(&directory).unwrap();
            assert_eq!((next.home, next.epoch), (first.home, epoch));
        }
        // A crash between writing and renaming leaves the old file in place.
        fs::write(directory.join(".incarnation.part"), "0 0").unwrap();
        assert_eq!(Incarnation::begin(&directory).unwrap().epoch, 5);
        for damage in [
            "",
            "7",
            "xyz 4 boot\n",
            "12 99 boot",
            "12 -1 boot\n",
            "12 3\n",
            "12 3 boot 4\n",
        ] {
            fs::write(directory.join(FILE), damage).unwrap();
            let other = Incarnation::begin_in(&directory, "boot").unwrap();
            assert_eq!(other.epoch, 1, "{damage}");
            assert_ne!(other.home, first.home);
        }
        // After a reboot, the epoch on disk may be older than one that nodes have seen.
        let last = Incarnation::begin_in(&directory, "boot").unwrap();
        assert_eq!(last.epoch, 2);
        let next = Incarnation::begin_in(&directory, "next boot").unwrap();
        assert_eq!(next.epoch, 1);
        assert_ne!(next.home, last.home);
    }
}
