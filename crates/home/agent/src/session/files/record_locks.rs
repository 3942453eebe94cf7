//! Handles guests' FUSE requests that may block on a file lock.
//!
//! POSIX record locks belong to a process, so the guest's deputy acquires them, on a descriptor sent by the
//! agent. The agent itself holds `flock` and OFD locks, and uses one thread for each request that blocks.

use std::os::fd::OwnedFd;
use std::sync::Arc;

use afield_file_service::files::{FileService, LockKind, LockWait, get_lock_reply, status_reply};
use afield_home_sys::process;
use afield_linux::Errno;
use afield_proto::messages::{LockRecord, LockRequest, ToDeputy};

use crate::files::unlocks::Unlocks;
use crate::process::deputies::DeputyEntry;
use crate::session::error::SessionError;
use crate::session::guests::channels::Channels;
use crate::session::guests::ending::Ending;
use crate::session::guests::pending::{Outstanding, PendingRequests};
use crate::session::guests::pending_locks::{PendingLock, WaitingThread};
use crate::session::guests::replies::Replies;
use crate::session::writes::Writes;
use crate::threads::small_thread;

/// Stack size of a thread that waits for a file lock.
const STACK_BYTES: usize = 64 << 10;

/// Passes lock requests to deputies or threads, and their results to the node.
#[derive(Debug, Clone)]
pub(crate) struct FileLocks {
    pending: Arc<PendingRequests>,
    replies: Replies,
    channels: Channels,
    unlocks: Arc<Unlocks>,
    files: Arc<FileService>,
    ending: Arc<Ending>,
    writes: Arc<Writes>,
}

impl FileLocks {
    pub(crate) fn new(
        pending: &Arc<PendingRequests>,
        replies: &Replies,
        channels: &Channels,
        unlocks: &Arc<Unlocks>,
        files: &Arc<FileService>,
        ending: &Arc<Ending>,
        writes: &Arc<Writes>,
    ) -> Self {
        Self {
            pending: Arc::clone(pending),
            replies: replies.clone(),
            channels: channels.clone(),
            unlocks: Arc::clone(unlocks),
            files: Arc::clone(files),
            ending: Arc::clone(ending),
            writes: Arc::clone(writes),
        }
    }

    #[expect(clippy::too_many_arguments, reason = "the fields of the outcome")]
    pub(super) fn begin_record_lock(
        &self,
        id: u64,
        deputy: &Arc<DeputyEntry>,
        unique: u64,
        inode: u64,
        descriptor: OwnedFd,
        kind: LockKind,
        record: LockRecord,
    ) -> Result<(), SessionError> {
        let access = match rustix::fs::fcntl_getfl(&descriptor) {
            Ok(flags) => flags.bits() & libc::O_ACCMODE as u32,
            Err(errno) => {
                return self.replies.answer_file(id, unique, Errno::from(errno));
            }
        };
        let (test, is_answered) = (
            kind == LockKind::Get,
            matches!(kind, LockKind::Unlock | LockKind::Granted),
        );

        // Hold the lock until the message is sent, so that it is overtaken neither by a request that relies
        // on its descriptor nor by its own cancellation.
        let mut status = deputy.status.lock();
        let waiting = match kind {
            LockKind::Unlock => PendingLock::Unlock(Arc::clone(deputy)),
            LockKind::Granted => PendingLock::Granted {
                deputy: Arc::clone(deputy),
                inode,
            },
            _ => PendingLock::Record {
                deputy: Arc::clone(deputy),
                unique,
                test,
            },
        };

        if is_answered {
            self.unlocks.expect(id, deputy.pid);
        }
        if self.replace_beginning(id, waiting)? {
            self.unlocks.done(id);
            return self.replies.answer_file(id, unique, Errno::EINTR);
        }

        let is_new = status.locks.insert(inode, access);
        let request = LockRequest {
            node: inode,
            access,
            descriptor: is_new,
            test,
            wait: kind == LockKind::SetWait,
            record,
        };
        let message = ToDeputy::Lock(request);
        self.channels
            .send_message(deputy, id, &message, is_new.then_some(descriptor))
    }

    /// Records which deputy or thread now executes the file lock request `id`. `waiting` is the request's new
    /// state. If the node has meanwhile cancelled the request, removes it instead and returns `true`.
    fn replace_beginning(&self, id: u64, waiting: PendingLock) -> Result<bool, SessionError> {
        let mut waiting = Outstanding::File(waiting);
        // Replace the entry in place, so that a concurrent cancellation always finds it.
        let is_cancelled = self.pending.with(id, |entry| match entry? {
            Outstanding::File(PendingLock::Beginning(true)) => Some(true),
            entry => {
                std::mem::swap(entry, &mut waiting);
                Some(false)
            }
        });
        match is_cancelled {
            Some(true) => drop(self.pending.remove(id)),
            Some(false) => {}
            None => self.pending.insert(id, waiting)?,
        }
        Ok(is_cancelled == Some(true))
    }

    pub(super) fn begin_wait(&self, id: u64, wait: LockWait) -> Result<(), SessionError> {
        let thread = Arc::new(WaitingThread::default());
        let unique = wait.unique();
        if self.replace_beginning(id, PendingLock::Thread(Arc::clone(&thread)))? {
            return self.replies.answer_file(id, unique, Errno::EINTR);
        }

        let work = {
            let locks = self.clone();
            move || {
                wait.yield_to_creator();
                *thread.tid.lock() = Some(process::thread_id());
                let mut reply = Vec::new();
                if thread.flag.is_set() {
                    reply.extend_from_slice(&status_reply(unique, Errno::EINTR));
                } else {
                    wait.run(&mut reply);
                }
                *thread.tid.lock() = None;
                locks.ending.end_on_error(locks.grant(id, &reply));
            }
        };

        if small_thread("lock wait")
            .stack_size(STACK_BYTES)
            .spawn(work)
            .is_err()
        {
            return self.replies.answer_file(id, unique, Errno::ENOLCK);
        }
        Ok(())
    }

    /// Handles a deputy's reply to a record lock request.
    pub(crate) fn finish_lock(&self, id: u64, result: Result<LockRecord, Errno>) -> Result<(), SessionError> {
        let (unique, test) = match self.pending.remove(id) {
            Some(Outstanding::File(PendingLock::Record { unique, test, .. })) => (unique, test),
            Some(Outstanding::File(PendingLock::Unlock(_))) => {
                self.unlocks.done(id);
                return Ok(());
            }
            Some(Outstanding::File(PendingLock::Granted { deputy, inode })) => {
                // A deputy that was stopped may take the lock only after the lease has ended.
                let is_late = !self.files.open_files.lock_leases.excludes(inode);
                if let Some(errno) = result.err().or(is_late.then_some(Errno::ETIMEDOUT)) {
                    let text = self.files.deferral.describe_lost_lock(inode, errno);
                    self.writes.deferred_request_failed(deputy.pid, &text);
                }
                self.unlocks.done(id);
                return Ok(());
            }
            _ => return Ok(()),
        };
        match result {
            Ok(found) if test => self
                .replies
                .reply_file(id, &get_lock_reply(unique, &found.to_kernel())),
            Ok(_) if self.files.cache.has_shared() => {
                let (locks, reply) = (self.clone(), move || status_reply(unique, Errno::SUCCESS));
                // The event loop should not wait for a file server.
                match small_thread("lock wait")
                    .spawn(move || locks.ending.end_on_error(locks.grant(id, &reply())))
                {
                    Ok(_) => Ok(()),
                    Err(_) => self.grant(id, &reply()),
                }
            }
            Ok(_) => self.replies.answer_file(id, unique, Errno::SUCCESS),
            Err(errno) => self.replies.answer_file(id, unique, errno),
        }
    }

    /// Answers a request for a lock, after the changes that its previous holders have made.
    fn grant(&self, id: u64, reply: &[u8]) -> Result<(), SessionError> {
        self.files.cache.revalidate_for_lock();
        self.replies.reply_file(id, reply)
    }

    /// Sends the deferred reply to FUSE flush request `id`. Closing a file releases the process's record locks on
    /// it, so the reply waits until the deputy has released them.
    pub(crate) fn finish_unlock(&self, id: u64) -> Result<(), SessionError> {
        match self.pending.remove(id) {
            Some(Outstanding::File(PendingLock::Flush { reply, .. })) => self.replies.reply_file(id, &reply),
            _ => Ok(()),
        }
    }
}
