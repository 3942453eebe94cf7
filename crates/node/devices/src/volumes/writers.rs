//! Tells whether a process of this machine has a file open for writing.
//!
//! The kernel knows, and refuses a read lease then. The lease lasts for one system call, during which another process's
//! non-blocking `open` for writing fails. Other users' files allow no lease, and NFS grants one only with a delegation. For
//! those, the descriptors in `/proc` decide, which show neither mappings nor other users' processes.

use std::cell::OnceCell;
use std::collections::HashSet;
use std::fs::File;
use std::io;
use std::os::fd::AsFd;

use afield_linux::lease;
use afield_linux::proc::Census;
use rustix::fs::{AtFlags, CWD, Statx, StatxFlags, statx};

type Identity = (u32, u32, u64);

/// Holds the files that `/proc` shows as open for writing, once they are needed.
#[derive(Default)]
pub(super) struct Writers(OnceCell<HashSet<Identity>>);

impl Writers {
    /// `file` must be open for reading only.
    pub fn has(&self, file: &File) -> io::Result<bool> {
        lease::has_writers(file.as_fd()).map_or_else(|| self.are_in_proc(file), Ok)
    }

    fn are_in_proc(&self, file: &File) -> io::Result<bool> {
        let status = statx(file, c"", AtFlags::EMPTY_PATH, StatxFlags::INO)?;
        Ok(self.0.get_or_init(written_files).contains(&identity(&status)))
    }
}

fn written_files() -> HashSet<Identity> {
    let census = Census::of_machine(|_| true);
    let writing = census.references.iter().filter(|open| open.access().writes);
    // A descriptor may have been closed since. Those of home's files must not make this wait for home.
    let statuses =
        writing.flat_map(|open| statx(CWD, open.path(), AtFlags::STATX_DONT_SYNC, StatxFlags::INO));
    statuses.map(|status| identity(&status)).collect()
}

fn identity(status: &Statx) -> Identity {
    (status.stx_dev_major, status.stx_dev_minor, status.stx_ino)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn proc_shows_a_writer_but_no_reader() {
        let writer = tempfile::NamedTempFile::new().unwrap();
        let reader = File::open(writer.path()).unwrap();
        assert!(Writers::default().are_in_proc(&reader).unwrap());

        let unwritten = File::open(std::env::current_exe().unwrap()).unwrap();
        assert!(!Writers::default().are_in_proc(&unwritten).unwrap());
    }
}
