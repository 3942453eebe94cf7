//! Hashes files for a snapshot, and remembers the results for the project's next one.

use std::collections::{HashMap, HashSet};
use std::ffi::OsString;
use std::fs::File;
use std::io;
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;

use afield_link::downloads::Prefix;
use afield_loader::startup::{self, Operation, Process};
use afield_snapshot::tree::{hash_chunks, now_ns};
use afield_snapshot::{CHUNK_BYTES, Hash, RawPath, Stamp, Wanted, hash};
use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;

/// A file that was changed this recently may change again without getting a new stamp. Some file systems store whole seconds.
const SETTLING_NS: i64 = 50_000_000;
const COARSE_SETTLING_NS: i64 = 2_000_000_000;

/// How often a file that changes while it is hashed is read. A log may never hold still.
const ATTEMPTS: usize = 3;

/// One version of a file.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Hashed {
    pub stamp: Stamp,
    /// The hashes of its chunks, one after the other.
    pub chunks: ByteBuf,
    /// The paths at which the loader looks for the libraries that it needs.
    pub libraries: Vec<RawPath>,
    /// Whether the stamp identifies these contents.
    pub is_settled: bool,
}

impl Hashed {
    pub fn chunks(&self) -> &[Hash] {
        self.chunks.as_chunks().0
    }

    pub fn of(path: &Path) -> io::Result<Self> {
        let mut attempts = 1..;
        loop {
            let file = open(path)?;
            let (began_ns, before) = (now_ns(), Stamp::of(&file.metadata()?));
            let (chunks, size) = hash_chunks(io::Read::take(&file, before.size))?;

            let is_steady = Stamp::of(&file.metadata()?) == before && size == before.size;
            if is_steady || attempts.next() >= Some(ATTEMPTS) {
                let age = if before.changed_ns % 1_000_000_000 == 0 {
                    COARSE_SETTLING_NS
                } else {
                    SETTLING_NS
                };
                return Ok(Self {
                    stamp: Stamp { size, ..before },
                    chunks: chunks.as_flattened().to_vec().into(),
                    libraries: libraries(path, &file),
                    is_settled: is_steady && began_ns.saturating_sub(before.changed_ns) > age,
                });
            }
        }
    }
}

/// Opens a regular file, if possible without changing its access time.
pub fn open(path: &Path) -> io::Result<File> {
    // Opening a device can have effects.
    if !path.metadata()?.is_file() {
        return Err(io::Error::from_raw_os_error(libc::ENOENT));
    }
    let open = |flags| {
        File::options()
            .read(true)
            .custom_flags(libc::O_NONBLOCK | flags)
            .open(path)
    };
    open(libc::O_NOATIME).or_else(|_| open(0))
}

fn libraries(path: &Path, file: &File) -> Vec<RawPath> {
    let mut magic = [0; 4];
    if file.read_exact_at(&mut magic, 0).is_err() || magic != *b"\x7fELF" {
        return Vec::new();
    }

    let name = path.as_os_str().as_bytes();
    let mut accesses = startup::predict_requests(name);
    if accesses.iter().all(|it| !it.path.starts_with(b"/etc/")) {
        // It has no interpreter, so it may be a library.
        accesses = Process::default().predict_dlopen(name, |path| {
            open(Path::new(std::ffi::OsStr::from_bytes(path))).ok()
        });
    }
    let paths = accesses.into_iter().filter(|it| it.operation == Operation::Name);
    let paths = paths.map(|it| RawPath::from(OsString::from_vec(it.path)));
    paths
        .filter(|it| {
            it.file_name()
                .is_some_and(|name| name.to_string_lossy().contains(".so"))
        })
        .collect()
}

/// Reads the chunks of a file. Each that home no longer has is `None`.
pub fn read_chunks(wanted: &Wanted) -> io::Result<Vec<Option<Vec<u8>>>> {
    let file = match open(&wanted.path) {
        Err(error) if is_passing(&error) => return Err(error),
        file => file.ok(),
    };
    let read = |(index, expected): &(u64, Hash)| {
        let mut data = vec![0; wanted.length_of(*index) as usize];
        file.as_ref()?
            .read_exact_at(&mut data, index.saturating_mul(CHUNK_BYTES as u64))
            .ok()?;
        (hash(&data) == *expected).then_some(data)
    };
    Ok(wanted.chunks.iter().map(read).collect())
}

/// Returns whether an error says nothing about the file, so that a job must not hear of it.
pub fn is_passing(error: &io::Error) -> bool {
    matches!(
        error.raw_os_error(),
        Some(libc::EMFILE | libc::ENFILE | libc::ENOMEM | libc::EAGAIN | libc::EINTR)
    )
}

/// The findings of a project's last submission to a node.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Memory {
    pub files: HashMap<Stamp, Hashed>,
    /// The blobs that the node had then.
    pub sent: HashSet<Prefix>,
}
