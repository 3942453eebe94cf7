//! The operations on streams for which the syscall supervisor and the link's reader call.

use afield_context::threads::Callback;
use afield_link::stream::LinkError;
use afield_linux::{Errno, Pid};

use super::{Read, Streams};
use crate::Proxies;
use crate::streams::{ReadOptions, Retry};

impl Proxies {
    /// Returns the cached state of the sockets and pipes.
    pub fn streams(&self) -> &Streams {
        &self.handles.streams
    }

    /// Reads up to `size` bytes from a socket or pipe at home, using only data that is already available on
    /// the node. Passes the bytes to `give`, and consumes them only if `give` succeeds.
    pub fn read_stream(
        &self,
        handle: u64,
        pid: Pid,
        size: usize,
        how: ReadOptions,
        give: impl FnOnce(&[u8]) -> Result<(), Errno>,
    ) -> Read {
        self.handles.streams.read(self, handle, pid, size, how, give)
    }

    /// Writes to a socket, pipe or inherited file at home without waiting for a reply. Returns false if
    /// nothing was written and the caller must send an ordinary request instead.
    ///
    /// # Errors
    /// Returns the connection's pending error, which is reported only once.
    pub fn write_stream(&self, handle: u64, pid: Pid, data: &[u8]) -> Result<bool, Errno> {
        self.handles.streams.write(self, handle, pid, data)
    }

    /// Forwards a guest's operation on a socket or pipe to home, by calling `send`. `id` identifies the
    /// operation. The read-ahead data and cached poll events of `handle` are discarded first, because home's
    /// reply may be more recent.
    pub fn ask_about_stream<T>(
        &self,
        handle: u64,
        id: u64,
        send: impl FnOnce() -> Result<T, Errno>,
    ) -> Result<T, Errno> {
        self.handles.streams.ask(self, handle, id, send)
    }

    /// Postpones a socket or pipe read until `size` bytes have arrived from home. The task `again` then
    /// retries the read. It also runs if no more data is expected.
    pub fn park_read(&self, handle: u64, size: usize, again: Callback) {
        self.handles.streams.park(self, handle, size, Retry::Call(again));
    }

    /// Disables read-ahead and asynchronous writes for a socket or pipe at home. Called when a guest passes
    /// the descriptor to another process. Reads that were waiting for read-ahead data are retried.
    pub fn untrack_stream(&self, handle: u64) {
        self.handles.streams.untrack(self, handle);
    }

    /// Applies a message from home about the state of guests' sockets and pipes. The message carries incoming
    /// data, poll events and flow-control limits for writes. Waiting readers and pollers are woken. Messages
    /// must be applied in the order in which home sent them.
    ///
    /// # Errors
    ///
    /// Fails if the payload is malformed.
    pub fn apply_updates(&self, payload: &[u8]) -> Result<(), LinkError> {
        self.handles.streams.apply_updates(self, payload)
    }
}
