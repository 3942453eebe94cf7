//! Handles guests' FUSE requests that may block on a file lock.
//!
//! POSIX record locks belong to a process, so the guest's deputy acquires them, on a descriptor sent by the
//! agent. The agent itself holds `flock` and OFD locks, and uses one thread for each request that blocks.

use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::Duration;

use afield_abi::fuse::ReplyHeader;
use afield_file_service::files::{
    FileService, LockKind, LockWait, Outcome, Validity, get_lock_reply, status_reply,
};
use afield_home_sys::interrupt::Flag;
use afield_home_sys::process;
use afield_linux::{Errno, Pid};
use afield_proto::messages::{LockRecord, LockRequest, ToDeputy};
use afield_sync::Mutex;
use zerocopy::FromBytes;

use crate::files::unlocks::Unlocks;
use crate::process::deputies::DeputyEntry;
use crate::process::status::WorkingDirectory;
use crate::session::guests::channels::Channels;
use crate::session::guests::ending::Ending;
use crate::session::guests::pending::PendingRequests;
use crate::session::guests::replies::Replies;
use crate::session::{Outstanding, Session, SessionError};
use crate::threads::small_thread;

/// The state of a node's pending request to acquire, test or release a file lock.
#[derive(Debug)]
pub enum PendingLock {
    /// Home's file server has received a file lock request and is still examining it. The `bool` is `true` if
    /// the node has meanwhile cancelled the request.
    Beginning(bool),
    /// A deputy is acquiring or testing a record lock.
    Record {
        deputy: Arc<DeputyEntry>,
        unique: u64,
        test: bool,
    },
    /// A deputy is releasing a POSIX record lock for its guest. The node expects no reply to this unlock
    /// request.
    Unlock(Arc<DeputyEntry>),
    /// A deputy is releasing all its record locks on a file that the guest closed. The stored reply to the
    /// FUSE flush request is sent afterwards.
    Flush {
        deputy: Arc<DeputyEntry>,
        reply: Vec<u8>,
    },
    /// A thread of the agent is waiting to acquire the file lock.
    Thread(Arc<WaitingThread>),
}

impl PendingLock {
    /// Returns the deputy that is executing this file lock or unlock request, or `None` if the agent is
    /// handling the request itself.
    pub fn deputy(&self) -> Option<&Arc<DeputyEntry>> {
        match self {
            Self::Record { deputy, .. } | Self::Flush { deputy, .. } | Self::Unlock(deputy) => Some(deputy),
            Self::Beginning(_) | Self::Thread(_) => None,
        }
    }

    /// Interrupts the thread of the agent that is blocked on this file lock request, if there is one.
    pub fn interrupt(&self) {
        if let Self::Thread(thread) = self {
            thread.flag.interrupt(Pid::NONE);
            thread.interrupt();
        }
    }
}

/// A thread that waits for a lock on an open file description.
#[derive(Debug, Default)]
pub struct WaitingThread {
    flag: Flag,
    /// The id of the thread that waits for a file lock on a guest's behalf. The id is used to interrupt the
    /// wait, and is `None` outside the wait.
    tid: Mutex<Option<Pid>>,
}

impl WaitingThread {
    /// Interrupts the thread's wait for a file lock by sending it a signal. The signal is repeated until the
    /// wait ends, because one that arrives just before the thread blocks is lost.
    fn interrupt(self: &Arc<Self>) {
        let thread = Arc::clone(self);
        let insist = move || {
            loop {
                match &*thread.tid.lock() {
                    // Holding the mutex ensures that the thread still exists.
                    Some(tid) => thread.flag.interrupt(*tid),
                    None => break,
                }
                std::thread::sleep(Duration::from_millis(1));
            }
        };
        if let Err(error) = small_thread("lock interrupt").spawn(insist) {
            tracing::warn!("a wait for a file lock is not interrupted: {error}");
        }
    }
}

/// Stack size of a thread that waits for a file lock.
const STACK_BYTES: usize = 64 << 10;

/// Completes a node's FUSE request according to the file server's `outcome`. Either replies at once, or
/// starts acquiring or releasing a file lock and leaves the reply for later.
pub(crate) fn finish_file(
    session: &Arc<Session>,
    id: u64,
    job: Pid,
    outcome: Outcome,
    validity: Option<Validity>,
    reply: &mut Vec<u8>,
) -> Result<(), SessionError> {
    match outcome {
        Outcome::NoReply => {
            session.pending.remove(id);
            Ok(())
        }
        Outcome::Reply => session
            .replies
            .reply_then(&session.files, id, job, reply, validity),
        Outcome::RecordLock {
            unique,
            pid,
            inode,
            descriptor,
            kind,
            lock: record,
            owner: _,
        } => {
            let Some(deputy) = session.deputy(pid) else {
                session.pending.remove(id);
                return match kind {
                    LockKind::Unlock => Ok(()),
                    _ => session.replies.answer_file(id, unique, Errno::ENOLCK),
                };
            };
            let record = LockRecord::from_kernel(&record);
            session
                .guests
                .locks
                .begin_record_lock(id, &deputy, unique, inode, descriptor, kind, record)
        }
        Outcome::Flush { pid, inode, owner: _ } => {
            let Some(deputy) = session
                .deputy(pid)
                .filter(|it| it.status.lock().locks.remove(inode))
            else {
                return session
                    .replies
                    .reply_then(&session.files, id, job, reply, validity);
            };
            session.pending.remove(id);
            let waiting = PendingLock::Flush {
                deputy: Arc::clone(&deputy),
                // The file state appended to the reply may be stale by the time the deputy answers.
                reply: without_trailer(std::mem::take(reply)),
            };
            session.pending.insert(id, Outstanding::File(waiting))?;
            session
                .channels
                .send_message(&deputy, id, &ToDeputy::Unlock { node: inode }, None)
        }
        Outcome::Directory {
            pid,
            descriptor,
            occupied,
        } => {
            if let Some(deputy) = session.deputy(pid) {
                // Without its own descriptor, the agent would resolve paths against the former directory.
                let entered = (!session.confinement.view().is_plain()).then(|| descriptor.try_clone());
                let Ok(entered) = entered.transpose() else {
                    let unique = ReplyHeader::read_from_prefix(reply).map_or(0, |(header, _)| header.unique);
                    return session
                        .replies
                        .reply_file(id, &status_reply(unique, Errno::EMFILE));
                };
                deputy.status.lock().directory = WorkingDirectory {
                    pins: vec![occupied],
                    entered: entered.map(Arc::new),
                };

                // A deputy that is still starting is already in this directory.
                if deputy.phase().has_started() {
                    session
                        .channels
                        .send_message(&deputy, 0, &ToDeputy::Directory, Some(descriptor))?;
                }
            }
            session.replies.reply_file(id, reply)
        }
        Outcome::JobStart { pid, occupied } => {
            if let Some(deputy) = session.deputy(pid) {
                deputy.status.lock().directory.pins = vec![occupied];
            }
            session.pending.remove(id);
            Ok(())
        }
        Outcome::Wait(wait) => session.guests.locks.begin_wait(id, wait),
    }
}

/// Passes lock requests to deputies or threads, and their results to the node.
#[derive(Debug, Clone)]
pub(crate) struct FileLocks {
    pending: Arc<PendingRequests>,
    replies: Replies,
    channels: Channels,
    unlocks: Arc<Unlocks>,
    files: Arc<FileService>,
    ending: Arc<Ending>,
}

impl FileLocks {
    pub(crate) fn new(
        pending: &Arc<PendingRequests>,
        replies: &Replies,
        channels: &Channels,
        unlocks: &Arc<Unlocks>,
        files: &Arc<FileService>,
        ending: &Arc<Ending>,
    ) -> Self {
        Self {
            pending: Arc::clone(pending),
            replies: replies.clone(),
            channels: channels.clone(),
            unlocks: Arc::clone(unlocks),
            files: Arc::clone(files),
            ending: Arc::clone(ending),
        }
    }

    #[expect(clippy::too_many_arguments, reason = "the fields of the outcome")]
    fn begin_record_lock(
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
        let (test, unlock) = (kind == LockKind::Get, kind == LockKind::Unlock);

        // Hold the lock until the message is sent, so that it is overtaken neither by a request that relies
        // on its descriptor nor by its own cancellation.
        let mut status = deputy.status.lock();
        let waiting = match unlock {
            true => PendingLock::Unlock(Arc::clone(deputy)),
            false => PendingLock::Record {
                deputy: Arc::clone(deputy),
                unique,
                test,
            },
        };

        if unlock {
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

    fn begin_wait(&self, id: u64, wait: LockWait) -> Result<(), SessionError> {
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

    /// Completes a pending file lock or unlock request whose deputy has exited. A lock request fails with
    /// `errno`.
    pub(crate) fn finish_waiting(
        &self,
        id: u64,
        waiting: PendingLock,
        errno: Errno,
    ) -> Result<(), SessionError> {
        match waiting {
            PendingLock::Record { unique, .. } => self.replies.answer_file(id, unique, errno),
            PendingLock::Flush { reply, .. } => self.replies.reply_file(id, &reply),
            PendingLock::Unlock(_) => {
                self.unlocks.done(id);
                Ok(())
            }
            PendingLock::Beginning(_) | PendingLock::Thread(_) => Ok(()),
        }
    }
}

fn without_trailer(mut reply: Vec<u8>) -> Vec<u8> {
    let length = ReplyHeader::read_from_prefix(&reply).map_or(0, |(header, _)| header.length);
    reply.truncate(length as usize);
    reply
}
