//! Makes [spare inodes](afield_link::deferred::Spares), so that a node knows the numbers of the files that it creates.

use std::collections::HashMap;

use afield_link::deferred::SPARES_MAX;
use afield_sync::{Mutex, rank};
use rustix::fs::{Mode, OFlags, Statx};
use rustix::io::Errno;

use super::{Result, Tree};
use crate::chain::{File, Next};

/// A node's unused spares, by the inode numbers that it sees.
#[derive(Debug, Default)]
pub(super) struct SpareInodes(Mutex<HashMap<u64, File>, rank::FileTable>);

impl SpareInodes {
    /// Makes a spare that inherits what a new file in `directory` would.
    pub(super) fn make(&self, tree: &Tree, directory: u64) -> Result<Statx> {
        // An eighth of the descriptors that cached inodes may use.
        if self.0.lock().len() >= SPARES_MAX.min(tree.inodes.budget.limit() / 8)
            || tree.inodes.chain.redirects()
        {
            return Err(Errno::MFILE);
        }

        let directory = &tree.descriptor(directory)?.file;
        let (file, _) = Next::HOST.create_unnamed(directory, OFlags::WRONLY, Mode::RUSR | Mode::WUSR)?;
        let stat = Next::HOST.stat(&file)?;
        self.0.lock().insert(tree.shown_inode(&stat), file);
        Ok(stat)
    }

    pub(super) fn take(&self, number: u64) -> Result<File> {
        self.0.lock().remove(&number).ok_or(Errno::STALE)
    }

    pub(super) fn clear(&self) {
        let unused = std::mem::take(&mut *self.0.lock());
        drop(unused);
    }
}
