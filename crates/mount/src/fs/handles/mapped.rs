//! Files of home's that a guest has from a process there, and has mapped into memory.
//!
//! Others at home have them too, and may store into them at any time, of which nobody tells. So what the kernel has of them counts
//! only until something comes from home that a guest could learn of it by; then the kernel reads it anew. What guests store goes
//! home ahead of what tells anybody of it ([`crate::fs::mapped`]), and only what they have stored ([`crate::fs::page_snapshots`]).

use std::collections::{HashMap, HashSet};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::time::{Duration, Instant};

use afield_abi::fuse::{RequestHeader, WriteReply, WriteRequest};
use afield_link::frame::FILE_ID;
use afield_link::wire::HandleOp;
use tracing::debug;
use zerocopy::{FromBytes, IntoBytes};

use super::operations::Operation;
use super::{Asked, What};
use crate::fs::{HANDLE, Outcome, Pending, data_reply, error_reply, lock, serve_again};
use crate::session::Shared;
use crate::sys::process;

/// For how long pages of one file outlive the arrival of pages of others: a program may need several files at a time.
const TOGETHER: Duration = Duration::from_secs(1);

/// For how long is waited for what is on its way. It arrives as soon as anything does.
const ARRIVAL_MAX: Duration = Duration::from_secs(2);

/// Most bytes that have been stored and of which home has not said that it has them, before somebody waits for that.
const BEHIND_BYTES_MAX: usize = 16 << 20;

/// Those of a session.
#[derive(Debug, Default)]
pub struct Mapped {
    /// Of which the kernel has pages, by node, and since when.
    filled: Mutex<HashMap<u64, Instant>>,
    /// There are such.
    any: AtomicBool,
    /// Those that are mapped so that stores change them.
    stored: Mutex<HashSet<u64>>,
    /// Of which processes have closed their descriptors and not their mappings, by handle.
    kept: Mutex<HashMap<u64, Vec<u32>>>,
    /// What is on its way home, in bytes, by the process in whose name it goes.
    behind: Mutex<HashMap<u32, usize>>,
    /// Some of it has arrived.
    arrived: Condvar,
}

impl Mapped {
    /// Guests may store into a file from now on.
    pub fn begin(&self, node: u64) {
        lock(&self.stored).insert(node);
    }

    /// Nobody can have a file mapped any more.
    pub fn end(&self, node: u64) {
        lock(&self.stored).remove(&node);
        lock(&self.filled).remove(&node);
    }

    /// A process closes its last descriptor of an object. True if it still has it mapped: then its deputy keeps it until nobody has.
    pub(super) fn keeps(&self, handle: u64, (pid, tid): (u32, i32)) -> bool {
        let has = maps(tid, HANDLE | handle);
        if has {
            lock(&self.kept).entry(handle).or_default().push(pid);
        }
        has
    }

    /// Nobody has an object any more: whose deputies have kept it.
    pub(super) fn keepers(&self, handle: u64) -> Vec<u32> {
        lock(&self.kept).remove(&handle).unwrap_or_default()
    }

    /// Files into which guests may store.
    pub fn nodes(&self) -> Vec<u64> {
        lock(&self.stored).iter().copied().collect()
    }

    /// Whether there are such.
    pub fn has_any(&self) -> bool {
        !lock(&self.stored).is_empty()
    }

    /// The kernel gets pages of a file.
    pub(super) fn filled(&self, node: u64) {
        lock(&self.filled).entry(node).or_insert_with(Instant::now);
        self.any.store(true, Ordering::SeqCst);
    }

    fn sent(&self, pid: u32, length: usize) {
        *lock(&self.behind).entry(pid).or_default() += length;
    }

    fn arrived(&self, pid: u32, length: usize) {
        let mut behind = lock(&self.behind);
        if let Some(left) = behind.get_mut(&pid) {
            *left = left.saturating_sub(length);
            if *left == 0 {
                behind.remove(&pid);
            }
        }
        self.arrived.notify_all();
    }

    /// Nobody waits any more for what a process has sent.
    pub fn ended(&self, pid: u32) {
        lock(&self.behind).remove(&pid);
        self.arrived.notify_all();
    }

    /// Waits until home has what went in the names of other processes than this one. What a process's deputy is told it does in order; of several, one
    /// may be sooner.
    pub fn await_others(&self, pid: Option<u32>) {
        let mut behind = lock(&self.behind);
        let until = Instant::now() + ARRIVAL_MAX;
        while behind.keys().any(|of| Some(*of) != pid) {
            let left = until.saturating_duration_since(Instant::now());
            if left.is_zero() {
                return;
            }
            let waited = self.arrived.wait_timeout(behind, left);
            (behind, _) = waited.unwrap_or_else(PoisonError::into_inner);
        }
    }

    /// Whether the kernel has pages of any.
    pub fn has_pages(&self) -> bool {
        self.any.load(Ordering::SeqCst)
    }

    /// Something comes from home: of which files the kernel has to read its pages anew before that. `pages` says that it is nothing but contents, of
    /// that file.
    pub fn outdated(&self, pages: Option<u64>) -> Vec<u64> {
        if !self.has_pages() {
            return Vec::new();
        }
        let mut filled = lock(&self.filled);
        let is_outdated = |node: u64, since: Instant| match pages {
            Some(of) => of != node && since.elapsed() > TOGETHER,
            None => true,
        };
        let outdated = filled.extract_if(|node, since| is_outdated(*node, *since));
        let outdated = outdated.map(|(node, _)| node).collect();
        self.any.store(!filled.is_empty(), Ordering::SeqCst);
        outdated
    }
}

/// Writes what was stored into a mapping, in the name of whoever has read through one: the kernel writes it in nobody's.
pub(super) fn write_stored(
    shared: &Arc<Shared>,
    header: &RequestHeader,
    body: &[u8],
) -> Result<Outcome, i32> {
    let (request, data) = WriteRequest::read_from_prefix(body).map_err(|_| libc::EINVAL)?;
    let handles = &shared.files.handles;
    let handle = header.node & !HANDLE;
    let known = handles.get(handle).ok_or(libc::EIO)?;
    let pid = known.mapper;
    let leader = shared.guests.leader_of(pid);
    let Some(tid) = leader else {
        find_mapper(shared, header, body);
        return Ok(Outcome::Later);
    };
    let parts = shared.files.snapshots.stored(header.node, request.offset, data);
    // One that waits is the last of them: home takes them in order.
    let waits = lock(&handles.mapped.behind).values().sum::<usize>() > BEHIND_BYTES_MAX;
    let count = parts.len();
    for (index, part) in parts.into_iter().enumerate() {
        let waited = (waits && index + 1 == count).then_some((header.unique, request.size));
        let unique = shared.files.coherent.own_number();
        let length = part.len();
        let pending = Pending::Handle(Asked {
            pid,
            interrupted: false,
            tid,
            handle,
            kind: What::Store { length, waited },
        });
        handles.mapped.sent(pid, length);
        shared.files.expect(unique, pending);
        let operation = Operation {
            offset: (request.offset + part.start as u64) as i64,
            size: 1,
            data: &data[part],
            ..Operation::new(HandleOp::Write, handle)
        };
        operation.send(shared, pid, unique | FILE_ID).inspect_err(|_| {
            shared.files.take(unique);
            handles.mapped.arrived(pid, length);
        })?;
    }
    match waits && count > 0 {
        true => Ok(Outcome::Later),
        false => Ok(Outcome::Reply(written(header.unique, request.size))),
    }
}

/// Who had a file mapped has ended, and others have it still: looks for one of them, and has what was stored written in its name. Not here: one that
/// executes a program is waited for, and may wait for who serves requests.
fn find_mapper(shared: &Shared, header: &RequestHeader, body: &[u8]) {
    let (unique, node) = (header.unique, header.node);
    let mut request = header.as_bytes().to_vec();
    request.extend_from_slice(body);
    shared.with_memory(Box::new(move |shared| {
        let mut others = shared.guests.leaders().into_iter();
        match others.find(|&(_, leader)| maps(leader, node)) {
            Some((pid, _)) => {
                let handles = &shared.files.handles;
                handles.change(node & !HANDLE, |known| known.mapper = pid);
                serve_again(shared, &mut request);
            }
            None => shared.files.reply(&error_reply(unique, libc::EIO)),
        }
    }));
}

/// Whether a process has a file mapped.
fn maps(tid: i32, node: u64) -> bool {
    // One that executes a program, and closes files for that, has nothing mapped that it had before; and to look there is to wait until it is done.
    if !process::has_program(tid) {
        return false;
    }
    let maps = std::fs::read_to_string(format!("/proc/{tid}/maps")).unwrap_or_default();
    let inode = node.to_string();
    maps.lines()
        .any(|line| line.split_ascii_whitespace().nth(4) == Some(&inode))
}

/// Home has taken what was stored, or has not.
pub(super) fn stored(
    shared: &Shared,
    (pid, handle): (u32, u64),
    (length, waited): (usize, Option<(u64, u32)>),
    result: i64,
) {
    let handles = &shared.files.handles;
    handles.mapped.arrived(pid, length);
    if result != length as i64 {
        let errno = i32::try_from(-result).ok().filter(|errno| *errno > 0);
        debug!("storing into object {handle}: {result} of {length}");
        handles.change(handle, |known| known.failed = errno.unwrap_or(libc::ENOSPC));
    }
    if let Some((unique, size)) = waited {
        shared.files.reply(&written(unique, size));
    }
}

fn written(unique: u64, size: u32) -> Vec<u8> {
    let reply = WriteReply { size, padding: 0 };
    data_reply(unique, &[reply.as_bytes()])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pages_count_until_something_comes() {
        let mapped = Mapped::default();
        assert!(mapped.outdated(None).is_empty());
        mapped.filled(1);
        mapped.filled(2);
        // More of these files take nothing back.
        assert!(mapped.outdated(Some(1)).is_empty());
        let mut outdated = mapped.outdated(None);
        outdated.sort_unstable();
        assert_eq!(outdated, [1, 2]);
        assert!(mapped.outdated(None).is_empty());
        mapped.filled(1);
        mapped.end(1);
        assert!(mapped.outdated(None).is_empty());
    }

    #[test]
    fn only_what_others_have_sent_is_waited_for() {
        let mapped = Mapped::default();
        mapped.sent(7, 5);
        mapped.sent(7, 5);
        mapped.await_others(Some(7));
        std::thread::scope(|scope| {
            let waiting = scope.spawn(|| mapped.await_others(Some(8)));
            mapped.arrived(7, 5);
            assert!(!waiting.is_finished());
            mapped.arrived(7, 5);
        });
        assert!(lock(&mapped.behind).is_empty());
    }
}
