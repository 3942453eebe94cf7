//! The proxies' side of the FUSE server.

use std::sync::Arc;

use afield_abi::fuse::{Attributes, Opcode, RequestHeader};
use afield_file_client::request::Request;
use afield_fuse_device::{HANDLE, HIDDEN, SPECIAL};
use afield_linux::{Errno, Pid};

use crate::closing::Closing;
use crate::hidden::hidden;
use crate::mapped::MappedObjects;
use crate::{Proxies, ReadinessSample, requests};

/// What the FUSE server must do next, after a request from the kernel has been served.
#[derive(Debug)]
pub enum Outcome {
    /// Send this complete reply to the kernel.
    Reply(Vec<u8>),
    /// Send the kernel nothing now. The FUSE request is answered later, or needs no reply.
    Later,
    /// The reply depends on a guest's descriptors, which must not be inspected during a turn.
    Close(Closing),
}

impl Proxies {
    /// Serves a request on a proxy inode or in the hidden directory. Never waits for home, and never accesses guest memory.
    ///
    /// # Errors
    /// Returns the errno to reply with.
    pub fn serve(self: &Arc<Self>, request: &Request<'_>) -> Result<Outcome, Errno> {
        debug_assert!(
            request.header.inode & (HANDLE | HIDDEN | SPECIAL) != 0,
            "not an inode of the proxies"
        );
        if request.header.inode & HIDDEN != 0 {
            return hidden(self, request);
        }

        if request.opcode == Opcode::GetLock
            && let Some(reply) = self.tree.client().locks.answer_probe(request)
        {
            return Ok(Outcome::Reply(reply));
        }
        requests::serve(self, request)
    }

    /// Creates a proxy inode for the FIFO or device `inode` in home's tree, which a guest is opening.
    pub fn add_special(&self, inode: u64, is_terminal: bool, attributes: Attributes) -> u64 {
        self.special.add(inode, is_terminal, attributes)
    }

    /// Removes such a proxy inode, and returns the inode that it stood for.
    pub fn forget_special(&self, proxy: u64) -> Option<u64> {
        self.special.forget(proxy)
    }

    /// Observes a write to a file in home's tree, which may be part of a transfer from a proxy.
    pub fn note_file_write(&self, request: &RequestHeader) {
        debug_assert_eq!(request.inode & (HANDLE | SPECIAL), 0, "a write to a proxy");
        self.handles.transfers.note_request(self, request);
    }

    /// Observes a reply to a request in home's tree, before the kernel has it.
    pub fn note_file_reply(&self, reply: &[u8]) {
        self.handles.transfers.note_reply(reply);
    }

    /// Records that guest `pid` changes something in home's tree, which its output to a terminal must not overtake.
    pub fn note_file_change(&self, pid: Pid) {
        self.handles.editors.note_change(pid);
    }

    /// Returns the mapped proxy files, whose pages home's frames may outdate.
    pub fn mappings(&self) -> &MappedObjects {
        &self.handles.mapped
    }

    /// Records the poll events that home reports for a file or socket, and wakes the processes polling it.
    pub fn ready(&self, pid: Pid, handle: u64, sample: ReadinessSample) {
        self.handles.notify_ready(handle, pid, sample);
        self.wake(handle);
    }

    /// Wakes the processes that are polling a file or socket held open at home.
    pub fn wake(&self, handle: u64) {
        for kernel_handle in self.handles.take_watchers(handle) {
            for _ in 0..self.handles.poller_count(handle) {
                self.context.kernel.wake(kernel_handle);
            }
        }
    }

    /// Makes the kernel poll again what guest `pid`, which has ended, has polled. Its deputy reports no more events, but its
    /// registrations last as long as other guests have the file and the `epoll` instance.
    pub fn end_polls_of(&self, pid: Pid) {
        self.handles
            .remove_poller(pid)
            .into_iter()
            .for_each(|handle| self.wake(handle));
    }
}
