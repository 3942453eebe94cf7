//! The shared memory that holds a program's effects, and the decision whether it may run again.
//!
//! The memfd is sparse. It contains counters, the reasons against a rerun, the data of each stream, and the
//! undo log. All but the log is mapped, so child deputies inherit access without a descriptor.

use std::fs::File;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::SeqCst;

use afield_home_sys::process;
use afield_link::wire::presentable;
use rustix::fs::{MemfdFlags, SealFlags};

use crate::streams::{STREAM_BYTES, STREAMS_MAX};
use crate::sys::{Mapping, WORDS_BYTES};

/// Maximum number of automatic reruns of one program, which may itself be what kills the nodes.
const AUTOMATIC_MAX: u64 = 8;

/// Maximum length of a reason against a rerun.
const REASON_BYTES: usize = 1024;

/// Offset of the first stream's data in the memfd.
pub(crate) const STREAMS_START: usize = 4096;

/// Offset of the undo log in the memfd, and size of the mapping.
pub(crate) const LOG_START: usize = STREAMS_START + STREAMS_MAX * STREAM_BYTES;

/// Minimum `RLIMIT_AS` and `RLIMIT_FSIZE` of a process that creates a journal. Both limits apply to it.
const LIMIT_MIN: u64 = 4 * LOG_START as u64;

/// When a lost program runs again.
#[derive(Debug, Clone, Copy)]
pub struct Policy {
    /// Whether it runs again whenever that cannot be noticed.
    pub automatic: bool,
    /// How often it may run again even if that repeats effects (`--retry`).
    pub retries: u32,
}

/// How strongly an effect rules out a rerun.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Severity {
    /// The effect would happen twice, which `--retry` accepts.
    Noticeable,
    /// A rerun would compute a wrong result, or is unwanted.
    Final,
}

/// The indices of the counters in a journal's shared memory.
#[derive(Clone, Copy)]
pub(crate) enum Word {
    /// Length of the reason of each severity, or 0 if there is none.
    NoticeableLength,
    FinalLength,
    /// A bit for each severity whose reason a process has begun to write.
    ReasonsClaimed,
    /// Number of earlier runs.
    Attempt,
    AutomaticLeft,
    Retries,
    RetriesLeft,
    /// Length of the valid part of the undo log.
    LogLength,
    /// Number of job-server tokens held, in two's complement.
    Tokens,
    /// The byte that the job server uses as a token.
    Token,
    /// Nonzero if the deputy holds descriptors that its guest has closed.
    Closed,
    /// Nonzero if this run's output contradicts an earlier run's.
    Diverged,
    /// Nonzero if the program has moved the offset of an inherited read-only file.
    ReadFile,
    /// The first of the counters of the streams.
    Streams,
}

/// The record of what one program and its descendants have done at home.
#[derive(Debug)]
pub struct Journal {
    pub(crate) file: File,
    pub(crate) memory: Mapping,
}

impl Journal {
    /// Creates an empty journal. `renumber` may move its descriptor to another number.
    pub fn create(policy: Policy, renumber: impl FnOnce(OwnedFd) -> OwnedFd) -> io::Result<Self> {
        let limits = [libc::RLIMIT_AS, libc::RLIMIT_FSIZE].map(|resource| process::limit(resource).0);
        if limits.iter().any(|&limit| limit < LIMIT_MIN) {
            return Err(io::Error::other("its limit on memory or file size is too low"));
        }
        let file =
            rustix::fs::memfd_create("afield-journal", MemfdFlags::CLOEXEC | MemfdFlags::ALLOW_SEALING)?;
        rustix::fs::ftruncate(&file, LOG_START as u64)?;
        rustix::fs::fcntl_add_seals(&file, SealFlags::SHRINK)?;
        let journal = Self::open(renumber(file))?;
        journal.set(
            Word::AutomaticLeft,
            if policy.automatic { AUTOMATIC_MAX } else { 0 },
        );
        journal.set(Word::Retries, policy.retries.into());
        journal.set(Word::RetriesLeft, policy.retries.into());
        Ok(journal)
    }

    /// Maps a journal that another process has created.
    pub fn open(file: OwnedFd) -> io::Result<Self> {
        Ok(Self {
            memory: Mapping::new(file.as_fd(), LOG_START)?,
            file: file.into(),
        })
    }

    pub(crate) fn word(&self, word: Word) -> &AtomicU64 {
        &self.memory.words()[word as usize]
    }

    pub(crate) fn get(&self, word: Word) -> u64 {
        self.word(word).load(SeqCst)
    }

    pub(crate) fn set(&self, word: Word, value: u64) {
        self.word(word).store(value, SeqCst);
    }

    /// Returns the counter that holds the length of a reason, and the offset of its text.
    fn reason_slot(severity: Severity) -> (Word, usize) {
        match severity {
            Severity::Noticeable => (Word::NoticeableLength, WORDS_BYTES),
            Severity::Final => (Word::FinalLength, WORDS_BYTES + REASON_BYTES),
        }
    }

    /// Records a reason against a rerun, such as "it appends to /x". The first of each severity is kept.
    pub fn rule_out(&self, severity: Severity, reason: &str) {
        let bit = 1 << severity as u64;
        if self.word(Word::ReasonsClaimed).fetch_or(bit, SeqCst) & bit == 0 {
            let (length, offset) = Self::reason_slot(severity);
            let reason = &reason.as_bytes()[..reason.len().min(REASON_BYTES)];
            self.memory.put(offset, reason);
            self.set(length, reason.len() as u64);
        }
    }

    /// Returns the recorded reason of this severity against a rerun.
    pub fn reason(&self, severity: Severity) -> Option<String> {
        let (length, offset) = Self::reason_slot(severity);
        (self.get(Word::ReasonsClaimed) & 1 << severity as u64 != 0).then(|| {
            presentable(&String::from_utf8_lossy(
                &self.memory.get(offset, self.get(length) as usize),
            ))
        })
    }

    /// Returns whether all effects so far can be undone or replayed, so that a rerun would go unnoticed.
    pub fn is_reversible(&self) -> bool {
        self.get(Word::ReasonsClaimed) == 0
    }

    /// Returns why the program would not run again if it were lost now, or `None` if it would.
    pub fn obstacle(&self) -> Option<String> {
        if let Some(reason) = self.reason(Severity::Final) {
            return Some(reason);
        }
        if self.get(Word::RetriesLeft) > 0 || self.is_reversible() && self.get(Word::AutomaticLeft) > 0 {
            return None;
        }
        Some(
            match (self.get(Word::Retries), self.reason(Severity::Noticeable)) {
                (0, Some(reason)) => format!("{reason} (`afield run --retry N` allows it anyway)"),
                (0, None) => format!("it has been lost {} times", self.reruns() + 1),
                (retries, _) => format!("it has used up `--retry {retries}`"),
            },
        )
    }

    /// Returns how often the program has been started again.
    pub fn reruns(&self) -> u64 {
        self.get(Word::Attempt)
    }

    /// Starts the record of the next run. Nothing of the lost run may still be executing at home.
    pub fn begin_rerun(&self) {
        let budget = match self.is_reversible() && self.get(Word::AutomaticLeft) > 0 {
            true => Word::AutomaticLeft,
            false => Word::RetriesLeft,
        };
        self.set(budget, self.get(budget).saturating_sub(1));
        self.word(Word::Attempt).fetch_add(1, SeqCst);
        for word in [Word::ReasonsClaimed, Word::LogLength, Word::Closed] {
            self.set(word, 0);
        }
        self.streams().for_each(|stream| stream.rewind());
    }

    /// Records that the program has read from an inherited regular file, which a rerun must rewind.
    pub fn note_read_file(&self) {
        self.set(Word::ReadFile, 1);
    }

    /// Returns whether the program has read from an inherited regular file. If not, the offsets of such files
    /// are left alone, since other processes share them.
    pub fn has_read_file(&self) -> bool {
        self.get(Word::ReadFile) != 0
    }

    /// Tells the agent that the deputy holds a descriptor that its guest has closed.
    pub fn note_closed(&self) {
        self.set(Word::Closed, 1);
    }

    /// Returns whether [`note_closed`](Self::note_closed) was called since the last call.
    pub fn take_closed(&self) -> bool {
        self.word(Word::Closed).swap(0, SeqCst) != 0
    }
}

impl AsFd for Journal {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.file.as_fd()
    }
}
