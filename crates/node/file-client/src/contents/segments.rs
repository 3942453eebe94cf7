//! Requests the hashes that have not come with the reply to an open, one [`Segment`] at a time.
//!
//! Reads and fetches wait for their segment's hashes, because the node may have the data. Home thus hashes only the
//! parts of a file that are read, and a file may have any size.

use std::collections::hash_map::Entry;
use std::ops::Range;

use afield_abi::fuse::{READ_HASHES, ReadRequest};
use afield_link::contents::{SEGMENT_BYTES, SEGMENT_CHUNKS, Segment};

use super::{CHUNK, CachedRead, Contents, Fetch, Reader, Version, current};

/// Maximum number of segments that are requested ahead of a sequential reader. Their hashes take 16 KiB.
const AHEAD_MAX: usize = 8;

/// A request for the hashes of one segment.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) struct Query {
    version: Version,
    pub segment: u64,
}

/// The work that continues after home's answer.
#[derive(Debug)]
pub(crate) enum Waiter {
    /// The kernel's request with this ID.
    Read(u64),
    Fetch {
        fetch: Fetch,
        reader: Reader,
        wants_data: bool,
    },
}

impl Query {
    pub fn record(&self, handle: u64) -> ReadRequest {
        ReadRequest {
            handle,
            offset: self.segment * SEGMENT_BYTES,
            read_flags: READ_HASHES,
            ..ReadRequest::default()
        }
    }
}

impl Contents {
    pub(super) fn query_for_read(&self, read: &CachedRead) -> Option<Query> {
        // A sparse read costs less than hashing a segment, unless the node probably has the whole file.
        let (version, first) = (read.fetch.version, read.offset / CHUNK);
        let is_worthwhile = self.manifest(version)?.installed.is_some() || !self.is_sparse(read);
        self.query_for(
            version,
            read.covered().filter(|_| is_worthwhile).unwrap_or(first..first),
        )
    }

    pub fn query_for_fetch(&self, fetch: &Fetch) -> Option<Query> {
        self.query_for(fetch.version, fetch.pieces.clone())
    }

    /// Returns the next request that must be answered before `chunks` are read.
    fn query_for(&self, version: Version, chunks: Range<u64>) -> Option<Query> {
        let file = self.manifest(version)?;
        let is_open = |chunk: &u64| {
            file.hash_of(*chunk).is_none() && !file.answered.contains(&(chunk / SEGMENT_CHUNKS))
        };

        let chunk = match file.is_unconfirmed {
            true => chunks.start,
            false if file.exceeds(self.cache_bytes) && file.installed.is_none() => return None,
            false => (chunks.start..chunks.end.min(file.piece_count())).find(is_open)?,
        };
        let segment = chunk / SEGMENT_CHUNKS;
        Some(Query { version, segment })
    }

    /// Queues `waiter` until `query` is answered. Returns the requests to send.
    pub fn await_hashes(&mut self, query: Query, waiter: Waiter) -> Vec<Query> {
        if let Some(waiters) = self.queries.get_mut(&query) {
            waiters.push(waiter);
            return Vec::new();
        }
        self.queries.insert(query, vec![waiter]);
        [vec![query], self.queries_after(query)].concat()
    }

    /// Returns the requests to send if `read` enters a segment, so that a sequential reader does not run out of hashes.
    pub(super) fn queries_ahead_of(&mut self, read: &CachedRead) -> Vec<Query> {
        let (version, segment) = (read.version(), read.offset.div_ceil(SEGMENT_BYTES));
        match segment
            < read
                .offset
                .saturating_add(read.size as u64)
                .div_ceil(SEGMENT_BYTES)
        {
            true => self.queries_after(Query { version, segment }),
            false => Vec::new(),
        }
    }

    /// Looks as far ahead as the file has been read in sequence. The returned requests are then in flight.
    fn queries_after(&mut self, Query { version, segment }: Query) -> Vec<Query> {
        let is_answered = |earlier: &u64| {
            self.manifest(version)
                .is_some_and(|file| file.answered.contains(earlier))
        };
        let count = (0..segment).rev().take(AHEAD_MAX).take_while(is_answered).count();

        let mut queries = Vec::new();
        for next in (segment + 1..).take(count) {
            if let Some(next) = self.query_for(version, Segment::chunks(version.size, next))
                && let Entry::Vacant(entry) = self.queries.entry(next)
            {
                entry.insert(Vec::new());
                queries.push(next);
            }
        }
        queries
    }

    /// Records home's answer, which is `None` if it provides no hashes.
    pub fn add_segment(&mut self, query: Query, answer: Option<Segment<'_>>) {
        self.count_hashes(SEGMENT_CHUNKS as usize);
        let Some(file) = current(&mut self.files, query.version) else {
            return;
        };

        let is_same = answer.map_or(!file.is_unconfirmed, |Segment { size, hashes }| {
            let mut chunks = Segment::chunks(size, query.segment).zip(hashes);
            size == query.version.size && chunks.all(|(index, hash)| file.learn(index, hash))
        });
        if !is_same {
            return self.changed(query.version.inode);
        }
        file.is_unconfirmed = false;
        file.answered.insert(query.segment);
    }

    /// Drops a fetch whose hashes have not come. The reads that wait for it ask again.
    pub fn abandon(&mut self, fetch: &Fetch) {
        self.release(fetch);
        self.complete(fetch);
    }

    pub fn take_waiters(&mut self, query: Query) -> Vec<Waiter> {
        self.queries.remove(&query).unwrap_or_default()
    }
}
