//! Saves what a job has written after one of its [deferred requests](afield_link::deferred) has failed.
//!
//! The node has reported those writes as successful, but home executes none of them, since they may depend on the
//! failed request. They go to the [store](BackupStore) instead.

use std::collections::HashMap;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use afield_abi::fuse::{Opcode, RequestHeader, WriteRequest, write_flag};
use afield_file_service::files::Tree;
use afield_link::deferred::{assigned_id, is_deferred};
use afield_link::write_ranges;
use zerocopy::FromBytes;

use crate::files::BackupStore;

/// Maximum number of bytes that are saved. It covers a full spool and what was in flight.
const BYTES_MAX: usize = afield_link::outage::SPOOL_BYTES_MAX + (64 << 20);

/// Maximum number of files and directories that are followed.
const INODES_MAX: usize = 1 << 14;

/// The saved data of one job.
#[derive(Debug)]
pub struct Salvage {
    store: BackupStore,
    /// The paths that the job has given the files and directories that home has not created, by inode ID.
    paths: HashMap<u64, PathBuf>,
    /// The copies in the store, by inode ID.
    saved: HashMap<u64, PathBuf>,
    bytes: usize,
}

impl Salvage {
    /// Makes a directory in the store at `root`.
    ///
    /// # Errors
    /// Fails if that cannot be created.
    pub fn new(root: PathBuf) -> io::Result<Self> {
        let mut store = BackupStore::new(root);
        store.open()?;
        Ok(Self {
            store,
            paths: HashMap::new(),
            saved: HashMap::new(),
            bytes: 0,
        })
    }

    /// Returns that directory.
    pub fn directory(&self) -> Option<&Path> {
        self.store.directory()
    }

    /// Takes a FUSE request that home has not executed.
    ///
    /// # Errors
    /// Fails if its data cannot be saved.
    pub fn add(&mut self, tree: &Tree, request: &[u8]) -> io::Result<()> {
        let Ok((header, body)) = RequestHeader::read_from_prefix(request) else {
            return Ok(());
        };
        self.check_room()?;

        match (
            Opcode::from_wire(header.opcode),
            WriteRequest::read_from_prefix(body),
        ) {
            (Some(Opcode::Create | Opcode::MakeDirectory), _) if is_deferred(&header) => {
                let path = tree.path_of_request(request);
                let parent = self.paths.get(&header.inode).zip(path.file_name());
                let path = parent.map(|(parent, name)| parent.join(name)).unwrap_or(path);
                self.paths.insert(assigned_id(&header), path);
                Ok(())
            }
            (Some(Opcode::Write), Ok((write, data))) if write.write_flags & write_flag::BEHIND != 0 => {
                self.bytes += data.len();
                let file = self.open(tree, header.inode)?;
                let appends = write.flags & libc::O_APPEND as u32 != 0;
                for (offset, data) in write_ranges::decode(&write, data).map_err(io::Error::other)? {
                    file.write_all_at(data, if appends { file.metadata()?.len() } else { offset })?;
                }
                Ok(())
            }
            _ => Ok(()),
        }
    }

    fn check_room(&self) -> io::Result<()> {
        match self.bytes > BYTES_MAX || self.paths.len() + self.saved.len() > INODES_MAX {
            true => Err(io::ErrorKind::QuotaExceeded.into()),
            false => Ok(()),
        }
    }

    fn open(&mut self, tree: &Tree, inode: u64) -> io::Result<File> {
        if let Some(saved) = self.saved.get(&inode) {
            return File::options().write(true).open(saved);
        }

        let saved = match self.paths.get(&inode) {
            Some(path) => self.store.reserve(path, None)?,
            // Home has the rest of this file.
            None => self.store.reserve(&tree.shown_path(inode, None), Some(0))?,
        };
        let file = File::create_new(&saved)?;
        self.saved.insert(inode, saved);
        Ok(file)
    }
}
