//! Stops guests from making changes at home after they have lost their deputy or a distributed lock.
//!
//! Either can happen while a node is unreachable. When the node reconnects, it still delivers those guests'
//! buffered requests, so home must reject them.
//!
//! - After a guest loses its deputy, home rejects changes from every pid that has no deputy. This covers
//!   children that home has not heard of. It lasts until the node confirms that all such guests are gone.
//! - After a guest's lock expires, home rejects changes from the guest and its descendants. This lasts until
//!   the guest acquires a lock again.

use std::collections::{HashMap, HashSet};

use afield_abi::fuse::{
    EntryReply, Opcode, OpenReply, ReleaseRequest, ReplyHeader, RequestHeader, SetAttributesRequest,
    WriteRequest, release_flag, set_flag,
};
use afield_file_service::files::{FileService, Outcome, status_reply};
use afield_linux::{Errno, Pid};
use afield_sync::Mutex;
use zerocopy::{FromBytes, IntoBytes};

/// The guests on one node that are barred from changing home's files.
///
/// A guest may lose its deputy, or a lock from afield's lock service, while its node is unreachable. The
/// guest's delayed writes must then not take effect when the node reconnects.
#[derive(Debug, Default)]
pub struct Fence(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    evicted: HashSet<Pid>,
    /// The guests that may not change home's files because they or an ancestor held a lock that has expired.
    /// Maps each pid to that of the lock's former holder.
    expired: HashMap<Pid, Pid>,
    /// The writable or locked open files, by FUSE handle.
    handles: HashMap<u64, OpenFile>,
    /// The guest of each change that is being executed.
    changing: Vec<Pid>,
    /// The inodes of [`Fence::guard_mappings`] by guest, and whether one of its changes has been refused.
    guarded: HashMap<Pid, (HashSet<u64>, bool)>,
}

#[derive(Debug)]
struct OpenFile {
    /// The guest that opened the file or, once that is gone, another guest of its job.
    owner: Pid,
    inode: u64,
    /// Whether the access mode allows shared writable mappings.
    is_mappable: bool,
    /// The size that the node assumes, if it has created, emptied or resized the file.
    size: Option<u64>,
}

/// Lists a change as being executed until it is dropped.
struct Change<'a>(&'a Fence, Pid);

impl Drop for Change<'_> {
    fn drop(&mut self) {
        let changing = &mut self.0.0.lock().changing;
        if let Some(index) = changing.iter().position(|pid| *pid == self.1) {
            changing.swap_remove(index);
        }
    }
}

impl Fence {
    /// Returns whether a change by guest `pid` is being executed. Barring the guest does not stop that one.
    pub fn is_changing(&self, pid: Pid) -> bool {
        self.0.lock().changing.contains(&pid)
    }

    /// Bars guest `pid` from changing home's files, and closes its writable or locked files. Call when the
    /// guest has lost its deputy but may still be running on the node.
    ///
    /// Closing the files releases their locks, and avoids `ETXTBSY` on an executable that the guest was
    /// writing.
    pub fn evict(&self, pid: Pid, files: &FileService) {
        let handles: Vec<_> = {
            let mut state = self.0.lock();
            state.evicted.insert(pid);
            state.handles.extract_if(|_, file| file.owner == pid).collect()
        };
        for (handle, OpenFile { inode, .. }) in handles {
            let header = RequestHeader {
                length: (size_of::<RequestHeader>() + size_of::<ReleaseRequest>()) as u32,
                opcode: Opcode::Release as u32,
                inode,
                uid: rustix::process::geteuid().as_raw(),
                gid: rustix::process::getegid().as_raw(),
                ..RequestHeader::default()
            };
            let release = ReleaseRequest {
                handle,
                release_flags: release_flag::FLOCK_UNLOCK,
                ..ReleaseRequest::default()
            };
            files.handle(&[header.as_bytes(), release.as_bytes()].concat(), &mut Vec::new());
        }
    }

    /// Bars guest `pid` from changing home's files. Call when home abandons a guest that may still be
    /// running, for example on an unreachable node. The guest's files stay open, because other guests may
    /// share them.
    pub fn exclude(&self, pid: Pid) {
        self.0.lock().evicted.insert(pid);
    }

    /// Once a change by guest `pid` is refused, also refuses all stores to the files that it may have mapped. Its own may
    /// refer to that change, as the index of a write-ahead log does, and can arrive through another guest's handle.
    pub fn guard_mappings(&self, pid: Pid) {
        let mut state = self.0.lock();
        let files = state
            .handles
            .values()
            .filter(|file| file.owner == pid && file.is_mappable);
        let inodes = files.map(|file| file.inode).collect();
        state.guarded.insert(pid, (inodes, false));
    }

    fn refuses_stores(&self, inode: u64) -> bool {
        let state = self.0.lock();
        state
            .guarded
            .values()
            .any(|(inodes, has_lost)| *has_lost && inodes.contains(&inode))
    }

    /// Assigns the files that stay open after guest `pid` has left to `heir`.
    pub fn reassign(&self, pid: Pid, heir: Pid) {
        for file in self
            .0
            .lock()
            .handles
            .values_mut()
            .filter(|file| file.owner == pid)
        {
            file.owner = heir;
        }
    }

    /// Returns a guest of each job that may have a shared writable mapping of inode `node`.
    pub fn mappers(&self, inode: u64) -> Vec<Pid> {
        let state = self.0.lock();
        let files = state
            .handles
            .values()
            .filter(|file| file.inode == inode && file.is_mappable);
        files.map(|file| file.owner).collect()
    }

    /// Returns the size of each open file as the node's own changes have left it, if they alone determine that.
    pub fn own_sizes(&self) -> HashMap<u64, u64> {
        let mut sizes = HashMap::new();
        for file in self.0.lock().handles.values() {
            if let Some(size) = file.size {
                let known = sizes.entry(file.inode).or_default();
                *known = size.max(*known);
            }
        }
        sizes
    }

    /// Follows the size of an open file through a request that has succeeded.
    fn note_size(&self, opcode: Opcode, body: &[u8]) -> Option<()> {
        match opcode {
            Opcode::Write => {
                let (write, _) = WriteRequest::read_from_prefix(body).ok()?;
                let handles = &mut self.0.lock().handles;
                let size = handles.get_mut(&write.handle)?.size.as_mut()?;
                let start = if write.flags & libc::O_APPEND as u32 != 0 {
                    *size
                } else {
                    write.offset
                };
                *size = start.saturating_add(write.size.into()).max(*size);
            }
            Opcode::SetAttributes => {
                const BOTH: u32 = set_flag::SIZE | set_flag::HANDLE;
                let (set, _) = SetAttributesRequest::read_from_prefix(body).ok()?;
                if set.valid & BOTH == BOTH {
                    self.0.lock().handles.get_mut(&set.handle)?.size = Some(set.size);
                }
            }
            _ => {}
        }
        Some(())
    }

    /// Returns the pids of the guests that have lost their deputies. They may still be running on the node,
    /// so they are barred from changing home's files.
    pub fn evicted(&self) -> HashSet<Pid> {
        self.0.lock().evicted.clone()
    }

    /// Removes `pids` from the set of guests that have lost their deputies. Guests in that set must not
    /// change home's files, so call this only after the node confirms that they are gone.
    pub fn forget_evicted(&self, pids: &HashSet<Pid>) {
        let mut state = self.0.lock();
        state.evicted.retain(|pid| !pids.contains(pid));
        state.guarded.retain(|pid, _| !pids.contains(pid));
    }

    /// Bars the guests `pids` from changing home's files. Call when a lock held by guest `holder` has
    /// expired, since these guests may still rely on that lock.
    pub fn expire(&self, holder: Pid, pids: impl IntoIterator<Item = Pid>) {
        self.0
            .lock()
            .expired
            .extend(pids.into_iter().map(|pid| (pid, holder)));
    }

    /// Lets guest `holder` change home's files again after it lost a lock from afield's lock service.
    ///
    /// The guest's changes were refused because it might have believed that it still held the lock. Call this
    /// when the guest is granted a new lock, since it then knows about the loss.
    pub fn renew(&self, holder: Pid) {
        self.0.lock().expired.remove(&holder);
    }

    /// Returns true if guest `pid` is barred from changing home's files because a distributed lock that it
    /// held has expired. Returns false if `pid` is barred only because an ancestor's lock expired.
    pub fn has_lost_lock(&self, pid: Pid) -> bool {
        self.0.lock().expired.get(&pid) == Some(&pid)
    }

    /// Registers a new guest. If its parent is barred from changing home's files, so is the guest.
    pub fn admit(&self, pid: Pid, parent: Option<Pid>) {
        let expired = &mut self.0.lock().expired;
        match parent.and_then(|parent| expired.get(&parent).copied()) {
            Some(holder) => expired.insert(pid, holder),
            None => expired.remove(&pid),
        };
    }

    /// Returns whether the guest `pid` is barred from making changes at home.
    pub fn blocks(&self, pid: Pid, has_deputy: impl Fn(Pid) -> bool) -> bool {
        let state = self.0.lock();
        let (has_expired, is_evicting) = (state.expired.contains_key(&pid), !state.evicted.is_empty());
        drop(state);
        has_expired || is_evicting && pid != Pid::NONE && !has_deputy(pid)
    }

    /// Passes a guest's FUSE request to home's file server. If the guest has lost its deputy or a distributed
    /// lock, requests that modify files fail with `EIO` instead. `reply` must be empty.
    pub fn serve(
        &self,
        files: &FileService,
        request: &[u8],
        reply: &mut Vec<u8>,
        has_deputy: impl Fn(Pid) -> bool,
    ) -> Outcome {
        let Some((header, opcode, first)) = parse(request) else {
            return files.handle(request, reply);
        };

        let changes = is_change(opcode, first as i32);
        let pid = match (opcode, header.pid) {
            // The kernel writes mapped pages back on behalf of no process.
            (Opcode::Write, Pid::NONE) => self
                .0
                .lock()
                .handles
                .get(&first)
                .map_or(Pid::NONE, |file| file.owner),
            (_, pid) => pid,
        };
        // Listed before the check, so that a thread that bars the guest either stops the change or finds it.
        let _change = changes.then(|| {
            self.0.lock().changing.push(pid);
            Change(self, pid)
        });
        let is_store = (opcode, header.pid) == (Opcode::Write, Pid::NONE);
        if changes && self.blocks(pid, has_deputy) || is_store && self.refuses_stores(header.inode) {
            if let Some((_, has_lost)) = self.0.lock().guarded.get_mut(&pid) {
                *has_lost = true;
            }
            reply.extend_from_slice(&status_reply(header.unique, Errno::EIO));
            return Outcome::Reply;
        }

        let outcome = files.handle(request, reply);
        let is_success = ReplyHeader::read_from_prefix(reply).is_ok_and(|(header, _)| header.error == 0);
        let body = reply.get(size_of::<ReplyHeader>()..).unwrap_or_default();
        let opened = |inode: u64, body: &[u8]| {
            OpenReply::read_from_prefix(body)
                .ok()
                .map(|(open, _)| (open.handle, inode))
        };
        let held = match opcode {
            Opcode::Open if changes => opened(header.inode, body),
            Opcode::Create | Opcode::TemporaryFile => EntryReply::read_from_prefix(body)
                .ok()
                .and_then(|(entry, rest)| opened(entry.inode, rest)),
            Opcode::SetLock | Opcode::SetLockWait if is_success || matches!(outcome, Outcome::Wait(_)) => {
                Some((first, header.inode))
            }
            Opcode::Release | Opcode::ReleaseDirectory if is_success => {
                self.0.lock().handles.remove(&first);
                None
            }
            _ => None,
        };

        if let Some((handle, inode)) = held {
            let is_lock = matches!(opcode, Opcode::SetLock | Opcode::SetLockWait);
            let is_mappable = !is_lock && first as i32 & libc::O_ACCMODE == libc::O_RDWR;
            let is_empty = opcode == Opcode::Create || !is_lock && first as i32 & libc::O_TRUNC != 0;
            let file = OpenFile {
                owner: pid,
                inode,
                is_mappable,
                size: is_empty.then_some(0),
            };
            self.0.lock().handles.entry(handle).or_insert(file);
        }
        if is_success {
            self.note_size(opcode, &request[size_of::<RequestHeader>()..]);
        }
        outcome
    }
}

/// Returns a FUSE request's header, its opcode and the first 8 bytes of its body. Depending on the opcode,
/// those bytes hold a file handle or `open` flags.
pub fn parse(request: &[u8]) -> Option<(RequestHeader, Opcode, u64)> {
    let (header, body) = RequestHeader::read_from_prefix(request).ok()?;
    let first = body.first_chunk().map_or(0, |word| u64::from_le_bytes(*word));
    Some((header, Opcode::from_wire(header.opcode)?, first))
}

/// Returns whether a FUSE request can change a file. `flags` matters only for an open.
pub fn is_change(opcode: Opcode, flags: i32) -> bool {
    use Opcode::*;
    match opcode {
        Open => flags & (libc::O_ACCMODE | libc::O_TRUNC) != 0,
        Write | Allocate | CopyRange | CopyRange64 | SetAttributes | SetExtended | RemoveExtended => true,
        Create | TemporaryFile | MakeNode | MakeDirectory | SymbolicLink | Link => true,
        Unlink | RemoveDirectory | Rename | Rename2 => true,
        _ => false,
    }
}
