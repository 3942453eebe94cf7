//! Notices a guest that cannot begin a transaction in an SQLite database in WAL mode, because others commit too often.
//!
//! SQLite reads the header of the index, locks a read mark, and starts again if the header has changed. On a node that takes
//! four round trips, and after a hundred attempts it fails with "locking protocol". An attempt that succeeds with a new header
//! then always reads the database.
//!
//! # References
//! <https://sqlite.org/walformat.html>

use std::collections::VecDeque;
use std::ops::RangeInclusive;
use std::sync::Mutex;

use afield_abi::fuse::{Opcode, RequestHeader};
use afield_export::files::{LockKind, Outcome};
use afield_linux::{Pid, lock};
use zerocopy::FromBytes;

/// The bytes of the index whose locks protect the read marks.
const READ_MARKS: RangeInclusive<i64> = 123..=127;

/// The header begins with this number.
const VERSION: [u8; 4] = 3_007_000u32.to_ne_bytes();
const HEADER_BYTES: usize = 48;

/// Number of failed attempts after which a guest counts as starved. SQLite's remaining ones take ten seconds.
const ATTEMPTS_MAX: u32 = 20;

/// A starved guest is always among this many latest ones.
const READERS_MAX: usize = 1024;

#[derive(Debug)]
struct Reader {
    pid: Pid,
    index: u64,
    header: [u8; HEADER_BYTES],
    attempts: u32,
}

/// The guests that have locked a read mark, and have read no other file since.
#[derive(Debug, Default)]
pub(super) struct WalReaders(Mutex<VecDeque<Reader>>);

impl WalReaders {
    /// Follows a FUSE request. Returns the guest and the inode of the index if it shows that the guest is starved.
    pub(super) fn note(&self, request: &[u8], outcome: &Outcome) -> Option<(Pid, u64)> {
        let (
            RequestHeader {
                opcode, pid, inode, ..
            },
            _,
        ) = RequestHeader::read_from_prefix(request).ok()?;
        if opcode == Opcode::Read as u32 {
            lock(&self.0).retain(|reader| reader.pid != pid || reader.index == inode);
        }
        let header = header_at_attempt(outcome)?;

        let mut readers = lock(&self.0);
        let place = readers.iter().position(|it| (it.pid, it.index) == (pid, inode));
        let last = place.and_then(|place| readers.remove(place));
        let attempts = last.map_or(0, |last| last.attempts + u32::from(last.header != header));
        if attempts == ATTEMPTS_MAX {
            return Some((pid, inode));
        }

        readers.truncate(READERS_MAX - 1);
        readers.push_front(Reader {
            pid,
            index: inode,
            header,
            attempts,
        });
        None
    }
}

/// Returns the header of the index in which a request locks a read mark.
fn header_at_attempt(outcome: &Outcome) -> Option<[u8; HEADER_BYTES]> {
    let Outcome::RecordLock {
        descriptor,
        kind: LockKind::Set,
        lock,
        ..
    } = outcome
    else {
        return None;
    };
    if i32::from(lock.l_type) != libc::F_RDLCK || lock.l_len != 1 || !READ_MARKS.contains(&lock.l_start) {
        return None;
    }

    let mut header = [0; HEADER_BYTES];
    rustix::io::pread(descriptor, &mut header, 0).ok()?;
    header.starts_with(&VERSION).then_some(header)
}
