//! Records the data that a program reads and writes on inherited descriptors, so that the program can be
//! restarted after its node is lost.
//!
//! The restarted program reads the recorded input first. Its output is compared with the recorded output and
//! dropped, until it has written more than before. Recordings are identified by inode and direction, so
//! duplicate descriptors and `/dev/stdout` share one.
//!
//! A program with input or output to repeat cannot run natively. At home it uses the embedded node, and if
//! that is unavailable, any other node.

use std::os::fd::BorrowedFd;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::SeqCst;

use afield_linux::Errno;

use crate::journal::{STREAMS_START, Word};
use crate::{EffectJournal, Severity};

/// Maximum number of inherited pipes, terminals, sockets and files whose data is recorded for restarting a
/// program. Input and output count separately.
pub(crate) const STREAMS_MAX: usize = 6;

/// Maximum bytes of a program's input or output that are recorded per inherited file, for use if the program
/// is restarted. Further bytes are only counted.
pub(crate) const STREAM_BYTES: usize = 32 << 20;

/// Maximum number of reads or writes per inherited file that the agent performs in a `vfork` child.
///
/// The agent records a guest's I/O so that the guest can be restarted. A child can finish recording a
/// transfer even if the agent dies, but is too slow for bulk data.
const PROTECTED_TRANSFERS_MAX: u64 = 128;

/// Number of bytes at the start of an output in which a NUL shows that it is not text.
const SAMPLE_BYTES: usize = 4096;

/// The device and inode number of a file.
pub type FileId = (u64, u64);

/// Returns the device and inode number of an open file.
pub fn file_id(file: BorrowedFd<'_>) -> Option<FileId> {
    rustix::fs::fstat(file)
        .ok()
        .map(|status| (status.st_dev, status.st_ino))
}

/// The purpose for which a program uses an inherited descriptor.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DescriptorRole {
    /// The inherited file is a pipe from which the program reads.
    Input = 1,
    /// The program writes output data to the inherited file. If restarted, the program must write the same
    /// bytes again.
    Data,
    /// The inherited file is standard error or a terminal. A restarted program need not reproduce its earlier
    /// output there; output that differs is shown too.
    Messages,
}

/// Names the shared-memory counters that track a program's I/O on one inherited file. If the program is
/// restarted, they are used to replay its input or skip repeated output.
#[derive(Clone, Copy)]
enum Field {
    /// The field that stores how a program uses an inherited file: for input, output data or diagnostics. The
    /// value is a `DescriptorRole`, or 0 if the record is unused.
    Role,
    Device,
    Inode,
    /// Number of bytes that the program's current run has read from or written to this inherited file.
    Position,
    /// Number of bytes that earlier runs of the program transferred on this inherited file. After a restart,
    /// input is replayed and output is skipped up to this position.
    Replay,
    /// Number of reads or writes on this inherited file that the agent has begun but not yet logged for
    /// replay. If the agent dies while the count is nonzero, the log may be incomplete, so the program is not
    /// restarted automatically.
    Unrecorded,
    /// Number of reads or writes that the agent has begun on this inherited file. The count is reset when the
    /// program is restarted.
    Transfers,
    /// Nonzero if the data of an earlier run is not text.
    Binary,
    Count,
}

/// The data that a program has read from, or written to, one inherited pipe, terminal, socket or file. After
/// a restart, it is used to replay the input or to skip repeated output.
#[derive(Debug, Clone, Copy)]
pub struct Stream<'a> {
    journal: &'a EffectJournal,
    index: usize,
}

impl EffectJournal {
    pub(crate) fn streams(&self) -> impl Iterator<Item = Stream<'_>> {
        (0..STREAMS_MAX).map(|index| Stream { journal: self, index })
    }

    /// Starts recording the program's input from, or output to, the inherited file `id`, for use after a
    /// restart. Does nothing if it is already recorded or no slot is free. Call before the program starts.
    pub fn add_stream(&self, id: FileId, role: DescriptorRole) {
        if self.stream(id, role == DescriptorRole::Input).is_none()
            && let Some(free) = self.streams().find(|stream| stream.get(Field::Role) == 0)
        {
            for (field, value) in [
                (Field::Role, role as u64),
                (Field::Device, id.0),
                (Field::Inode, id.1),
            ] {
                free.field(field).store(value, SeqCst);
            }
        }
    }

    /// Returns the record of what the program has read from the inherited file `id` or, if `is_input` is
    /// false, written to it. Returns `None` if that is not being recorded.
    pub fn stream(&self, id: FileId, is_input: bool) -> Option<Stream<'_>> {
        self.streams().find(|stream| {
            (stream.get(Field::Device), stream.get(Field::Inode)) == id
                && stream.is(DescriptorRole::Input) == is_input
        })
    }

    /// Returns true while a restarted program is still repeating its earlier input and output. Meanwhile it
    /// cannot run as an ordinary process at home, where nothing would replay that I/O.
    pub fn is_replaying(&self) -> bool {
        self.streams().any(|stream| stream.outstanding() > 0)
    }

    /// Returns whether the output of a finished rerun differs from, or is shorter than, the output that an
    /// earlier run had delivered.
    pub fn has_diverged(&self) -> bool {
        let is_short = |stream: Stream<'_>| stream.is_strict() && stream.outstanding() > 0;
        self.get(Word::Diverged) != 0 || self.streams().any(is_short)
    }

    /// Rules out an automatic restart if some of the program's I/O went unrecorded. That happens when the
    /// agent dies after a read or write, but before recording the data.
    pub fn check_transfers(&self) {
        for stream in self.streams().filter(|stream| stream.get(Field::Unrecorded) > 0) {
            stream.rule_out("an unknown amount of");
        }
    }
}

impl<'a> Stream<'a> {
    fn field(self, field: Field) -> &'a AtomicU64 {
        let first = Word::Streams as usize + self.index * Field::Count as usize;
        &self.journal.memory.words()[first + field as usize]
    }

    fn get(self, field: Field) -> u64 {
        self.field(field).load(SeqCst)
    }

    fn is(self, role: DescriptorRole) -> bool {
        self.get(Field::Role) == role as u64
    }

    /// Returns true if a restarted program must reproduce its earlier output on this file. A write of
    /// different bytes then fails. Diagnostics are exempt, and so is text if `--retry` was given. Repeated lines
    /// are a repeated effect, but two runs' parts of an archive are corrupt.
    fn is_strict(self) -> bool {
        self.is(DescriptorRole::Data)
            && (self.journal.get(Word::Retries) == 0 || self.get(Field::Binary) != 0)
    }

    fn rule_out(self, amount: &str) {
        match self.is(DescriptorRole::Input) {
            true => self
                .journal
                .rule_out(Severity::Final, &format!("it has consumed {amount} input")),
            false => self
                .journal
                .rule_out(Severity::Noticeable, &format!("it has written {amount} output")),
        }
    }

    /// Converts a range of recorded input or output into a shared-memory offset and length. Only the first
    /// `STREAM_BYTES` of each file are recorded, so the range is cut off there.
    fn stored(self, position: u64, length: usize) -> (usize, usize) {
        let position = (position as usize).min(STREAM_BYTES);
        let offset = STREAMS_START + self.index * STREAM_BYTES + position;
        (offset, length.min(STREAM_BYTES - position))
    }

    /// Returns how many bytes a restarted program must still read or write on this file to reach the point at
    /// which its node was lost.
    pub fn outstanding(self) -> usize {
        self.get(Field::Replay).saturating_sub(self.get(Field::Position)) as usize
    }

    /// Records data that the program has just read from or written to this inherited file, so that it can be
    /// replayed or skipped after a restart.
    pub fn record(self, data: &[u8]) {
        let position = self.field(Field::Position).fetch_add(data.len() as u64, SeqCst);
        let (offset, length) = self.stored(position, data.len());
        if self.journal.is_repeatable() || self.journal.get(Word::RetriesLeft) > 0 {
            self.journal.memory.put(offset, &data[..length]);
        }
        if length < data.len() {
            self.rule_out(&format!("more than {} MiB of", STREAM_BYTES >> 20));
        }
    }

    /// Replays up to `length` bytes of I/O recorded before the program was restarted. Returns the number of
    /// bytes replayed, and their recorded data. Bytes beyond the recording's size limit are counted, but are
    /// missing from the data.
    pub fn replay(self, length: usize) -> (usize, Vec<u8>) {
        let end = self.get(Field::Replay);
        let count = |position: u64| end.saturating_sub(position).min(length as u64);
        let advance = |position| Some(position + count(position));
        let (Ok(position) | Err(position)) = self.field(Field::Position).try_update(SeqCst, SeqCst, advance);
        let count = count(position) as usize;
        let (offset, length) = self.stored(position, count);
        (count, self.journal.memory.get(offset, length))
    }

    /// Returns how many bytes at the start of `data` an earlier run of the program has already written.
    /// Returns `None` if that run wrote different bytes, in which case the write must fail.
    pub fn skip_delivered(self, data: &[u8]) -> Option<usize> {
        if self.is_strict() && self.journal.get(Word::Diverged) != 0 {
            return None;
        }

        let (count, delivered) = self.replay(data.len());
        if data.starts_with(&delivered) {
            return Some(count);
        }
        if self.is_strict() {
            self.journal.set(Word::Diverged, 1);
            self.journal
                .rule_out(Severity::Final, "its output differs from run to run");
            return None;
        }

        self.field(Field::Replay).store(0, SeqCst);
        self.field(Field::Position).fetch_sub(count as u64, SeqCst);
        Some(0)
    }

    pub(crate) fn rewind(self) {
        let position = self.field(Field::Position).swap(0, SeqCst);
        self.field(Field::Replay).fetch_max(position, SeqCst);

        let (offset, length) = self.stored(0, SAMPLE_BYTES.min(position as usize));
        let is_binary = self.journal.memory.get(offset, length).contains(&0);
        self.field(Field::Binary).fetch_or(is_binary.into(), SeqCst);
        self.field(Field::Unrecorded).store(0, SeqCst);
        self.field(Field::Transfers).store(0, SeqCst);
    }
}

/// Records a guest's input or output on one inherited file. The data is needed to restart the program if its
/// node is lost. The `Default` value records nothing.
#[derive(Debug, Default)]
pub struct Tap(Option<(Arc<EffectJournal>, usize)>);

impl Tap {
    /// Creates a recorder for a restartable program's I/O on `file`. It records reads if `is_input` is set,
    /// and writes otherwise. If `file` is not registered in `journal`, nothing is recorded and an automatic
    /// restart is ruled out.
    pub fn new(journal: &Arc<EffectJournal>, file: BorrowedFd<'_>, is_input: bool) -> Self {
        let stream = file_id(file).and_then(|id| journal.stream(id, is_input));
        if stream.is_none() {
            journal.rule_out(Severity::Noticeable, "it has used a connection or pipe");
        }
        Self(stream.map(|stream| (Arc::clone(journal), stream.index)))
    }

    /// Writes `data` with `write`, skipping the bytes that an earlier run of the program has already written.
    /// Returns the number of bytes skipped or written.
    pub fn write(
        &self,
        data: &[u8],
        write: impl FnOnce(&[u8]) -> Result<usize, rustix::io::Errno>,
    ) -> Result<usize, rustix::io::Errno> {
        let delivered = match &self.0 {
            Some((journal, index)) => Stream {
                journal,
                index: *index,
            }
            .skip_delivered(data)
            .ok_or(rustix::io::Errno::IO)?,
            None => 0,
        };
        match delivered {
            0 => self
                .pass(data, |data| write(data).map_err(Errno::from))
                .map_err(rustix::io::Errno::from),
            count => Ok(count),
        }
    }

    /// Runs `transfer`, which reads into or writes from `buffer`, and records the transferred data in case
    /// the program is restarted. `transfer` returns a byte count or an errno, and must neither allocate nor
    /// take a lock.
    pub fn pass<B: AsRef<[u8]>>(
        &self,
        mut buffer: B,
        transfer: impl FnOnce(&mut B) -> Result<usize, Errno>,
    ) -> Result<usize, Errno> {
        let Some((journal, index)) = &self.0 else {
            return transfer(&mut buffer);
        };

        let stream = Stream {
            journal,
            index: *index,
        };
        let is_protected = stream.field(Field::Transfers).fetch_add(1, SeqCst) < PROTECTED_TRANSFERS_MAX
            && stream.get(Field::Position) as usize + buffer.as_ref().len() <= STREAM_BYTES;
        let step = || {
            stream.field(Field::Unrecorded).fetch_add(1, SeqCst);
            let result = transfer(&mut buffer).inspect(|&count| stream.record(&buffer.as_ref()[..count]));
            stream.field(Field::Unrecorded).fetch_sub(1, SeqCst);
            result
        };

        match is_protected {
            true => crate::sys::run_to_completion(step).unwrap_or(Err(Errno::EIO)),
            false => step(),
        }
    }
}

#[cfg(test)]
mod tests {
    use afield_linux::Pid;
    use std::io::Read;
    use std::os::fd::AsFd;

    use afield_home_sys::process::{self, Forked};

    use super::*;

    #[test]
    fn a_write_is_recorded_although_the_writer_is_killed() {
        let policy = crate::Policy {
            automatic: true,
            retries: 0,
            store: None,
        };
        let journal = Arc::new(EffectJournal::create(&policy, false, |file| file).unwrap());
        let (mut reader, writer) = std::io::pipe().unwrap();
        let id = file_id(writer.as_fd()).unwrap();
        journal.add_stream(id, DescriptorRole::Data);
        let Forked::Parent(agent) = process::fork().unwrap() else {
            let agent = Pid::current();
            let _ = Tap::new(&journal, writer.as_fd(), false).write(b"output", |data| {
                rustix::io::write(&writer, &data[..3]).inspect(|_| _ = process::kill(agent, libc::SIGKILL))
            });
            process::exit(0)
        };
        drop(writer);
        assert_eq!(reader.read_to_end(&mut Vec::new()).unwrap(), 3);
        process::reap(agent);
        journal.check_transfers();
        assert_eq!(journal.obstacle(), None);
        journal.begin_rerun();
        assert_eq!(
            journal.stream(id, false).unwrap().skip_delivered(b"output"),
            Some(3)
        );
    }
}
