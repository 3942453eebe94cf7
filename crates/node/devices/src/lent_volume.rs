//! Records that a job has removed a volume's directory, so that later jobs find it absent too.
//!
//! The volume's `data` stays, because idle sessions have it mounted. The file `absent` beside it counts only while that is empty. It
//! has the inode number and birth time of the directory that home had at the volume's path, if any.

use std::fs;
use std::io::{self, ErrorKind};
use std::os::fd::OwnedFd;
use std::path::Path;

use afield_link::contain::{DirectoryIdentity, SessionMarks};

use crate::directories::Directory;
use crate::{Loan, marks};

const ABSENT: &str = "absent";

/// A volume of a session.
#[derive(Debug, Clone, Copy)]
pub struct LentVolume<'a>(&'a Directory);

impl Loan {
    pub fn volumes(&self) -> impl Iterator<Item = LentVolume<'_>> {
        let volumes = self.directories.iter().filter(|it| it.lock.is_some());
        volumes.map(LentVolume)
    }

    pub fn volume(&self, target: &Path) -> Option<LentVolume<'_>> {
        self.volumes().find(|volume| volume.target() == target)
    }
}

impl<'a> LentVolume<'a> {
    /// Returns its path in jobs.
    pub fn target(self) -> &'a Path {
        self.0.request.target()
    }

    /// Returns a mount of it. `detach` makes one from its path on the node.
    pub fn detach_with(self, detach: impl Fn(&Path) -> io::Result<OwnedFd>) -> io::Result<OwnedFd> {
        self.0.detach_with(detach)
    }

    pub fn is_empty(self) -> io::Result<bool> {
        Ok(fs::read_dir(&self.0.source)?.next().is_none())
    }

    /// Returns whether a contained job of a session without the mark `own` uses it.
    pub fn has_other_container(self, own: u64) -> io::Result<bool> {
        let known = Vec::new();
        Ok(marks::mark(self.folder(), &SessionMarks { own, known })?
            .1
            .is_some())
    }

    pub fn record_removal(self, at_home: Option<DirectoryIdentity>) -> io::Result<()> {
        fs::write(self.folder().join(ABSENT), text_of(at_home))
    }

    pub fn forget_removal(self) -> io::Result<()> {
        forget_removal(self.folder())
    }

    /// Returns whether a job has removed it, and its directory has since been made neither in a job nor at home.
    pub fn is_removed(self, at_home: Option<DirectoryIdentity>) -> io::Result<bool> {
        match fs::read(self.folder().join(ABSENT)) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(false),
            text => Ok((text? == text_of(at_home).as_bytes() || at_home.is_none()) && self.is_empty()?),
        }
    }

    fn folder(self) -> &'a Path {
        self.0.source.parent().unwrap_or(&self.0.source)
    }
}

pub(crate) fn forget_removal(folder: &Path) -> io::Result<()> {
    match fs::remove_file(folder.join(ABSENT)) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        result => result,
    }
}

fn text_of(identity: Option<DirectoryIdentity>) -> String {
    identity.map_or_default(|(inode, birth_ns)| format!("{inode} {birth_ns}\n"))
}
