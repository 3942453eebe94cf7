//! Records a program's side effects in shared memory. They determine whether the program may be restarted
//! after its node is lost.
//!
//! The memory is a sparse memfd. It holds counters, any reasons against a restart, the data read and written
//! on inherited descriptors, and a list of its files. Everything except that list is mapped, so
//! forked deputies can access it without a descriptor.

use std::fs::File;
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::PathBuf;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::SeqCst;

use afield_home_sys::process;
use afield_link::wire::presentable;
use rustix::fs::{MemfdFlags, SealFlags};

use crate::streams::{STREAM_BYTES, STREAMS_MAX};
use crate::sys::{Mapping, WORDS_BYTES};

/// Maximum number of times that a program is restarted automatically after losing its node. A limit is needed
/// because the program itself may be crashing the nodes.
const AUTOMATIC_MAX: u64 = 8;

/// Maximum length of the text that explains why a program cannot run again.
const REASON_BYTES: usize = 1024;

/// Offset of a program's saved input and output in the memfd that records the program's side effects.
pub(crate) const STREAMS_START: usize = 4096;

/// Offset of the list of files in the memfd that records a program's side effects. Only the part before this
/// offset is mapped into memory.
pub(crate) const OUTPUTS_START: usize = STREAMS_START + STREAMS_MAX * STREAM_BYTES;

/// Minimum `RLIMIT_AS` and `RLIMIT_FSIZE` for a program to be restartable. The program's side effects are
/// recorded in a mapped memfd, which counts against both limits.
const LIMIT_MIN: u64 = 4 * OUTPUTS_START as u64;

/// The conditions under which a program is restarted after its node is lost.
#[derive(Debug, Clone)]
pub struct Policy {
    /// Whether the program is restarted unasked if none of its side effects would be repeated.
    pub automatic: bool,
    /// Maximum number of times that the program is restarted even if that repeats side effects (`--retry`).
    pub retries: u32,
    /// The [store](crate::files::BackupStore) for the files that a lost run has not finished, if it is accessible.
    pub store: Option<PathBuf>,
}

/// How strictly a side effect forbids restarting a program after its node is lost: always, or unless the user
/// passed `--retry`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Severity {
    /// Running the program again would repeat this side effect. Only `--retry` permits that.
    Noticeable,
    /// The program must not be restarted after losing its node, even with `--retry`, because the result would
    /// be wrong or a restart is unwanted.
    Final,
}

/// The indices of the atomic counters in the shared memory that records a restartable program's side effects.
#[derive(Clone, Copy)]
pub(crate) enum Word {
    /// Length in bytes of the message that explains why an automatic restart is unsafe. The message names a
    /// side effect that the program would repeat (`Severity::Noticeable`).
    NoticeableLength,
    FinalLength,
    /// A bit mask with one bit per `Severity`. A set bit means that there is a reason of that severity not to
    /// restart the program. Only the first process to set a bit may store the reason's text.
    ReasonsClaimed,
    /// Number of times that the program has been restarted.
    Attempt,
    AutomaticLeft,
    Retries,
    RetriesLeft,
    /// Number of tokens that the program holds from make's job server. The value is signed (two's
    /// complement), since a program can return more tokens than it took.
    Tokens,
    /// The byte value of a token read from make's job server. If the program's node is lost, home writes this
    /// byte back once for each token that the program held.
    Token,
    /// Nonzero if the deputy holds descriptors that its guest has closed.
    Closed,
    /// Nonzero if the restarted program tried to write output that differs from what it wrote before its node
    /// was lost.
    Diverged,
    /// Nonzero if the program has moved the offset of an inherited read-only file.
    ReadFile,
    /// The signed sum of those moves.
    ReadDistance,
    /// Nonzero if the program may be restarted unasked ([`Policy::automatic`]).
    Automatic,
    /// Nonzero if the program is a [build step](afield_programs::is_build_step).
    BuildStep,
    /// Number of slots in the list of the program's files.
    Outputs,
    /// Number of changes to files that the agent has begun, but that the list does not reflect yet.
    UnfinishedChanges,
    /// The index of the first counter that tracks I/O on the program's inherited files. Each file's input and
    /// output have separate groups of counters.
    Streams,
}

/// The record of the side effects that a program and its descendants have had at home. It decides whether the
/// program can run again if its node is lost.
#[derive(Debug)]
pub struct EffectJournal {
    pub(crate) file: File,
    pub(crate) memory: Mapping,
}

impl EffectJournal {
    /// Creates an empty record of a program's side effects in a new memfd. `renumber` may move the memfd to
    /// another descriptor number.
    pub fn create(
        policy: &Policy,
        is_build_step: bool,
        renumber: impl FnOnce(OwnedFd) -> OwnedFd,
    ) -> io::Result<Self> {
        let limits = [libc::RLIMIT_AS, libc::RLIMIT_FSIZE].map(|resource| process::limit(resource).0);
        if limits.iter().any(|&limit| limit < LIMIT_MIN) {
            return Err(io::Error::other("its limit on memory or file size is too low"));
        }

        let file =
            rustix::fs::memfd_create("afield-journal", MemfdFlags::CLOEXEC | MemfdFlags::ALLOW_SEALING)?;
        rustix::fs::ftruncate(&file, OUTPUTS_START as u64)?;
        rustix::fs::fcntl_add_seals(&file, SealFlags::SHRINK)?;
        let journal = Self::open(renumber(file))?;
        journal.set(
            Word::AutomaticLeft,
            if policy.automatic { AUTOMATIC_MAX } else { 0 },
        );

        journal.set(Word::Retries, policy.retries.into());
        journal.set(Word::RetriesLeft, policy.retries.into());
        journal.set(Word::Automatic, policy.automatic.into());
        journal.set(Word::BuildStep, is_build_step.into());
        Ok(journal)
    }

    /// Maps the record of a program's side effects from a memfd that another process has created.
    pub fn open(file: OwnedFd) -> io::Result<Self> {
        Ok(Self {
            memory: Mapping::new(file.as_fd(), OUTPUTS_START)?,
            file: file.into(),
        })
    }

    /// Returns whether the program may ever be restarted unasked.
    pub fn is_automatic(&self) -> bool {
        self.get(Word::Automatic) != 0
    }

    /// Returns whether the program has the name of a [build step](afield_programs::is_build_step).
    pub fn is_build_step(&self) -> bool {
        self.get(Word::BuildStep) != 0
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

    /// Locates the message that explains why the program must not be restarted. Shared memory holds one such
    /// message per `severity`. Returns the field that stores the message's length, and the offset of its
    /// text.
    fn reason_slot(severity: Severity) -> (Word, usize) {
        match severity {
            Severity::Noticeable => (Word::NoticeableLength, WORDS_BYTES),
            Severity::Final => (Word::FinalLength, WORDS_BYTES + REASON_BYTES),
        }
    }

    /// Records a reason not to restart the program if its node is lost. `reason` is a phrase such as "it
    /// appends to /x". Only the first reason of each severity is stored.
    pub fn rule_out(&self, severity: Severity, reason: &str) {
        let bit = 1 << severity as u64;
        if self.word(Word::ReasonsClaimed).fetch_or(bit, SeqCst) & bit == 0 {
            let (length, offset) = Self::reason_slot(severity);
            let reason = &reason.as_bytes()[..reason.len().min(REASON_BYTES)];
            self.memory.put(offset, reason);
            self.set(length, reason.len() as u64);
        }
    }

    /// Returns the recorded reason why the program cannot run again, if there is one with this severity.
    pub fn reason(&self, severity: Severity) -> Option<String> {
        let (length, offset) = Self::reason_slot(severity);
        (self.get(Word::ReasonsClaimed) & 1 << severity as u64 != 0).then(|| {
            presentable(&String::from_utf8_lossy(
                &self.memory.get(offset, self.get(length) as usize),
            ))
        })
    }

    /// Returns true if the program has had no side effect that a restart would repeat.
    pub fn is_repeatable(&self) -> bool {
        self.get(Word::ReasonsClaimed) == 0
    }

    /// Returns whether the program could be restarted now without `--retry`.
    pub fn may_rerun_unasked(&self) -> bool {
        self.is_repeatable() && self.get(Word::AutomaticLeft) > 0
    }

    /// Returns whether the program is a build step that can be restarted now. Only these ever run again although no
    /// node is lost.
    pub fn is_repeatable_step(&self) -> bool {
        self.is_build_step() && self.may_rerun_unasked()
    }

    /// Returns why the program could not be restarted if its node were lost now, or `None` if it could.
    pub fn obstacle(&self) -> Option<String> {
        if let Some(reason) = self.reason(Severity::Final) {
            return Some(reason);
        }
        if self.get(Word::RetriesLeft) > 0 || self.may_rerun_unasked() {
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

    /// Returns how many times the program has been restarted after losing its node.
    pub fn reruns(&self) -> u64 {
        self.get(Word::Attempt)
    }

    /// Prepares to restart the program: counts the attempt, empties the list of files, and rewinds the recorded
    /// input and output. No request from before the restart may still be executing at home.
    pub fn begin_rerun(&self) {
        let budget = match self.may_rerun_unasked() {
            true => Word::AutomaticLeft,
            false => Word::RetriesLeft,
        };
        self.set(budget, self.get(budget).saturating_sub(1));
        self.word(Word::Attempt).fetch_add(1, SeqCst);
        for word in [
            Word::ReasonsClaimed,
            Word::Closed,
            Word::ReadFile,
            Word::ReadDistance,
            Word::Outputs,
            Word::UnfinishedChanges,
        ] {
            self.set(word, 0);
        }
        self.streams().for_each(|stream| stream.rewind());
    }

    /// Records that the program has moved the offset of an inherited read-only file by `distance`.
    pub fn note_read_file(&self, distance: i64) {
        if distance != 0 {
            self.set(Word::ReadFile, 1);
            self.word(Word::ReadDistance).fetch_add(distance as u64, SeqCst);
        }
    }

    /// Returns how far the program has moved the offsets of inherited read-only files in all, or `None` if a restart can leave
    /// them alone.
    pub fn read_distance(&self) -> Option<i64> {
        (self.get(Word::ReadFile) != 0).then(|| self.get(Word::ReadDistance) as i64)
    }

    /// Sets a flag saying that the guest has closed an inherited file. The deputy keeps the file open in case
    /// the program is restarted. The agent polls the flag, and later tells the deputy to close the file.
    pub fn note_closed(&self) {
        self.set(Word::Closed, 1);
    }

    /// Returns whether the guest has closed an inherited file since the previous call. The deputy keeps such
    /// files open in case the program is restarted. Clears the flag that [`note_closed`](Self::note_closed)
    /// sets.
    pub fn take_closed(&self) -> bool {
        self.word(Word::Closed).swap(0, SeqCst) != 0
    }
}

impl AsFd for EffectJournal {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.file.as_fd()
    }
}
