//! The guests' seccomp listeners, and access to the descriptors of an intercepted guest.

use std::collections::HashMap;
use std::io;
use std::os::fd::{AsRawFd, BorrowedFd, OwnedFd, RawFd};
use std::time::Duration;

use afield_sync::mpsc::{Receiver, SyncSender, sync_channel};

pub use afield_linux::seccomp::{Answer, Notification, Received};
use afield_linux::{Pid, pidfd, seccomp};
use afield_sync::{Mutex, RwLock, RwLockWriteGuard, rank};
use rustix::event::{PollFd, PollFlags, Timespec, poll};

use super::stopped_calls::Calls;

/// A seccomp listener that is shared with the sandbox's init, and whose responses can be delayed.
#[derive(Debug)]
pub struct Listener {
    inner: seccomp::Listener,
    /// The ID of this seccomp listener in requests to the sandbox's init process.
    number: u32,
    /// A lock that, while held for writing, delays all responses to this listener's seccomp notifications.
    gate: RwLock<(), rank::ListenerGate>,
    /// Set if the tracer reports the calls instead of the kernel.
    stopped: Option<Calls>,
    /// The unanswered calls that have been [diverted](Self::divert).
    diverted: Mutex<HashMap<u64, SyncSender<Answer>>>,
}

impl Listener {
    /// Takes ownership of a seccomp listener's descriptor. `number` identifies the listener in requests to
    /// the sandbox's init process.
    pub fn new(descriptor: OwnedFd, number: u32, stopped: Option<Calls>) -> Self {
        let inner = seccomp::Listener(descriptor);
        inner.wake_synchronously();
        Self {
            inner,
            number,
            gate: RwLock::new(()),
            stopped,
            diverted: Mutex::default(),
        }
    }

    /// Returns the ID that names this seccomp listener in requests to the sandbox's init process.
    pub fn number(&self) -> u32 {
        self.number
    }

    /// Delays all responses to this listener's seccomp notifications until the returned guard is dropped.
    pub fn hold(&self) -> RwLockWriteGuard<'_, ()> {
        // Only a promotion holds several listeners, and one runs at a time.
        self.gate.write_nested()
    }

    /// Keeps call `id` pending after its thread has left the notification. Its answer goes to the returned channel.
    pub fn divert(&self, id: u64) -> Receiver<Answer> {
        let (sender, answers) = sync_channel(1);
        self.diverted.lock().insert(id, sender);
        answers
    }

    pub fn is_diverted(&self, id: u64) -> bool {
        self.diverted.lock().contains_key(&id)
    }

    /// Responds to a notification. Returns false if its thread no longer exists.
    pub fn answer(&self, id: u64, answer: Answer) -> io::Result<bool> {
        let _gate = self.gate.read();
        if let Some(sender) = self.diverted.lock().remove(&id) {
            return Ok(sender.send(answer).is_ok());
        }

        match &self.stopped {
            Some(calls) => Ok(calls.answer(id, answer)),
            None => self.inner.answer(id, answer),
        }
    }

    /// Waits for the next notification, no longer than `limit`.
    pub fn receive(&self, limit: Option<Duration>) -> io::Result<Received> {
        match &self.stopped {
            Some(calls) => Ok(calls.receive(limit)),
            None => self.inner.receive(limit),
        }
    }

    /// Waits for up to `limit` until there is something to [`receive`](Self::receive). Returns the limit for that call.
    pub fn wait(&self, limit: Option<Duration>) -> io::Result<Option<Duration>> {
        if self.stopped.is_some() {
            return Ok(limit);
        }

        let limit = limit
            .map(Timespec::try_from)
            .transpose()
            .map_err(io::Error::other)?;
        let mut polls = [PollFd::new(&self.inner.0, PollFlags::IN)];
        rustix::io::retry_on_intr(|| poll(&mut polls, limit.as_ref()))?;
        Ok(Some(Duration::ZERO))
    }

    /// Returns whether the kernel has a notification that has not been received.
    pub fn has_call(&self) -> bool {
        let mut polls = [PollFd::new(&self.inner.0, PollFlags::IN)];
        poll(&mut polls, Some(&Timespec::default())).is_ok()
            && polls[0].revents().contains(PollFlags::IN)
            && self.stopped.is_none()
    }

    /// Returns whether notification `id` is still pending.
    pub fn is_waiting(&self, id: u64) -> bool {
        match &self.stopped {
            Some(calls) => calls.is_waiting(id),
            None => self.inner.is_waiting(id) || self.is_diverted(id),
        }
    }

    /// Returns whether the kernel can answer a call while it installs a descriptor.
    pub fn answers_with_descriptor(&self) -> bool {
        self.stopped.is_none()
    }

    /// Makes notification `id` usable for installing descriptors. May wait for the tracer.
    ///
    /// # Errors
    ///
    /// `ENOENT` if the call has ended.
    pub fn pin(&self, id: u64) -> io::Result<Pinned<'_>> {
        let kernel_id = self
            .stopped
            .as_ref()
            .map_or(Ok(id), |calls| calls.pin(&self.inner, id))?;
        Ok(Pinned {
            listener: self,
            id,
            kernel_id,
        })
    }

    /// See [`seccomp::Listener::add_descriptor`].
    pub fn add_descriptor(&self, id: u64, descriptor: BorrowedFd<'_>, cloexec: bool) -> io::Result<i32> {
        let pinned = self.pin(id)?;
        self.inner
            .add_descriptor(pinned.kernel_id, descriptor, cloexec, false)
    }

    /// See [`seccomp::Listener::replace_descriptor`].
    pub fn replace_descriptor(
        &self,
        id: u64,
        descriptor: BorrowedFd<'_>,
        cloexec: bool,
        number: u32,
    ) -> io::Result<()> {
        let pinned = self.pin(id)?;
        self.inner
            .replace_descriptor(pinned.kernel_id, descriptor, cloexec, number)
    }
}

/// A call through which descriptors can be installed, until it is answered or this value is dropped.
#[derive(Debug)]
pub struct Pinned<'a> {
    pub listener: &'a Listener,
    id: u64,
    /// The ID for `SECCOMP_IOCTL_NOTIF_ADDFD`.
    pub kernel_id: u64,
}

impl Drop for Pinned<'_> {
    fn drop(&mut self) {
        if let Some(calls) = &self.listener.stopped {
            calls.unpin(self.id);
        }
    }
}

/// Issues `F_OFD_GETLK` for the byte at `start` on descriptor `number` of process `leader`.
///
/// The caller must be inside the guests' sandbox. This function briefly duplicates the descriptor, and
/// processes outside the sandbox must not hold its FUSE files open.
pub fn test_lock(leader: Pid, number: RawFd, start: i64) -> io::Result<()> {
    let file = pidfd::descriptor_of(leader, number)?;
    let mut lock = libc::flock {
        l_type: libc::F_WRLCK as i16,
        l_whence: libc::SEEK_SET as i16,
        l_start: start,
        l_len: 1,
        l_pid: 0,
    };
    // SAFETY: the command takes a `struct flock`.
    let result = unsafe { libc::fcntl(file.as_raw_fd(), libc::F_OFD_GETLK, &raw mut lock) };
    super::check(result.into()).map(drop)
}

/// Sets `O_DIRECT` on descriptor `number` of process `leader`. If it `refreshes`, the kernel asks for the file's size again.
///
/// Call this from inside the sandbox, never from the FUSE server's process. This function briefly duplicates
/// the descriptor, and closing a FUSE file waits for the server. A server that exited while holding the
/// duplicate would wait for itself forever.
pub fn set_direct(leader: Pid, number: RawFd, refreshes: bool) -> io::Result<()> {
    let file = pidfd::descriptor_of(leader, number)?;
    let flags = rustix::fs::fcntl_getfl(&file)?;
    rustix::fs::fcntl_setfl(&file, flags | rustix::fs::OFlags::DIRECT)?;
    if refreshes {
        rustix::fs::fstat(&file)?;
    }
    Ok(())
}
