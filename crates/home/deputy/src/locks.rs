//! POSIX record locks. They are owned by processes, so deputies acquire them.
//!
//! The kernel releases all of a process's record locks on a file when the process closes any descriptor of
//! that file. A deputy therefore keeps each descriptor it receives until the guest closes one of its own
//! descriptors of the file.

use std::collections::HashMap;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;

use afield_home_sys::interrupt::Flag;
use afield_home_sys::{object, process};
use afield_linux::Errno;
use afield_linux::proc::FdInfo;
use afield_proto::messages::{FromDeputy, LockRecord, LockRequest};
use afield_sync::{Mutex, rank};

use crate::channel::Channel;
use crate::open_files::OpenFiles;
use crate::workers::{Worker, Workers};

/// The descriptors on which the deputy takes POSIX record locks for its guest. They are keyed by FUSE inode
/// ID and access mode, and stay open after an unlock.
#[derive(Debug, Default)]
pub struct RecordLocks {
    files: Mutex<HashMap<(u64, u32), Arc<OwnedFd>>, rank::DeputyCall>,
}

impl RecordLocks {
    /// Releases the guest's record locks on inode `node`, by closing the descriptors through which the deputy
    /// took them. Called when the guest closes a descriptor of that file.
    pub fn remove(&self, node: u64) {
        self.files.lock().retain(|&(of, _), _| of != node);
    }

    /// Returns the access mode and descriptor of each file on which the guest holds or held locks.
    pub fn open(&self) -> Vec<(u32, Arc<OwnedFd>)> {
        self.files
            .lock()
            .iter()
            .map(|((_, access), file)| (*access, Arc::clone(file)))
            .collect()
    }

    /// Updates the FUSE inode IDs of the guest's record-locked files after a migration. `nodes` holds `(old,
    /// new)` pairs.
    ///
    /// Removes and returns the descriptors that get no new ID. The guest now uses those files through the
    /// deputy instead of FUSE, or no longer uses them.
    pub fn renumber(&self, nodes: &[(u64, u64)]) -> Vec<Arc<OwnedFd>> {
        let (mut files, mut unknown) = (self.files.lock(), Vec::new());
        for ((node, access), file) in std::mem::take(&mut *files) {
            match nodes.iter().find(|(former, _)| *former == node) {
                Some(&(_, now)) => unknown.extend(files.insert((now, access), file)),
                None => unknown.push(file),
            }
        }
        unknown
    }

    /// Acquires, tests or releases a record lock.
    pub(crate) fn apply(
        &self,
        channel: &Arc<Channel>,
        open_files: &OpenFiles,
        workers: &Arc<Workers>,
        id: u64,
        request: LockRequest,
        file: Option<OwnedFd>,
    ) {
        let key = (request.node, request.access);
        // A process that migrated from home may hold locks through descriptors it had open there.
        let is_object = file
            .as_ref()
            .is_some_and(|file| open_files.lock().has_file(file.as_fd()));
        let file = {
            let mut files = self.files.lock();
            match file {
                Some(file) => {
                    // Relocating a descriptor closes its old number, which would release locks acquired
                    // through another descriptor.
                    let is_known = files.keys().any(|&(node, _)| node == request.node);
                    let file = Arc::new(match is_known || is_object {
                        true => file,
                        false => super::move_to_high_fd(file),
                    });
                    if let Some(old) = files.insert(key, Arc::clone(&file)) {
                        // Should not happen: the agent sends one descriptor per key. Closing the old one
                        // would release the locks.
                        std::mem::forget(old);
                    }
                    file
                }
                None => match files.get(&key) {
                    Some(file) => Arc::clone(file),
                    // The descriptor table was full when the agent sent the file.
                    None => return channel.send_message(id, &FromDeputy::Locked(Err(Errno::ENOLCK))),
                },
            }
        };

        let mut record = request.record.to_kernel();
        let command = if request.test {
            libc::F_GETLK
        } else {
            libc::F_SETLK
        };
        match object::record_lock(&Flag::default(), file.as_fd(), command, &mut record) {
            Err(Errno::EAGAIN | Errno::EACCES) if request.wait => {}
            outcome => return answer_lock(channel, id, outcome, &record),
        }

        let work = {
            let channel = Arc::clone(channel);
            move |worker: &mut Worker<'_>| {
                let mut record = request.record.to_kernel();
                let outcome = loop {
                    let wait =
                        |flag: &Flag| object::record_lock(flag, file.as_fd(), libc::F_SETLKW, &mut record);
                    match worker.wait(wait) {
                        Err(Errno::EINTR) if !worker.cancelled() => {}
                        outcome => break outcome,
                    }
                };
                answer_lock(&channel, id, outcome, &record);
            }
        };
        if let Err(errno) = workers.submit(id, Box::new(work)) {
            channel.send_message(id, &FromDeputy::Locked(Err(errno)));
        }
    }
}

/// Returns whether this process may hold any kind of lock through descriptor `number`.
pub(crate) fn may_have_lock(number: u32) -> bool {
    FdInfo::of(process::thread_id(), number).map_or(true, |info| info.locks().next().is_some())
}

fn answer_lock(channel: &Channel, id: u64, outcome: Result<i64, Errno>, record: &libc::flock) {
    let found = outcome.map(|_| LockRecord::from_kernel(record));
    channel.send_message(id, &FromDeputy::Locked(found));
}
