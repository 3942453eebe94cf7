//! Notices a guest that cannot begin a transaction in an SQLite database in WAL mode, because others commit too often.
//!
//! SQLite reads the header of the index, locks a read mark, and starts again if the header has changed. On a node that takes
//! four round trips, and after a hundred attempts it fails with "locking protocol". Home sees the locks, and the headers
//! that the node reads.
//!
//! # References
//! <https://sqlite.org/walformat.html>

use std::collections::VecDeque;
use std::ops::RangeInclusive;

use afield_abi::fuse::{Opcode, ReadRequest, ReplyHeader, RequestHeader};
use afield_file_service::files::{LockKind, Outcome};
use afield_linux::Pid;
use afield_sync::Mutex;
use zerocopy::FromBytes;

/// The bytes of the index whose locks protect the read marks.
const READ_MARKS: RangeInclusive<i64> = 123..=127;
const WRITE_LOCK: i64 = 120;

/// The header begins with this number.
const VERSION: [u8; 4] = 3_007_000u32.to_ne_bytes();

type Header = [u8; 48];

/// Number of consecutive failed attempts after which a guest counts as starved. SQLite's remaining ones take nine seconds.
const ATTEMPTS_MAX: u32 = 50;

/// Beyond this, the oldest reader is forgotten until its next attempt.
const READERS_MAX: usize = 1024;

#[derive(Debug, Default)]
struct Reader {
    /// The header that the node has read last, and the one with which the current attempt has begun.
    latest: Option<Header>,
    expected: Option<Header>,
    /// Whether it has locked its mark, and is about to compare the header.
    is_verifying: bool,
    failures: u32,
}

impl Reader {
    fn lock_mark(&mut self, kind: i32) {
        if kind != libc::F_UNLCK {
            self.expected = self.expected.or(self.latest);
            self.is_verifying = kind == libc::F_RDLCK;
        } else if self.is_verifying {
            // The header has stayed in the node's cache.
            *self = Self::default();
        }
    }

    fn read(&mut self, header: Header) {
        self.latest = Some(header);
        if std::mem::take(&mut self.is_verifying) {
            let has_failed = self.expected.take().is_some_and(|expected| expected != header);
            self.failures = if has_failed { self.failures + 1 } else { 0 };
        }
    }
}

/// A guest that keeps failing to begin a transaction.
pub(super) struct Starved {
    pub pid: Pid,
    /// The inode of its WAL index.
    pub index: u64,
}

/// The guests that have locked a read mark, each with the inode of its index.
#[derive(Debug, Default)]
pub(crate) struct WalReaders(Mutex<VecDeque<((Pid, u64), Reader)>>);

impl WalReaders {
    /// Follows a FUSE request if it is for a record lock.
    pub(super) fn note_lock(&self, outcome: &Outcome) {
        let &Outcome::RecordLock {
            pid,
            inode,
            kind: LockKind::Set | LockKind::Unlock,
            lock: record,
            ..
        } = outcome
        else {
            return;
        };

        let mut readers = self.0.lock();
        if record.l_start == WRITE_LOCK {
            // The node changes the header itself.
            readers.retain(|((_, index), _)| *index != inode);
        } else if READ_MARKS.contains(&record.l_start) {
            let place = readers.iter().position(|(key, _)| *key == (pid, inode));
            let known = place.and_then(|place| readers.remove(place));
            let mut reader = known.map_or_else(Reader::default, |(_, reader)| reader);
            reader.lock_mark(record.l_type.into());
            readers.truncate(READERS_MAX - 1);
            readers.push_front(((pid, inode), reader));
        }
    }

    /// Follows a FUSE request if it reads a header. Returns a guest that is starved.
    pub(super) fn note_read(&self, request: &[u8], reply: &[u8]) -> Option<Starved> {
        let (request, body) = RequestHeader::read_from_prefix(request).ok()?;
        let (read, _) = ReadRequest::read_from_prefix(body).ok()?;
        let header: &Header = reply.get(size_of::<ReplyHeader>()..)?.first_chunk()?;
        if request.opcode != Opcode::Read as u32 || read.offset != 0 || !header.starts_with(&VERSION) {
            return None;
        }

        let mut readers = self.0.lock();
        for (_, reader) in readers.iter_mut().filter(|(key, _)| key.1 == request.inode) {
            reader.read(*header);
        }
        let starved = readers
            .iter()
            .position(|(_, reader)| reader.failures >= ATTEMPTS_MAX)?;
        readers
            .remove(starved)
            .map(|((pid, index), _)| Starved { pid, index })
    }
}
