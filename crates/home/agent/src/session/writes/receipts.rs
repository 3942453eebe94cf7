//! Tells the node which writes it may forget, and which files they belong to.

use std::collections::{BTreeMap, HashSet};
use std::ffi::OsStr;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::ffi::OsStrExt;

use afield_home_sys::proc::shown_path;
use afield_link::undelivered::{Receipt, TARGETS_MAX, Target};
use afield_link::wire::{Inherited, Spawn};
use afield_rpc::Answer;
use afield_sync::Mutex;
use rustix::fs::{AtFlags, OFlags, StatxFlags, statx};
use tracing::debug;

use super::Writes;
use super::syncing::{self, Location, Syncer, Unsynced, Written};
use crate::session::error::SessionError;
use crate::session::link::turn;

/// Maximum number of inodes with a loss. A node asks for receipts long before it has written to as many files.
const FILES_MAX: usize = 1 << 16;

/// The number of handles whose files are remembered.
const HANDLES_MAX: usize = 1 << 14;

#[derive(Debug)]
pub(crate) struct Receipts {
    pub(super) keeps_writes: bool,
    /// The inodes that have lost a write since their last receipt.
    failed: Mutex<HashSet<u64>>,
    /// Set if receipts wait for the disk.
    pub(crate) syncer: Option<Syncer>,
    /// The files that deputies have open for writing, and may close before their receipts.
    handles: Mutex<BTreeMap<u64, Location>>,
}

impl Receipts {
    pub(crate) fn new(keeps_writes: bool, syncer: Option<Syncer>) -> Self {
        Self {
            keeps_writes,
            failed: Mutex::default(),
            syncer,
            handles: Mutex::default(),
        }
    }

    pub(crate) fn note_loss(&self, inode: u64) {
        let mut failed = self.failed.lock();
        if failed.len() < FILES_MAX {
            failed.insert(inode);
        }
    }
}

impl Writes {
    /// Answers a request for receipts. Call before handling the node's next frame.
    pub(crate) fn issue_receipts(
        &self,
        targets: &[Target],
        answer: Answer<Vec<Receipt>>,
    ) -> Result<(), SessionError> {
        debug_assert!(turn::is_held(), "the receipts could cover later writes");

        if targets.len() > TARGETS_MAX {
            return Err(SessionError::Violation(format!(
                "a request for {} receipts",
                targets.len()
            )));
        }
        let receipts = targets.iter().map(|target| match *target {
            Target::Inode(inode) => self.receipt_of_inode(inode),
            Target::File(handle) => self.guests.streams().receipt(handle, true),
            Target::Stream(handle) => self.guests.streams().receipt(handle, false),
        });
        let Some(syncer) = &self.receipts.syncer else {
            return syncing::answer(answer, receipts);
        };

        let with_file = |(receipt, target): (Receipt, &Target)| {
            let file = match *target {
                Target::Stream(_) => None,
                Target::Inode(inode) => Some(Written::Inode(inode)),
                Target::File(handle) => Some(Written::Handle(self.locate(handle, &receipt.path))),
            };
            Unsynced { receipt, file }
        };
        syncer.queue(answer, receipts.zip(targets).map(with_file).collect())
    }

    pub(crate) fn note_inherited(&self, spawn: &Spawn) {
        for descriptor in &spawn.descriptors {
            if let Inherited::Handle {
                handle,
                flags,
                stream: false,
                ..
            } = descriptor.object
                && flags & libc::O_ACCMODE as u32 != 0
            {
                self.name_file(handle, || {
                    let entry = format!("{}/fd/{}", spawn.pid, descriptor.number);
                    let file = afield_linux::proc::open(&entry, OFlags::PATH);
                    Location::of(file.inspect_err(|error| debug!("{entry}: {error}")).ok()?)
                });
            }
        }
    }

    /// Records what `handle` refers to, if that is a regular file.
    pub(crate) fn note_file(&self, handle: u64, file: &OwnedFd) {
        self.name_file(handle, || Location::of(file).filter(|it| it.is_stored));
    }

    pub(crate) fn note_reopened(&self, old: u64, new: u64) {
        self.name_file(new, || self.receipts.handles.lock().get(&old).cloned());
    }

    fn name_file(&self, handle: u64, find: impl FnOnce() -> Option<Location>) {
        let receipts = &self.receipts;
        let is_new = receipts.keeps_writes && !receipts.handles.lock().contains_key(&handle);
        let Some(location) = is_new.then(find).flatten() else {
            return;
        };
        let path = location.path.as_os_str().as_bytes().to_vec();

        let mut handles = receipts.handles.lock();
        if handles.len() >= HANDLES_MAX {
            handles.pop_first();
        }
        handles.insert(handle, location);
        drop(handles);
        self.guests.end_on_error(
            self.link
                .writer()
                .holding(|| self.link.node().name_file(handle, path)),
        );
    }

    fn receipt_of_inode(&self, inode: u64) -> Receipt {
        let mut receipt = Receipt {
            pending_bytes: self.spool.executing_bytes(inode),
            has_loss: self.receipts.failed.lock().remove(&inode),
            ..Receipt::default()
        };
        if let Some(file) = self.export.files().tree.cached_path_descriptor(inode) {
            receipt.path = shown_path(file.as_fd()).into_os_string().into_encoded_bytes();
            let status = statx(
                &file,
                "",
                AtFlags::EMPTY_PATH | AtFlags::STATX_DONT_SYNC,
                StatxFlags::SIZE,
            );
            receipt.end = status.ok().map(|status| status.stx_size);
        } else if receipt.has_loss {
            receipt.path = self
                .export
                .files()
                .tree
                .shown_path(inode, None)
                .into_os_string()
                .into_encoded_bytes();
        }
        receipt
    }

    /// `path` is the file's current one, or empty.
    fn locate(&self, handle: u64, path: &[u8]) -> Location {
        let (mut handles, mut unknown) = (self.receipts.handles.lock(), Location::unknown());
        let location = handles.get_mut(&handle).unwrap_or(&mut unknown);
        if !path.is_empty() {
            location.path = OsStr::from_bytes(path).into();
            // `/proc` marks the path of a removed file.
            location.is_stored &= !path.ends_with(b" (deleted)") || location.path.exists();
        }
        location.clone()
    }
}
