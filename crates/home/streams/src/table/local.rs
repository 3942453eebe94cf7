//! Matches the two ends of a FIFO or connection if guests of this node hold both.
//!
//! A write to such a channel cannot fail while a guest holds the reading end, and the node knows how long that
//! lasts. So the writer gets credit, together with the reader's handle ([`afield_link::streams::Head::reader`]).

use std::net::SocketAddr;
use std::sync::atomic::Ordering;

use afield_home_sys::stream::ChannelId;

use super::{StreamTable, Streams};

impl StreamTable {
    /// Updates the flow of `handle` with what concerns the other end of its channel. Call before reporting its state.
    pub(super) fn pair(&mut self, handle: u64) {
        let Some(entry) = self.entries.get_mut(&handle) else {
            return;
        };
        let Some(flow) = entry.flow.as_mut() else { return };
        let Some(local) = &mut flow.local else { return };

        // A socket that no longer receives may have been shut down for writing as well.
        let may_write = flow.output.is_some() || entry.receives.is_some();
        let destination = may_write.then(|| local.resolve()).flatten();
        let readers = destination.and_then(|destination| self.readers.get(&destination));
        local.reader = readers.and_then(|readers| readers.first().copied());
        local.appended = entry.appended;
    }

    /// Joins the new flow of the TCP socket `handle` with that of its peer, if there is one.
    pub(super) fn join_loopback(&mut self, handle: u64) -> Option<()> {
        let addresses = |handle: &u64| {
            let entry = self.entries.get(handle).filter(|entry| entry.own)?;
            entry.local.zip(entry.flow.as_ref()?.peer)
        };
        let identity = |handle: &u64| self.entries.get(handle)?.flow.as_ref()?.connection_identity();

        let (local, peer) = addresses(&handle)?;
        let candidates = self.peers.get(&local)?;
        let (namespace, socket) = identity(&handle)?;
        let (other, (_, other_socket)) = candidates
            .iter()
            .filter(|other| **other != handle && addresses(other) == Some((peer, local)))
            .filter_map(|other| Some((*other, identity(other)?)))
            .find(|(_, (its, _))| *its == namespace)?;

        for (handle, socket, peer) in [(handle, socket, other_socket), (other, other_socket, socket)] {
            let entry = self.entries.get_mut(&handle)?;
            entry.flow.as_mut()?.join(peer);
            entry.receives = Some(socket);
            self.readers.insert(socket, vec![handle]);
            self.dirty.entry(handle).or_default();
        }
        Some(())
    }

    /// Returns the handles with write-behind that write to the channel from which `handle` reads.
    fn writers_of(&self, handle: u64) -> Vec<u64> {
        let Some(channel) = self.entries.get(&handle).and_then(|entry| entry.receives) else {
            return Vec::new();
        };

        let writers = self.entries.iter().filter(|(_, entry)| {
            let local = entry.flow.as_ref().and_then(|flow| flow.local.as_ref());
            local.is_some_and(|local| local.destination() == Some(channel))
        });
        writers.map(|(handle, _)| *handle).collect()
    }

    /// Revokes the credit that depends on the reader `handle`, and grants none for it in the future.
    pub(super) fn unpair(&mut self, handle: u64) {
        for writer in self.writers_of(handle) {
            self.dirty.entry(writer).or_default();
        }

        let channel = self
            .entries
            .get_mut(&handle)
            .and_then(|entry| entry.receives.take());
        if let Some(channel) = channel
            && let Some(readers) = self.readers.get_mut(&channel)
        {
            readers.retain(|reader| *reader != handle);
            if readers.is_empty() {
                self.readers.remove(&channel);
            }
        }
    }
}

impl Streams {
    /// Records the peer's address for the [connected](Self::connected) TCP socket `handle`. If it is a guest's, both
    /// ends start streaming once each has made a transfer, because each message would wait for home twice.
    pub fn connected_to(&self, handle: u64, peer: SocketAddr) {
        let table = &mut *self.table.lock();
        if !table.locals.contains_key(&peer) {
            return;
        }

        for (other, entry) in &mut table.entries {
            if *other == handle || entry.local == Some(peer) {
                entry.has_guest_peer = true;
            }
        }
    }

    /// Records that guests read `channel` through `handle`, which must be [connected](Self::connected).
    pub fn receives(&self, handle: u64, channel: ChannelId) {
        let table = &mut *self.table.lock();
        table.unpair(handle);
        if let Some(entry) = table.entries.get_mut(&handle) {
            entry.receives = Some(channel);
            table.readers.entry(channel).or_default().push(handle);
        }
    }

    /// Returns the handles whose writes must fail once the reader `handle` is closed. No guest waits for a deputy
    /// to close a file, so the caller must make them [wait](Self::awaits) for it.
    pub fn writers_of(&self, handle: u64) -> Vec<u64> {
        match self.flows.load(Ordering::Acquire) {
            0 => Vec::new(),
            _ => self.table.lock().writers_of(handle),
        }
    }
}
