//! The file of undelivered writes, which `docs/internals/formats.md` specifies.
//!
//! It is only appended to, and each record has a checksum, so a crash costs at most its unfinished end.

use std::io::{self, BufRead, ErrorKind, Read, Write};

use afield_link::undelivered::{Job, Target};
use serde::{Deserialize, Serialize};

const MAGIC: &[u8] = b"afield-writes 1\n";
const LINE_BYTES_MAX: u64 = 64 << 10;
const DATA_BYTES_MAX: u64 = 64 << 20;

/// Upper bound on what the record of a write adds to its data, on disk or in memory.
pub const OVERHEAD_BYTES: usize = 192;

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Header {
    pub session: String,
    pub machine: String,
    /// How long the node keeps the file after its last change.
    pub keep_seconds: Option<u64>,
    /// Set in a file without writes, which only reports this.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ending: Option<Ending>,
}

/// The node's own decision to end a job that has lost its home.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ending {
    pub job: Job,
    /// A clause for the user, to follow "because".
    pub cause: String,
}

/// Describes a target. It replaces earlier descriptions in the same file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Description {
    pub target: Target,
    pub job: Job,
    pub path: Vec<u8>,
    /// This file's writes with lower sequence numbers have been delivered since.
    pub first: u64,
    /// Whether the writes have waited through a long outage. Others have often arrived, and only lack a receipt.
    pub is_overdue: bool,
    /// The time by home's clock after which none of the writes can have been executed.
    pub cutoff_ms: Option<u64>,
    /// `None` while the job runs, or if the node has not seen its end.
    pub outcome: Option<Outcome>,
    pub progress: Option<Progress>,
    /// Set if home may lack the name `path`. Such a file counts even without data.
    pub naming: Option<Naming>,
    /// Whether the job has removed or replaced the file's last name.
    #[serde(default)]
    pub is_removed: bool,
    /// The sequence number of the last truncation that the node has answered by itself. Others may never have returned.
    pub resized_at: Option<u64>,
}

/// How a file in an own directory has got a name that home has not confirmed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Naming {
    Created,
    Renamed(Renamed),
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Renamed {
    /// The path before the first unconfirmed rename.
    pub from: Vec<u8>,
    /// As guests see it. It tells the file from another that has one of the two names.
    pub inode_number: u64,
    pub is_directory: bool,
}

/// How a job's first process has ended on the node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Outcome {
    /// With this exit status.
    Finished(i32),
    /// By this signal.
    Killed(i32),
}

/// Whether a file's writers were done with it. Of two claims, the greater applies.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Progress {
    #[default]
    Closed,
    /// A writer has died at about the time of the close, which the node cannot tell from the program's own.
    Doubtful,
    /// It is open, or was when a writer was killed.
    Open,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Position {
    At(u64),
    /// The data is the [modified bytes](afield_link::write_ranges) of mapped pages that begin here.
    Ranges(u64),
    /// After the previous write. That is at the given offset, unless another process has written too.
    Next(Option<u64>),
    /// There is no data: the file gets this size.
    Truncate(u64),
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Record {
    Header(Header),
    Description(Description),
    Write {
        target: Target,
        sequence: u64,
        position: Position,
        bytes: u64,
    },
}

fn trailer(line: &[u8], data: &[u8]) -> String {
    format!(
        "\n{}\n",
        &blake3::Hasher::new()
            .update(line)
            .update(data)
            .finalize()
            .to_hex()[..16]
    )
}

pub fn begin(file: &mut impl Write, header: &Header) -> io::Result<()> {
    file.write_all(MAGIC)?;
    append(file, &Record::Header(header.clone()), &[])
}

pub fn append(file: &mut impl Write, record: &Record, data: &[u8]) -> io::Result<()> {
    let mut line = serde_json::to_vec(record)?;
    line.push(b'\n');
    [&line[..], data, trailer(&line, data).as_bytes()]
        .iter()
        .try_for_each(|part| file.write_all(part))
}

#[derive(Debug)]
pub struct Reader<R> {
    source: R,
    offset: u64,
    data: Vec<u8>,
    /// Whether reading has stopped at an unfinished or damaged record.
    pub is_cut: bool,
}

impl<R: BufRead> Reader<R> {
    pub fn open(mut source: R) -> io::Result<(Header, Self)> {
        let mut magic = Vec::new();
        let offset = (&mut source).take(MAGIC.len() as u64).read_to_end(&mut magic)? as u64;
        let mut reader = Self {
            source,
            offset,
            data: Vec::new(),
            is_cut: false,
        };

        match reader.read()? {
            Some((Record::Header(header), _)) if magic == MAGIC => Ok((header, reader)),
            _ => Err(io::Error::new(
                ErrorKind::InvalidData,
                "it is damaged, or from a newer afield",
            )),
        }
    }

    /// Returns the next intact record, and the offset of its data.
    pub fn read(&mut self) -> io::Result<Option<(Record, u64)>> {
        let mut line = Vec::new();
        self.is_cut = (&mut self.source)
            .take(LINE_BYTES_MAX)
            .read_until(b'\n', &mut line)?
            > 0;
        let (record, bytes) = match serde_json::from_slice(&line) {
            Ok(
                record @ Record::Write {
                    bytes: bytes @ ..=DATA_BYTES_MAX,
                    ..
                },
            ) => (record, bytes),
            Ok(Record::Write { .. }) | Err(_) => return Ok(None),
            Ok(record) => (record, 0),
        };

        self.data.clear();
        (&mut self.source).take(bytes).read_to_end(&mut self.data)?;
        let (expected, mut found) = (trailer(&line, &self.data), Vec::new());
        (&mut self.source)
            .take(expected.len() as u64)
            .read_to_end(&mut found)?;
        self.is_cut = found != expected.as_bytes();

        let start = self.offset + line.len() as u64;
        self.offset = start + bytes + found.len() as u64;
        Ok((!self.is_cut).then_some((record, start)))
    }
}
