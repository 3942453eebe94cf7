//! Keeps guests running while home is away.
//!
//! An outage is noticed only after seconds, by which time a writer is usually waiting for home's reply. The client then
//! answers that write itself, and sends an [empty one](write_flag::ANSWERED) that gives it its place in the order.

use std::collections::BTreeMap;

use afield_abi::fuse::{Attributes, ROOT_INODE, RequestHeader, WriteReply, WriteRequest, write_flag};
use afield_linux::Pid;
use zerocopy::{FromBytes, IntoBytes};

use super::stages::Exchange;
use super::{Client, HomeReply};
use crate::caches::effects::{ReplyEffect, reply_effect};
use crate::inodes::Cause;
use crate::inodes::answers::{CAPABILITIES, InodeQuery};
use crate::request::{Request, encode, write_reply};
use crate::write_behind::WriteCompletion;

#[derive(Debug, Default)]
pub(super) struct Outage {
    pub is_away: bool,
    /// The writes that were sent as synchronous ones and have no reply from home, by request ID. Those that the client
    /// has answered are no longer in the table.
    writes: BTreeMap<u64, (RequestHeader, WriteRequest)>,
}

impl Client {
    /// Records whether home is away. Meanwhile, the caches keep what would expire.
    pub fn set_away(&mut self, is_away: bool) {
        self.outage.is_away = is_away;
        self.caches.inodes.is_ageless = is_away;
    }

    pub fn writable_inodes(&self) -> impl Iterator<Item = u64> {
        self.write_behind.inodes()
    }

    /// Returns as much of the end of a file's path as is cached. Only a complete path is absolute.
    pub fn path_of(&self, mut inode: u64) -> Vec<u8> {
        let mut path = Vec::new();
        while inode != ROOT_INODE
            && path.len() < libc::PATH_MAX as usize
            && let Some((parent, name)) = self.caches.kernel_cache.entry_of(inode)
        {
            (inode, path) = (parent, [&b"/"[..], &name[..], &path[..]].concat());
        }
        path.into_iter().skip(usize::from(inode != ROOT_INODE)).collect()
    }

    /// For a rename that the node has answered, returns the inode, its attributes and its former path. Symbolic links have no data
    /// to recover, and are left out.
    pub fn renamed_by(&self, request: &Request<'_>) -> Option<(u64, Attributes, Vec<u8>)> {
        let ReplyEffect::Moved { old, to, new, .. } = reply_effect(request) else {
            return None;
        };
        let inode = self.caches.kernel_cache.cached_entry(to, &new)?;
        let attributes = self.known_or_held(inode)?;

        let from = [&self.path_of(request.header.inode)[..], b"/", &old].concat();
        matches!(attributes.mode & libc::S_IFMT, libc::S_IFREG | libc::S_IFDIR)
            .then_some((inode, attributes, from))
    }

    /// Returns whether `request` asks for a file's capabilities, and the answer is not cached.
    pub fn misses_capabilities(&self, request: &Request<'_>) -> bool {
        InodeQuery::of(request).is_some_and(|query| {
            matches!(&query, InodeQuery::Extended(name) if **name == *CAPABILITIES)
                && self.inode(request.header.inode).answer(&query).is_none()
        })
    }

    /// Answers the writes that wait for home and may be spooled. `reserve` claims room in the spool.
    pub fn spool_waiting_writes(&mut self, mut reserve: impl FnMut(usize) -> bool) {
        for (unique, (header, write)) in self.outage.writes.clone() {
            if self.table.forwarded(unique).is_some()
                && self.write_behind.can_spool(header.inode, &write)
                && reserve(write.size as usize)
            {
                self.answer_write(header, write);
            }
        }
    }

    fn answer_write(&mut self, header: RequestHeader, write: WriteRequest) -> Option<()> {
        let record = WriteRequest {
            size: 0,
            lock_owner: header.unique,
            write_flags: write_flag::ANSWERED | write_flag::WANTS_REPLY,
            ..write
        };
        let unique = self.table.new_id();
        let mut marker = encode(RequestHeader { unique, ..header }, &[record.as_bytes()]);
        self.write_behind.is_spooling = true;
        let completion = self
            .write_behind
            .write(&mut Request::parse(&mut marker)?, self.now);
        debug_assert!(
            matches!(completion, Ok(Some(WriteCompletion::Answer(_)))),
            "the write may be spooled"
        );
        self.outbox.push_back(marker);

        // Home may execute the requests that were sent meanwhile before the write.
        let sent = self.table.take_forwarded(header.unique)?;
        self.touch(&sent.touched);
        self.dates
            .choose(None, (self.caches.changes, write.size as usize), self.now);
        self.caches.written.forget(header.inode);

        self.reply(write_reply(header.unique, write.size));
        Some(())
    }

    pub(super) fn note_waiting_write(&mut self, exchange: &Exchange<'_, '_>) {
        if let (Ok(write), false) = (exchange.request.record(), exchange.context.is_retained) {
            let header = RequestHeader {
                pid: exchange.pid(),
                ..exchange.request.header
            };
            self.outage.writes.insert(header.unique, (header, write));
        }
    }

    /// Drops a file's cached data if `reply` shows that a write which the client has answered is incomplete.
    pub(super) fn settle_waiting_write(&mut self, reply: &mut HomeReply) {
        let Some((header, write)) = self.outage.writes.remove(&reply.unique) else {
            return;
        };

        let is_complete =
            WriteReply::read_from_prefix(reply.body()).is_ok_and(|(it, _)| it.size == write.size);
        if !is_complete && self.table.forwarded(reply.unique).is_none() {
            self.write_behind.fail(header.inode);
            self.invalidate(header.inode, Cause::Failed);
            self.invalidate_pages([header.inode]);
        }
    }

    /// Returns the threads that wait for home, by ID in the sandbox, each with an inode and a name in it or none.
    pub fn waiting_threads(&self) -> Vec<(Pid, (u64, Vec<u8>))> {
        let forwarded = self.table.in_flight().map(|request| {
            let name = match &request.effect {
                ReplyEffect::Entry(Some(name))
                | ReplyEffect::Removed(name)
                | ReplyEffect::Moved { old: name, .. } => name.to_vec(),
                _ => Vec::new(),
            };
            (request.thread, (request.inode, name))
        });
        let parked = self
            .table
            .parked()
            .map(|header| (header.pid, (header.inode, Vec::new())));
        forwarded.chain(parked).collect()
    }
}
