//! The states of a request for a file lock that has not been answered yet.

use std::sync::Arc;
use std::time::Duration;

use afield_home_sys::interrupt::Flag;
use afield_linux::Pid;
use afield_sync::Mutex;

use crate::process::deputies::DeputyEntry;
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
    /// A deputy is taking a record lock that the node has granted on `inode`. The node expects no reply.
    Granted { deputy: Arc<DeputyEntry>, inode: u64 },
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
            Self::Record { deputy, .. }
            | Self::Flush { deputy, .. }
            | Self::Granted { deputy, .. }
            | Self::Unlock(deputy) => Some(deputy),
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
    pub flag: Flag,
    /// The id of the thread that waits for a file lock on a guest's behalf. The id is used to interrupt the
    /// wait, and is `None` outside the wait.
    pub tid: Mutex<Option<Pid>>,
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
