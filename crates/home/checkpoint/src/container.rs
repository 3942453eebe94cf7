//! The layout of a checkpoint file: a header, then a log of compressed records.
//!
//! This on-disk format is specified in `docs/internals/formats.md`. Each record belongs to a numbered stream,
//! such as the memory of one process. The last record describes the job's state in JSON. Each record's
//! checksum covers the previous checksum, and the header holds the final checksum, so no record can be
//! changed, dropped or moved unnoticed.
//!
//! A new file gets its name only when it is complete. An incremental checkpoint appends records and then
//! rewrites the header, which fits in one disk sector. The header states the file's valid length, and readers
//! ignore any bytes beyond that.

use std::fs::{self, File};
use std::io::{self, Read};
use std::ops::RangeBounds;
use std::os::fd::AsRawFd;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use afield_linux::Pid;
use rustix::fs::{AtFlags, CWD, Mode, OFlags};
use serde::Serialize;
use serde::de::DeserializeOwned;
use zerocopy::little_endian::{U32, U64};
use zerocopy::{FromBytes, FromZeros, Immutable, IntoBytes};

const MAGIC: [u8; 8] = *b"AFIELDCK";
const VERSION: u32 = 2;

/// The tag of the JSON metadata records in a checkpoint file. Only the last such record is valid. Records
/// with other tags hold memory or file contents.
const STATE: u64 = 0;

/// Returns the maximum size of a record, both before and after compression. The state may be large, but is
/// never read into a buffer.
fn record_bytes_max(stream: u64) -> u64 {
    if stream == STATE { 1 << 30 } else { 8 << 20 }
}

/// Base-2 logarithm of the largest buffer that a zstd frame may ask for. The writer's frames need 512 KiB.
const WINDOW_LOG_MAX: u32 = 23;

/// Size of the buffer through which records are read.
const BUFFER_BYTES: usize = 256 << 10;

/// Maximum amount of data that [`Writer::defer`] keeps in memory.
const DEFERRED_BYTES_MAX: usize = 256 << 20;

/// Number of bytes appended to a checkpoint file between requests to start writeback. Early writeback lets
/// disk I/O overlap with compression.
const WRITEBACK_BYTES: u64 = 16 << 20;

/// The first 16 bytes of a BLAKE3 hash.
type Checksum = [u8; 16];

#[derive(FromBytes, IntoBytes, Immutable)]
#[repr(C)]
struct Header {
    magic: [u8; 8],
    version: U32,
    /// The length of the checkpoint file as of its last commit. Readers ignore any bytes beyond it.
    length: U64,
    checksum: Checksum,
}

#[derive(Debug, FromBytes, IntoBytes, Immutable)]
#[repr(C)]
struct RecordHeader {
    stream: U64,
    /// The size of the zstd frame that follows.
    length: U32,
    checksum: Checksum,
}

fn checksum(previous: &Checksum, stream: u64, frame: blake3::Hash) -> Checksum {
    let (mut hasher, mut sum) = (blake3::Hasher::new(), Checksum::default());
    hasher.update(previous).update(&stream.to_le_bytes());
    hasher.update(frame.as_bytes());
    hasher.finalize_xof().fill(&mut sum);
    sum
}

/// An error in reading or writing a checkpoint file.
#[derive(Debug, thiserror::Error)]
#[error("{}: {cause}", path.display())]
pub struct FileError {
    path: PathBuf,
    cause: Cause,
}

#[derive(Debug, thiserror::Error)]
enum Cause {
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error("not a regular file")]
    NotRegular,
    #[error("not a checkpoint file")]
    Foreign,
    #[error("the checkpoint has format version {0}; restore it with a newer afield")]
    Version(u32),
    #[error("the checkpoint is damaged ({0}); use another copy")]
    Damaged(&'static str),
    #[error("the checkpoint's state is not understood ({0}); it may need a newer afield")]
    State(#[from] serde_json::Error),
}

fn in_file<T>(path: &Path, result: Result<T, Cause>) -> Result<T, FileError> {
    result.map_err(|cause| FileError {
        path: path.to_owned(),
        cause,
    })
}

/// Writes a checkpoint file. Dropping the writer discards everything since the last commit. It must not be
/// used after an error.
pub struct Writer {
    file: File,
    path: PathBuf,
    /// The temporary path of a new checkpoint file. The file is renamed to `path` once it holds a complete
    /// checkpoint.
    temporary: Option<PathBuf>,
    /// Whether the file was created with `O_TMPFILE`, so that a crash leaves nothing behind.
    is_anonymous: bool,
    compressor: zstd::bulk::Compressor<'static>,
    length: u64,
    checksum: Checksum,
    records: u64,
    deferred: Vec<(u64, Vec<u8>)>,
    deferrable_bytes: usize,
}

impl Writer {
    /// Begins a checkpoint file with mode 0600. A file at `path` is replaced at the first commit.
    pub fn create(path: &Path) -> Result<Self, FileError> {
        in_file(path, Self::begin(path))
    }

    fn begin(path: &Path) -> Result<Self, Cause> {
        if fs::symlink_metadata(path).is_ok_and(|found| !found.is_file()) {
            return Err(Cause::NotRegular);
        }

        let path = std::path::absolute(path)?;
        let directory = path.parent().ok_or(Cause::NotRegular)?;
        let temporary = directory.join(temporary_name());
        let flags = OFlags::TMPFILE | OFlags::WRONLY | OFlags::CLOEXEC;
        let anonymous = rustix::fs::open(directory, flags, Mode::RUSR | Mode::WUSR);
        Ok(Self {
            is_anonymous: anonymous.is_ok(),
            file: match anonymous {
                Ok(file) => file.into(),
                Err(_) => File::options()
                    .write(true)
                    .create_new(true)
                    .mode(0o600)
                    .open(&temporary)?,
            },
            path,
            temporary: Some(temporary),
            compressor: zstd::bulk::Compressor::new(1)?,
            length: size_of::<Header>() as u64,
            checksum: Checksum::default(),
            records: 0,
            deferred: Vec::new(),
            deferrable_bytes: 0,
        })
    }

    /// Returns the index that the next record will have in the file.
    pub fn position(&self) -> u64 {
        self.records
    }

    /// Returns the number of bytes written to the file so far.
    pub fn size(&self) -> u64 {
        self.length
    }

    /// Starts buffering appended checkpoint data in memory, until the next commit or a size limit. A process
    /// that is stopped for the checkpoint then need not wait for compression and disk writes.
    pub fn defer(&mut self) {
        self.deferrable_bytes = DEFERRED_BYTES_MAX;
    }

    /// Appends `data` to the checkpoint file as one record. `stream` identifies the process or file whose
    /// contents it holds; 0 is reserved for the JSON metadata.
    pub fn append(&mut self, stream: u64, data: &[u8]) -> Result<(), FileError> {
        self.records += 1;
        if data.len() < self.deferrable_bytes {
            self.deferrable_bytes -= data.len();
            self.deferred.push((stream, data.to_vec()));
            return Ok(());
        }
        let written = self.flush().and_then(|()| self.write(stream, data));
        in_file(&self.path, written)
    }

    fn flush(&mut self) -> Result<(), Cause> {
        self.deferrable_bytes = 0;
        let mut deferred = std::mem::take(&mut self.deferred).into_iter();
        deferred.try_for_each(|(stream, data)| self.write(stream, &data))
    }

    fn write(&mut self, stream: u64, data: &[u8]) -> Result<(), Cause> {
        let frame = self.compressor.compress(data)?;
        if frame.len().max(data.len()) as u64 > record_bytes_max(stream) {
            return Err(Cause::Io(io::ErrorKind::FileTooLarge.into()));
        }

        self.checksum = checksum(&self.checksum, stream, blake3::hash(&frame));
        let header = RecordHeader {
            stream: stream.into(),
            length: (frame.len() as u32).into(),
            checksum: self.checksum,
        };
        let start = self.length;
        for part in [header.as_bytes(), &frame] {
            self.file.write_all_at(part, self.length)?;
            self.length += part.len() as u64;
        }

        if start / WRITEBACK_BYTES < self.length / WRITEBACK_BYTES {
            // This hint also drops the pages that are on disk already, instead of other programs' cached files.
            let _ = rustix::fs::fadvise(&self.file, 0, None, rustix::fs::Advice::DontNeed);
        }
        Ok(())
    }

    /// Completes a checkpoint: appends the metadata `state`, and commits it with all earlier data, atomically
    /// and durably. Further checkpoints may be appended to the same file.
    pub fn commit(&mut self, state: &impl Serialize) -> Result<(), FileError> {
        let state = in_file(&self.path, serde_json::to_vec(state).map_err(Cause::from))?;
        self.append(STATE, &state)?;
        let published = self.publish();
        in_file(&self.path, published)
    }

    /// Unlike with `atomic_file`, the file has no name until now, so that a killed writer leaves no copy of a process's memory
    /// behind. It also stays open for later checkpoints.
    fn publish(&mut self) -> Result<(), Cause> {
        self.flush()?;
        if self.temporary.is_none() {
            // The header must not reach the disk before the records.
            self.file.sync_data()?;
        }

        let header = Header {
            magic: MAGIC,
            version: VERSION.into(),
            length: self.length.into(),
            checksum: self.checksum,
        };
        self.file.write_all_at(header.as_bytes(), 0)?;
        self.file.sync_data()?;
        if let Some(temporary) = &self.temporary {
            if self.is_anonymous {
                let link = format!("/proc/thread-self/fd/{}", self.file.as_raw_fd());
                rustix::fs::linkat(CWD, link, CWD, temporary, AtFlags::SYMLINK_FOLLOW)
                    .map_err(io::Error::from)?;
            }
            fs::rename(temporary, &self.path)?;
            sync_if_possible(&self.path.with_file_name("."))?;
        }
        self.temporary = None;
        Ok(())
    }

    /// Returns whether the checkpoint's path refers to the file that this writer has open. The user may have
    /// removed or renamed that file.
    pub fn is_published(&self) -> bool {
        let identity = |status: rustix::fs::Stat| (status.st_dev, status.st_ino);
        rustix::fs::stat(&self.path).map(identity) == rustix::fs::fstat(&self.file).map(identity)
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        if let Some(temporary) = &self.temporary
            && let Err(error) = fs::remove_file(temporary)
        {
            tracing::debug!("cannot remove {}: {error}", temporary.display());
        }
    }
}

const TEMPORARY_PREFIX: &str = ".afield-";

/// Returns a random name for a hidden file.
pub(crate) fn temporary_name() -> String {
    let random = std::hash::BuildHasher::hash_one(&std::hash::RandomState::new(), Pid::current());
    format!("{TEMPORARY_PREFIX}{random:016x}")
}

/// Returns whether the last component of `path` comes from [`temporary_name`].
pub(crate) fn has_temporary_name(path: &Path) -> bool {
    let random = path
        .file_name()
        .and_then(|name| name.to_str()?.strip_prefix(TEMPORARY_PREFIX));
    random.is_some_and(|digits| digits.len() == 16 && digits.bytes().all(|digit| digit.is_ascii_hexdigit()))
}

/// Reads a file from an offset. The file's own offset is shared with other threads and processes.
struct ReadAt<'a>(&'a File, u64);

impl Read for ReadAt<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.0
            .read_at(buffer, self.1)
            .inspect(|count| self.1 += *count as u64)
    }
}

/// A checkpoint file whose checksums have been verified.
#[derive(Debug)]
pub struct Reader {
    file: File,
    path: PathBuf,
    /// The header of each record in the checkpoint file, with the file offset of the record's data.
    records: Vec<(RecordHeader, u64)>,
}

impl Reader {
    /// Opens a checkpoint file and verifies all of it.
    pub fn open(path: &Path) -> Result<Self, FileError> {
        // Opening a FIFO must not block.
        let flags = OFlags::NONBLOCK.bits() as i32;
        let file = File::options().read(true).custom_flags(flags).open(path);
        let file = in_file(path, file.map_err(Cause::from))?;
        Ok(Self {
            records: in_file(path, Self::verify(&file))?,
            file,
            path: path.to_owned(),
        })
    }

    fn verify(file: &File) -> Result<Vec<(RecordHeader, u64)>, Cause> {
        if !file.metadata()?.is_file() {
            return Err(Cause::NotRegular);
        }

        let read = |buffer: &mut [u8], offset| {
            file.read_exact_at(buffer, offset)
                .map_err(|error| match error.kind() {
                    io::ErrorKind::UnexpectedEof => Cause::Damaged("truncated"),
                    _ => Cause::Io(error),
                })
        };
        let mut header = Header::new_zeroed();
        file.read_at(&mut header.magic, 0)?;
        if header.magic != MAGIC {
            return Err(Cause::Foreign);
        }

        read(header.as_mut_bytes(), 0)?;
        if !(1..=VERSION).contains(&header.version.get()) {
            return Err(Cause::Version(header.version.get()));
        }

        let (mut records, mut buffer) = (Vec::new(), vec![0; BUFFER_BYTES]);
        let (mut offset, mut sum) = (size_of::<Header>() as u64, Checksum::default());
        while offset < header.length.get() {
            let mut record = RecordHeader::new_zeroed();
            read(record.as_mut_bytes(), offset)?;
            let (start, length) = (
                offset + size_of::<RecordHeader>() as u64,
                u64::from(record.length.get()),
            );
            offset = start + length;
            if length > record_bytes_max(record.stream.get()) || offset > header.length.get() {
                return Err(Cause::Damaged("wrong length"));
            }

            // The length is not verified yet, so it must not determine the size of a buffer.
            let mut frame = blake3::Hasher::new();
            for position in (start..offset).step_by(BUFFER_BYTES) {
                let part = &mut buffer[..BUFFER_BYTES.min((offset - position) as usize)];
                read(part, position)?;
                frame.update(part);
            }

            sum = checksum(&sum, record.stream.get(), frame.finalize());
            if sum != record.checksum {
                return Err(Cause::Damaged("wrong checksum"));
            }
            records.push((record, start));
        }

        match sum == header.checksum {
            true => Ok(records),
            false => Err(Cause::Damaged("wrong checksum")),
        }
    }

    /// Returns a reader of a record's data, which ends one byte beyond the limit on its size.
    fn decompress(&self, (record, offset): &(RecordHeader, u64)) -> io::Result<io::Take<impl Read>> {
        let frame = ReadAt(&self.file, *offset).take(record.length.get().into());
        let mut decoder = zstd::Decoder::new(frame)?;
        decoder.window_log_max(WINDOW_LOG_MAX)?;
        Ok(decoder.take(record_bytes_max(record.stream.get()) + 1))
    }

    fn load(&self, record: &(RecordHeader, u64), data: &mut Vec<u8>) -> Result<(), Cause> {
        let mut decoder = self.decompress(record)?;
        data.clear();
        match decoder.read_to_end(data) {
            Ok(_) if decoder.limit() > 0 => Ok(()),
            Err(error) if error.raw_os_error().is_some() => Err(error.into()),
            _ => Err(Cause::Damaged("wrong length")),
        }
    }

    /// Deserializes the JSON metadata of the latest complete checkpoint in the file.
    pub fn state<T: DeserializeOwned>(&self) -> Result<T, FileError> {
        let decode = || {
            let text = self.decompress(self.records.last().ok_or(Cause::Damaged("empty"))?)?;
            Ok(serde_json::from_reader(io::BufReader::new(text))?)
        };
        in_file(&self.path, decode())
    }

    /// Reads one process's memory or one file's contents from the checkpoint. Selects the records that are
    /// tagged with `stream` and have [indices](Writer::position) in `range`. Passes each record's data to
    /// `sink`, in order.
    pub fn read<E: From<FileError>>(
        &self,
        stream: u64,
        range: impl RangeBounds<u64>,
        mut sink: impl FnMut(&mut Vec<u8>) -> Result<(), E>,
    ) -> Result<(), E> {
        let mut data = Vec::new();
        for (index, record) in (0u64..).zip(&self.records) {
            if record.0.stream == stream && range.contains(&index) {
                in_file(&self.path, self.load(record, &mut data))?;
                sink(&mut data)?;
            }
        }
        Ok(())
    }
}

/// Flushes a file or directory, unless it is unreadable or its file system cannot do that.
pub(crate) fn sync_if_possible(path: &Path) -> io::Result<()> {
    use io::ErrorKind::{InvalidInput, PermissionDenied, Unsupported};

    match File::open(path).and_then(|file| file.sync_all()) {
        Err(error) if matches!(error.kind(), InvalidInput | PermissionDenied | Unsupported) => Ok(()),
        result => result,
    }
}
