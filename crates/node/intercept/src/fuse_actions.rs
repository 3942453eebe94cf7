//! The syscall supervisor's requests to the FUSE server. Queries about home's tree go to [`afield_tree`] instead.

use std::fmt::Debug;
use std::io;

use afield_linux::Pid;
use afield_tree::Backing;

/// The actions that make the FUSE server serve requests, or send them home.
pub trait FuseActions: Debug + Send + Sync {
    /// Serves the requests that the kernel has queued, so that home learns of closed files before the next frame.
    fn drain_requests(&self) -> io::Result<()>;

    /// Starts tracking the stores to a file that guest `pid` is about to map shared and writable.
    fn note_mapping(&self, pid: Pid, file: Backing) -> io::Result<()>;

    /// Sends all stores to shared mappings home, ahead of a call of guest `pid`.
    fn flush_mappings(&self, pid: Pid);

    /// Records that a guest may have heard from another process, so that its later requests must see that one's changes.
    fn note_receive(&self);

    /// Records that the current write of thread `tid` may override `O_APPEND`.
    fn override_append(&self, tid: Pid);

    /// Sets a file's access ACL without waiting for home. Returns `None` if home must execute the call instead.
    fn set_acl(&self, pid: Pid, inode: u64, acl: &[u8]) -> Option<()>;

    /// Sets the guests whose record locks must survive while afield replaces their descriptors.
    fn keep_locks_of(&self, pids: Vec<Pid>);

    /// Sends home the data of a temporary file that only the node has, because a deputy is about to open it.
    fn spill(&self, inode: u64) -> io::Result<()>;

    /// Tells home which files guests have opened from the cache. This must precede the report of an exit.
    fn report_opens(&self);

    /// Returns the leases of locks if guest `pid`, which has ended, is the first process of its job.
    fn return_leases(&self, pid: Pid);
}
