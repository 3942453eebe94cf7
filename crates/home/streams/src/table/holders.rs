//! Tracks which guests have each file open, and drops its entry after the last one.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

use afield_linux::Pid;
use rustix::event::epoll;

use super::{Entry, Holder, StreamDeputy, StreamTable, Streams, TRANSFERS_MIN};
use crate::searches::CountedGuest;

impl Streams {
    /// Records that guest `pid` has the connected socket or the FIFO `handle` open. `local` is the socket's
    /// local address if it uses TCP. `own` is true if the guest itself made or accepted the connection, or has
    /// opened the FIFO for writing.
    pub fn connected(&self, pid: Pid, handle: u64, local: Option<SocketAddr>, own: bool) {
        let mut known = self.table.lock();
        let known = &mut *known;
        let entry = known.entries.entry(handle).or_default();
        entry.holders.insert(Holder::Guest(pid));
        entry.own = own;

        let before = std::mem::replace(&mut entry.local, local);
        if let Some(local) = local {
            *known.locals.entry(local).or_default() += 1;
        }
        if let Some(before) = before {
            release(&mut known.locals, before);
        }

        // Disable write-behind for the other end, whose peer is now a guest.
        let others = local.and_then(|local| known.peers.get(&local));
        for other in others.into_iter().flatten() {
            if let Some(flow) = known.entries.get_mut(other).and_then(|entry| entry.flow.as_mut())
                && flow.loopback.is_none()
            {
                flow.writes = false;
                known.dirty.entry(*other).or_default();
            }
        }
        self.entries.store(known.entries.len(), Ordering::Release);
    }

    /// Records that guest `pid` has inherited the open file `handle` from home. The file is a pipe, a
    /// writable terminal or a writable regular file.
    pub fn inherited(&self, pid: Pid, handle: u64) {
        if !self.buffers_inherited {
            return;
        }
        let mut known = self.table.lock();
        let entry = known.entries.entry(handle).or_default();
        entry.holders.insert(Holder::Guest(pid));
        // Start on first use, since programs rarely print or read just once.
        (entry.inherited, entry.own, entry.transfers) = (true, true, TRANSFERS_MIN - 1);
        known.new_inherited.push_back((Instant::now(), handle));
        self.entries.store(known.entries.len(), Ordering::Release);
    }

    /// Keeps the socket, pipe, terminal or file `handle` open on behalf of `holder`: a guest, a child being
    /// forked, or the agent.
    pub fn hold(&self, handle: u64, holder: Holder) {
        if self.is_empty() {
            return;
        }
        if let Some(entry) = self.table.lock().entries.get_mut(&handle) {
            entry.holders.insert(holder);
        }
    }

    /// Records that `holder`, such as a guest, has closed the socket, pipe, terminal or file `handle`. Home
    /// stops tracking the file once nothing holds it open and no I/O on it is pending.
    pub fn remove_holder(&self, handle: u64, holder: Holder) {
        if self.is_empty() {
            return;
        }
        let mut known = self.table.lock();
        if let Some(entry) = known.entries.get_mut(&handle) {
            entry.holders.remove(&holder);
        }
        self.clear(&mut known, handle);
    }

    /// Registers a guest's deputy, so that it can be checked for pending signals. Home makes that check
    /// before it sends socket, pipe or terminal data to the node.
    pub fn joined(&self, deputy: &Arc<impl StreamDeputy + 'static>) {
        let known = &mut *self.table.lock();
        known.deputies.insert(deputy.pid(), Arc::downgrade(deputy) as _);
        known.counted.resize_with(known.deputies.len(), CountedGuest::new);
    }

    /// Releases the references that guest `pid` holds to sockets, pipes, terminals and files at home. Call
    /// when the guest has exited or migrated away.
    pub fn left(&self, pid: Pid) {
        {
            let known = &mut *self.table.lock();
            known.deputies.remove(&pid);
            known.counted.truncate(known.deputies.len());
        }
        if self.is_empty() {
            return;
        }
        self.stop_awaiting(pid);
        self.replace(Holder::Guest(pid), None);
    }

    /// Keeps the inherited outputs of guest `pid` open after it has [left](Self::left), until [`end_drain`](Self::end_drain).
    pub fn begin_drain(&self, pid: Pid) {
        for entry in self.table.lock().entries.values_mut() {
            let is_output = entry.inherited && entry.flow.as_ref().is_some_and(|flow| flow.output.is_some());
            if is_output && entry.holders.contains(&Holder::Guest(pid)) {
                entry.holders.insert(Holder::Drain(pid));
            }
        }
    }

    pub fn end_drain(&self, pid: Pid) {
        self.replace(Holder::Drain(pid), None);
    }

    /// Keeps the sockets, pipes, terminals and files of guest `pid` open during a fork. The child will
    /// inherit them. `id` identifies the node's fork request.
    pub fn forking(&self, pid: Pid, id: u64) {
        if self.is_empty() {
            return;
        }
        for entry in self.table.lock().entries.values_mut() {
            if entry.holders.contains(&Holder::Guest(pid)) {
                entry.holders.insert(Holder::Fork(id));
            }
        }
    }

    /// Records that the newly forked `child` has inherited its parent's open files at home. Home kept these
    /// files open while the node's fork request `id` was pending. If the fork failed, `child` is `None` and
    /// those references are dropped.
    pub fn forked(&self, id: u64, child: Option<Pid>) {
        if !self.is_empty() {
            self.replace(Holder::Fork(id), child.map(Holder::Guest));
        }
    }

    /// Releases all references once the session has ended. Some belong to no registered guest, such as those of a fork in progress.
    pub fn release_all(&self) {
        let mut known = self.table.lock();
        known.entries.values_mut().for_each(|entry| entry.holders.clear());
        for handle in Vec::from_iter(known.entries.keys().copied()) {
            self.clear(&mut known, handle);
        }
    }

    fn replace(&self, holder: Holder, by: Option<Holder>) {
        let mut known = self.table.lock();
        let mut had = Vec::new();
        for (&handle, entry) in &mut known.entries {
            if entry.holders.remove(&holder) {
                entry.holders.extend(by);
                had.push(handle);
            }
        }
        for handle in had {
            self.clear(&mut known, handle);
        }
    }

    /// Stops tracking the socket, pipe, terminal or file `handle` if it is unused. It is in use while I/O is
    /// pending, or while a guest or the agent has it open.
    pub(super) fn clear(&self, known: &mut StreamTable, handle: u64) {
        let stays = |entry: &Entry| {
            !entry.holders.is_empty() || entry.flow.as_ref().is_some_and(|flow| flow.keeps(u64::MAX))
        };
        if known.entries.get(&handle).is_none_or(stays) {
            return;
        }

        known.unpair(handle);
        let Some(entry) = known.entries.remove(&handle) else {
            return;
        };

        if let Some(local) = entry.local {
            release(&mut known.locals, local);
        }
        known.dirty.remove(&handle);
        known.shared_inputs.remove(&handle);
        self.remove_terminal(&mut known.terminals, handle);

        if let Some(flow) = entry.flow {
            if let Some(list) = flow.peer.and_then(|peer| known.peers.get_mut(&peer)) {
                list.retain(|other| *other != handle);
            }
            if let Some(peer) = flow.peer
                && known.peers.get(&peer).is_some_and(Vec::is_empty)
            {
                known.peers.remove(&peer);
            }
            // Deregister explicitly, since another process at home may keep the file open.
            let _ = epoll::delete(&self.epoll, &flow.file);
            let could_spool = flow.spool_bytes > 0;
            flow.close();
            if entry.inherited || entry.taken_along {
                // The node may still have the stream open when a guest migrates there with it. That guest
                // must not use credit that home no longer honours.
                known.withdrawn.push((handle, entry.after, could_spool));
            } else {
                self.flows.fetch_sub(1, Ordering::AcqRel);
            }
        }
        self.entries.store(known.entries.len(), Ordering::Release);
    }

    /// Disables read-ahead and write buffering for the open file `handle`, because a guest is passing its
    /// descriptor to a process at home.
    pub fn give_away(&self, handle: u64) {
        if self.is_empty() {
            return;
        }
        let mut known = self.table.lock();
        let known = &mut *known;
        known.unpair(handle);
        if let Some(entry) = known.entries.get_mut(&handle) {
            entry.disable();
            known.dirty.entry(handle).or_default();
        }
    }

    /// Records that guest `pid` is migrating off the node. Disables read-ahead on the open files that it
    /// shares with other guests. Returns the handles of the pipes, terminals and files that it inherited from
    /// home.
    pub fn leaves(&self, pid: Pid) -> Vec<u64> {
        if self.is_empty() {
            return Vec::new();
        }

        let mut known = self.table.lock();
        let known = &mut *known;
        let (mut inherited, mut shared) = (Vec::new(), Vec::new());
        for (&handle, entry) in &mut known.entries {
            if !entry.holders.contains(&Holder::Guest(pid)) {
                continue;
            }
            entry.taken_along = true;
            if entry.inherited {
                inherited.push(handle);
            }
            // The other holders of an unused pipe are determined on its first read.
            let is_untouched = entry.inherited && entry.flow.is_none();
            if entry.holders.len() > 1 && !is_untouched {
                entry.disable();
                known.dirty.entry(handle).or_default();
                shared.push(handle);
            }
        }
        shared.into_iter().for_each(|handle| known.unpair(handle));
        inherited
    }

    /// Returns the pids of the guests that have the socket, pipe, terminal or file `handle` open.
    pub fn guests_of(&self, handle: u64) -> Vec<Pid> {
        let known = self.table.lock();
        let holders = known.entries.get(&handle).map(|entry| &entry.holders);
        let guest = |holder: &Holder| match holder {
            Holder::Guest(pid) => Some(*pid),
            _ => None,
        };
        holders.into_iter().flatten().filter_map(guest).collect()
    }
}

fn release(locals: &mut HashMap<SocketAddr, u32>, local: SocketAddr) {
    if let Some(count) = locals.get_mut(&local) {
        *count -= 1;
        if *count == 0 {
            locals.remove(&local);
        }
    }
}
