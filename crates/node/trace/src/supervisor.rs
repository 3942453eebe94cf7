//! The callbacks through which the node's ptrace thread reports guest events and cancels system calls
//! forwarded to home.

use std::fmt::Debug;

use afield_guests::sys::signals::INFO_BYTES;
use afield_link::wire::Usage;
use afield_linux::Pid;

/// The callbacks through which the node's ptrace thread reports guests' forks, signals and exits, and cancels
/// system calls forwarded to home. A system call is identified by its ID in the node's table of guests.
pub trait Supervisor: Debug + Send + Sync {
    /// Records that home has relayed a signal to guest `pid`. Returns false if the signal is a duplicate,
    /// such as a `SIGCHLD` that the node has already delivered.
    fn record_signal(&self, pid: Pid, siginfo: &[u8; INFO_BYTES]) -> bool;

    /// Kills guest `pid` and returns whether it existed. Afterwards, not even a reply from home to a pending
    /// system call can make the guest run again.
    fn kill(&self, pid: Pid) -> bool;

    /// Records that process `maker` has created guest `pid`. `exit_signal` is `None` if the new guest is a
    /// sibling of `maker` (`CLONE_PARENT`) rather than its child.
    fn record_fork(&self, maker: Pid, pid: Pid, exit_signal: Option<i32>);

    /// Reports a guest's exit, first to home and then to the guest's parent.
    fn ended(&self, pid: Pid, status: i32, usage: Usage);

    /// Removes the exited guest `pid` from the node's records of parents and children, without reporting its
    /// exit.
    fn forget(&self, pid: Pid);

    /// Returns whether a thread blocked in an intercepted system call can be treated as stopped. This holds
    /// only if completing the call changes nothing on the node. A typical case is a thread that waits for
    /// home's reply.
    fn waits(&self, tid: Pid) -> bool;

    /// Has the deputy execute an instruction. [`Order::Interpreted`](crate::Order::Interpreted) must follow.
    fn access_semaphore(&self, access: crate::SemaphoreAccess);

    /// Interrupts a system call forwarded to home, because the calling thread has a pending signal.
    fn cancel_call(&self, id: u64);

    /// Interrupts a thread's forwarded call so that the thread can be stopped.
    fn cancel_call_of(&self, tid: Pid);

    /// Discards a forwarded call whose thread has exited.
    fn abandon_call(&self, id: u64);

    /// Discards all pending calls of a process that is being killed.
    fn abandon_calls_of(&self, pid: Pid);

    /// Returns the guest threads that are waiting for home while their process has an armed timer. The caller
    /// polls these threads, because a timer signal may have to interrupt their system calls at home.
    fn threads_under_timer(&self) -> Vec<Pid>;

    /// Serves all queued FUSE requests, so that home learns which files guests have closed. The kernel
    /// reports closes asynchronously. Without this call, home could learn of a guest's exit while the guest's
    /// files still appear open.
    fn flush_closes(&self);

    /// Returns the number of calls that await a reply from home.
    fn call_count(&self) -> usize;
}
