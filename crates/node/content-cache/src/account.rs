//! Finds files in the node's account that may be copies of home's.
//!
//! Only a home that has logged in to the account gets this. Any other would learn from the chunks that it is not asked for
//! which files the owner has, and could confirm guesses at their contents.
//!
//! A search tries a few paths, and lists no directory. It enters no other mount, since that one may hang or be mounted on demand.

use std::fs::File;
use std::os::fd::{AsRawFd, OwnedFd};
use std::path::{Path, PathBuf};

use rustix::fs::{FileType, Mode, OFlags, ResolveFlags};
use rustix::io::Errno;

/// The directories in which software has the same path on every machine.
const SOFTWARE: [&str; 3] = ["/usr", "/opt", "/nix/store"];

/// Maximum number of components in the path of the user's home directory at home.
const HOME_DEPTH_MAX: usize = 6;

const LOCATED: OFlags = OFlags::PATH.union(OFlags::CLOEXEC);

/// The account under which the node runs.
#[derive(Debug)]
pub struct Account {
    home_directory: Option<PathBuf>,
}

impl Account {
    pub fn current() -> Self {
        Self {
            home_directory: std::env::home_dir(),
        }
    }

    /// Opens, one by one, the files of `size` bytes that may equal home's file at `path`.
    pub(crate) fn candidates(&self, path: &Path, size: u64) -> impl Iterator<Item = File> {
        let same_path = SOFTWARE
            .iter()
            .filter_map(move |directory| locate(Path::new(directory), path.strip_prefix(directory).ok()?));

        // Home may reach its home directory through a symbolic link, so any prefix of the real path can be that directory.
        let endings = (1..=HOME_DEPTH_MAX).map(|depth| PathBuf::from_iter(path.components().skip(1 + depth)));
        let below_home = endings.filter_map(|rest| locate(self.home_directory.as_ref()?, &rest));

        let program = std::iter::once("/proc/self/exe")
            .filter_map(|program| rustix::fs::open(program, LOCATED, Mode::empty()).ok());

        let found = same_path.chain(below_home).chain(program);
        found.filter_map(move |located| open_regular(&located, size))
    }
}

fn locate(directory: &Path, rest: &Path) -> Option<OwnedFd> {
    let directory = rustix::fs::open(directory, LOCATED | OFlags::DIRECTORY, Mode::empty()).ok()?;
    rustix::fs::openat2(&directory, rest, LOCATED, Mode::empty(), ResolveFlags::NO_XDEV).ok()
}

/// Checks the file first, because opening a device or FIFO has effects.
fn open_regular(located: &OwnedFd, size: u64) -> Option<File> {
    let status = rustix::fs::fstat(located).ok()?;
    if FileType::from_raw_mode(status.st_mode) != FileType::RegularFile || status.st_size as u64 != size {
        return None;
    }

    let path = format!("/proc/thread-self/fd/{}", located.as_raw_fd());
    let flags = OFlags::RDONLY | OFlags::NONBLOCK | OFlags::CLOEXEC;
    let opened = match rustix::fs::open(&path, flags | OFlags::NOATIME, Mode::empty()) {
        // The file has another owner.
        Err(Errno::PERM) => rustix::fs::open(&path, flags, Mode::empty()),
        opened => opened,
    };
    opened.ok().map(File::from)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn regular_files_of_the_same_size_are_found_below_the_home_directory() {
        let home = tempfile::tempdir().unwrap();
        std::fs::create_dir(home.path().join("bin")).unwrap();
        std::fs::write(home.path().join("bin/tool"), "first").unwrap();
        std::fs::write(home.path().join("tool"), "other").unwrap();
        std::os::unix::fs::symlink("/proc/version", home.path().join("mounted")).unwrap();
        rustix::fs::mkfifoat(rustix::fs::CWD, home.path().join("fifo"), Mode::RWXU).unwrap();

        let account = Account {
            home_directory: Some(home.path().into()),
        };
        let found = |path: &str, size| -> Vec<String> {
            let files = account.candidates(Path::new(path), size);
            files.map(|file| std::io::read_to_string(file).unwrap()).collect()
        };
        for path in ["/root/bin/tool", "/home/me/bin/tool", "/var/home/lab/me/bin/tool"] {
            assert_eq!(found(path, 5), ["first", "other"], "{path}");
        }
        for (path, size) in [
            ("/root/bin/tool", 6),
            ("/root/fifo", 0),
            ("/root/mounted", 0),
            ("/", 0),
        ] {
            assert!(found(path, size).is_empty(), "{path}");
        }
    }
}
