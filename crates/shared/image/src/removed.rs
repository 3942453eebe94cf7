//! Migrates mappings of deleted files, such as libraries replaced while the process ran at home.
//!
//! Reopening a deleted file needs privilege. So each such mapping is transferred as anonymous memory marked
//! [`flags::COPIED`], and the target machine backs it with a memfd. The executable needs no copy, because it
//! can be opened through `/proc/PID/exe`.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileExt, MetadataExt};

use afield_abi::state::memory as rows;
use afield_linux::Pid;
use afield_linux::arch::page_bytes;
use afield_linux::memory::Span;
use afield_linux::proc::{Census, Holders, MapsEntry, Reference};
use rustix::fs::{SealFlags, fcntl_get_seals};

use crate::error::{Error, Refusal, Step};
use crate::image::Image;
use crate::maps::{Content, DELETED, MappedFile, Mapping, flags};
use crate::procfs;

/// Name prefix of a memfd that holds a copy of a deleted, still mapped file. The original path follows.
pub const COPY_PREFIX: &str = "afield-copy:";
/// The maximum length of a memfd's name.
const NAME_BYTES_MAX: usize = 249;
const STEP: &str = "copying a removed file";

/// Returns the name for the memfd that holds a copy of the deleted file at `path`.
pub(crate) fn copy_name(path: &str) -> Vec<u8> {
    COPY_PREFIX
        .bytes()
        .chain(path.bytes())
        .take(NAME_BYTES_MAX)
        .collect()
}

/// Returns the path of the deleted file that the memfd `file` stands in for. Migration replaces deleted
/// mapped files with such memfds. Returns `None` for any other file.
fn copied_from(file: &MappedFile) -> Option<&[u8]> {
    file.path
        .strip_prefix(b"/memfd:")?
        .strip_prefix(COPY_PREFIX.as_bytes())
}

fn is_removed(file: &MappedFile) -> bool {
    match fs::symlink_metadata(OsStr::from_bytes(&file.path)) {
        Ok(found) => found.ino() != file.inode,
        Err(error) => matches!(
            error.raw_os_error(),
            Some(libc::ENOENT | libc::ENOTDIR | libc::ESTALE)
        ),
    }
}

/// Whether any process on this machine may have this deleted file open or mapped for writing.
fn has_writer(file: &MappedFile) -> bool {
    find_writer(file).unwrap_or_else(|error| {
        tracing::debug!("assuming that a deleted file has a writer: {error}");
        true
    })
}

fn find_writer(file: &MappedFile) -> std::io::Result<bool> {
    let shown = [&file.path, DELETED].concat();
    let stores = |entry: MapsEntry<'_>| {
        entry.is_shared && entry.is_writable() && (entry.device, entry.inode) == (file.device, file.inode)
    };

    for pid in procfs::processes()? {
        if !Census::mappings(pid, |entry| stores(entry).then_some(()))?.is_empty() {
            return Ok(true);
        }
    }

    let writes = |open: &Reference| open.link == shown && open.access().writes;
    Ok(Census::of_machine(|_| true).find(writes, |_| false) != Holders::None)
}

/// Returns whether a stopped process may have a descriptor of the memfd `file`, and that lacks `F_SEAL_WRITE`.
fn has_unsealed(tid: Pid, file: &MappedFile) -> bool {
    let shown = [&file.path, DELETED].concat();
    let is_harmless = |open: File| {
        open.metadata().is_ok_and(|status| status.ino() != file.inode)
            || fcntl_get_seals(&open).is_ok_and(|seals| seals.contains(SealFlags::WRITE))
    };
    let is_it = |open: &Reference| open.link == shown && !File::open(open.path()).is_ok_and(is_harmless);
    Census::of([(tid, tid)]).find(is_it, |_| true) != Holders::None
}

/// Finds the address at which a mapped file ends, rounded up to a page boundary. Returns `span.end` if the
/// file covers the whole mapping `span`.
pub(crate) fn end_of_file(memory: &File, span: Span) -> std::io::Result<u64> {
    let (mut low, mut high) = (span.start / page_bytes(), span.end / page_bytes());
    while low < high {
        let middle = low.midpoint(high);
        match memory.read_exact_at(&mut [0], middle * page_bytes()) {
            Ok(()) => low = middle + 1,
            Err(error) if error.raw_os_error() == Some(libc::EIO) => high = middle,
            Err(error) => return Err(error),
        }
    }
    Ok(low * page_bytes())
}

impl Image {
    /// Marks a process's mappings of deleted files, so that migration transfers all their pages. The process
    /// must be stopped at home. Files that serve as shared memory are not marked.
    ///
    /// # Errors
    ///
    /// If a deleted file cannot be read.
    pub fn copy_removed_files(&mut self, tid: Pid) -> Result<(), Error> {
        let mut is_shared = vec![false; self.files.len()];
        for mapping in &self.mappings {
            if let Content::File { file, shared, .. } = mapping.content {
                is_shared[file as usize] |= shared;
            }
        }
        self.copy_files(tid, |index, file| {
            !file.memory
                && file.deleted
                && is_removed(file)
                && !(is_shared[index] && (file.writable || has_writer(file)))
        })
    }

    /// Marks the mappings that replace deleted files, so that migration transfers all their pages. An earlier
    /// migration copied each such file into a memfd, because the target machine could not open it.
    ///
    /// Does the same for a memfd that the process has mapped only privately, has not modified, and cannot write to.
    pub(crate) fn keep_copies(&mut self, tid: Pid) -> Result<(), Error> {
        let mut is_constant: Vec<bool> = self.files.iter().map(MappedFile::is_copied).collect();
        for mapping in &self.mappings {
            if let Content::File { file, shared, .. } = mapping.content {
                is_constant[file as usize] &= !shared && !mapping.written;
            }
        }
        self.copy_files(tid, |index, file| {
            copied_from(file).is_some() || is_constant[index] && !has_unsealed(tid, file)
        })
    }

    fn copy_files(&mut self, tid: Pid, select: impl Fn(usize, &MappedFile) -> bool) -> Result<(), Error> {
        enum Fate {
            Kept { index: u32 },
            Copied { path: String },
        }

        let mut fates = Vec::with_capacity(self.files.len());
        for (index, file) in std::mem::take(&mut self.files).into_iter().enumerate() {
            if index != self.executable as usize && select(index, &file) {
                let path = copied_from(&file).unwrap_or(&file.path);
                fates.push(Fate::Copied {
                    path: String::from_utf8_lossy(path).into_owned(),
                });
            } else {
                fates.push(Fate::Kept {
                    index: self.files.len() as u32,
                });
                self.files.push(file);
            }
        }

        for mut mapping in std::mem::take(&mut self.mappings) {
            if let Content::File { file, .. } = &mut mapping.content {
                match &fates[*file as usize] {
                    Fate::Kept { index } => *file = *index,
                    Fate::Copied { path } => {
                        self.push_copy(tid, mapping, path)?;
                        continue;
                    }
                }
            }
            self.mappings.push(mapping);
        }

        if let Fate::Kept { index } = fates[self.executable as usize] {
            self.executable = index;
        }
        Ok(())
    }

    fn push_copy(&mut self, tid: Pid, mapping: Mapping, path: &str) -> Result<(), Error> {
        let memory = File::open(format!("/proc/{tid}/mem")).step(STEP)?;
        let end = end_of_file(&memory, mapping.span).step(STEP)?;

        // The gaps between a library's segments may lie beyond its end. Elsewhere this could also be an I/O error.
        if end < mapping.span.end && mapping.protection != 0 || !mapping.guards.is_empty() {
            return Err(Refusal::state(rows::REMOVED_FILE_UNREADABLE, path));
        }
        let contents = Mapping {
            span: Span { end, ..mapping.span },
            flags: mapping.flags | flags::COPIED,
            written: true,
            content: Content::Anonymous {
                name: Some(path.to_owned()),
            },
            ..mapping.clone()
        };
        let gap = Mapping {
            span: Span {
                start: end,
                ..mapping.span
            },
            content: Content::Anonymous { name: None },
            ..mapping
        };
        self.mappings
            .extend([contents, gap].into_iter().filter(|part| part.span.length() != 0));
        Ok(())
    }
}
