//! Blocking reads that wait on the node for another guest's write, or for a busy pipe's read-ahead.
//!
//! Such a read is registered like one that home executes, but its request is withheld. If data arrives, the node makes
//! up the reply. After anything else, such as a signal, a hang-up or another request on the socket, the request goes
//! home after all, so that home's kernel decides the result.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use afield_link::frame::Kind;
use afield_linux::{Errno, Pid};
use tracing::debug;

use super::flow::Flow;
use super::{Read, Streams};
use crate::streams::ReadOptions;
use crate::{Operation, Proxies};

/// Completes a read with the given data. May access guest memory.
pub type Completion = Box<dyn FnOnce(&Arc<Proxies>, &[u8]) + Send>;

/// A read that has found no data ([`Read::WouldBlock`]).
pub struct BlockedRead {
    /// The frame ID of its request.
    pub id: u64,
    /// The reading guest.
    pub pid: Pid,
    /// The most bytes to return.
    pub size: usize,
    /// The flags of `recv`.
    pub how: ReadOptions,
    /// Called unless the request goes home.
    pub complete: Completion,
}

impl std::fmt::Debug for BlockedRead {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(formatter, "BlockedRead({})", self.id)
    }
}

/// A socket's blocked reads, oldest first, each with the payload of its request.
pub(super) type Withheld = std::collections::VecDeque<(BlockedRead, Vec<u8>)>;

impl Streams {
    /// Lets `read` wait on the node if its data will arrive without a request. Otherwise sends `request` home.
    pub(crate) fn block(
        &self,
        proxies: &Proxies,
        read: BlockedRead,
        request: Operation<'_>,
    ) -> Result<(), Errno> {
        let handle = request.handle;
        let Some(flow) = self
            .flow(handle)
            .filter(|flow| flow.state.lock().blocks_on_node())
        else {
            return request.send(proxies, read.pid, read.id);
        };

        let mut withheld = flow.order.lock();
        self.blocked.lock().insert(read.id, handle);
        let payload = request.payload(read.pid);
        withheld.push_back((read, payload));
        flow.state.lock().has_blocked_reads = true;
        drop(withheld);

        // The state may have changed since the read was tried.
        retry_later(proxies, handle, &flow);
        Ok(())
    }

    /// Returns whether the read `id` waits for another guest rather than for home.
    pub fn is_withheld(&self, id: u64) -> bool {
        self.blocked.lock().contains_key(&id)
    }

    /// Lets no further read wait on the node.
    pub fn block_at_home(&self) {
        self.blocks_at_home.store(true, Ordering::Release);
    }

    /// Sends the request `id` home if it has been withheld, so that it can be cancelled there.
    pub(crate) fn unblock(&self, proxies: &Proxies, id: u64) {
        let handle = self.blocked.lock().get(&id).copied();
        if let Some(flow) = handle.and_then(|handle| self.flow(handle)) {
            self.send_withheld(proxies, &flow, &mut flow.order.lock());
        }
    }

    /// Keeps the request `id` of a killed guest from consuming data, if it has been withheld.
    pub(crate) fn abandon(&self, id: u64) {
        let handle = self.blocked.lock().remove(&id);
        if let Some(flow) = handle.and_then(|handle| self.flow(handle)) {
            flow.order.lock().retain(|(read, _)| read.id != id);
        }
    }

    pub(super) fn send_withheld(&self, proxies: &Proxies, flow: &Flow, withheld: &mut Withheld) {
        for (read, payload) in withheld.drain(..) {
            self.begin_request(proxies, flow, read.id);
            if let Err(error) = proxies
                .context
                .writer
                .write_frame(Kind::Handle, read.id, &[&payload])
            {
                debug!("a blocked read: {error}");
            }
            // Only now may a cancellation be sent without waiting for the lock.
            self.blocked.lock().remove(&read.id);
        }
    }

    /// Returns the oldest blocked read with its data, if there is any.
    fn retry(&self, proxies: &Proxies, handle: u64, flow: &Flow) -> Option<(BlockedRead, Vec<u8>)> {
        let mut withheld = flow.order.lock();
        let mut state = flow.state.lock();
        state.has_blocked_reads = !withheld.is_empty();
        let may_wait =
            state.blocks_on_node() && state.failed.is_none() && !self.blocks_at_home.load(Ordering::Acquire);
        drop(state);

        let ((read, _), mut data) = (withheld.front()?, Vec::new());
        let give = |bytes: &[u8]| {
            data = bytes.to_vec();
            Ok(())
        };
        match may_wait
            .then(|| self.read_in_order(proxies, flow, handle, read.pid, (read.size, read.how), give))
        {
            Some(Read::Some(_)) => {
                self.blocked.lock().remove(&read.id);
                return withheld.pop_front().map(|(read, _)| (read, data));
            }
            Some(Read::WouldBlock | Read::InFlight) => {}
            _ => self.send_withheld(proxies, flow, &mut withheld),
        }
        None
    }
}

/// Retries the blocked reads of a socket, on a thread that may wait for the link and for guest memory.
pub(super) fn retry_later(proxies: &Proxies, handle: u64, flow: &Arc<Flow>) {
    if !flow.state.lock().has_blocked_reads {
        return;
    }

    let flow = Arc::clone(flow);
    proxies.with_memory(Box::new(move |proxies| {
        while let Some((read, data)) = proxies.handles.streams.retry(proxies, handle, &flow) {
            (read.complete)(proxies, &data);
        }
    }));
}
