//! Puts back a source that a job has emptied, if a collision elsewhere ends that job before its first write.
//!
//! A formatter with several threads has often just truncated one file when it collides over another. The new contents may exist only in its
//! memory, so home retains the old ones from the truncation until the first write or the close.

use std::collections::HashMap;
use std::io::{self, Read};
use std::os::fd::AsFd;
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use afield_abi::fuse::{CopyRangeRequest, Opcode, OpenRequest, RequestHeader};
use afield_link::deferred::DEFERRED;
use afield_linux::Pid;
use afield_sync::Mutex;
use zerocopy::IntoBytes;

use super::decode::RequestCursor;
use super::{CachePolicy, OpenFiles, Tree, own_changes, quiet};

/// The limits of one retained file's size, and of their number.
const BYTES_MAX: u64 = 1 << 20;
const FILES_MAX: usize = 128;

/// The header and the record of an `OPEN`, and the contents that it has removed.
type Emptied = (RequestHeader, OpenRequest, Vec<u8>);

#[derive(Debug)]
pub struct Truncations {
    tree: Arc<Tree>,
    cache: Arc<CachePolicy>,
    open_files: Arc<OpenFiles>,
    has_any: AtomicBool,
    /// By inode.
    emptied: Mutex<HashMap<u64, Emptied>>,
}

impl Truncations {
    pub(super) fn new(tree: &Arc<Tree>, cache: &Arc<CachePolicy>, open_files: &Arc<OpenFiles>) -> Self {
        Self {
            tree: Arc::clone(tree),
            cache: Arc::clone(cache),
            open_files: Arc::clone(open_files),
            has_any: AtomicBool::new(false),
            emptied: Mutex::default(),
        }
    }

    /// Call before a request is executed.
    pub(super) fn note(&self, opcode: Opcode, mut request: RequestCursor<'_>) -> Option<()> {
        let header = request.header;
        let finished = match opcode {
            Opcode::Open => return self.retain(header, request.record().ok()?),
            _ if !self.has_any.load(Ordering::Acquire) => return None,
            Opcode::Write => header.inode,
            Opcode::CopyRange | Opcode::CopyRange64 => request.record::<CopyRangeRequest>().ok()?.inode_out,
            // The record begins with the handle. A truncation makes the node close its readers.
            Opcode::Release if self.open_files.is_writer(request.record().ok()?, header.inode) => {
                header.inode
            }
            Opcode::Forget => header.inode,
            _ => return None,
        };

        let mut emptied = self.emptied.lock();
        emptied.remove(&finished);
        self.has_any.store(!emptied.is_empty(), Ordering::Release);
        Some(())
    }

    fn retain(&self, header: RequestHeader, open: OpenRequest) -> Option<()> {
        let applies = open.flags & libc::O_TRUNC as u32 != 0
            && self.tree.inodes.chain.is_transparent()
            && !self.cache.guest_watches.sees_reading(header.inode);
        let inode = applies.then(|| self.tree.inodes.get(header.inode))?.ok()?;
        let size = self.tree.stat(&inode).ok()?.stx_size;
        if !(1..=BYTES_MAX).contains(&size) || !self.open_files.contents.disclosure.is_source(&inode) {
            return None;
        }

        let (file, mut data) = (
            quiet::reopen(self.tree.descriptor_of(&inode).ok()?.as_fd())?,
            Vec::new(),
        );
        std::fs::File::from(file).take(size).read_to_end(&mut data).ok()?;
        let mut emptied = self.emptied.lock();
        // Opens that have failed are never released.
        if emptied.len() >= FILES_MAX {
            let oldest = emptied
                .values()
                .map(|(header, ..)| *header)
                .min_by_key(|it| it.unique)?;
            emptied.remove(&oldest.inode);
        }
        emptied.insert(header.inode, (header, open, data));
        self.has_any.store(true, Ordering::Release);
        Some(())
    }

    /// Restores the files that the guests which are `ending` have emptied, unless another process has changed them since. Returns for each
    /// the request that is thereby undone, as a deferred one, or else its path and the error.
    pub fn undo(&self, ending: impl Fn(Pid) -> bool) -> Vec<Result<Vec<u8>, (PathBuf, io::Error)>> {
        let taken = Vec::from_iter(
            self.emptied
                .lock()
                .extract_if(|_, (header, ..)| ending(header.pid)),
        );
        let undone = taken.into_iter().filter_map(|(id, (header, open, data))| {
            let writer = self
                .open_files
                .of_inode(id)
                .into_iter()
                .find(|file| file.writes())?;
            let status = self.tree.stat(&writer.inode.0).ok()?;
            if status.stx_size > 0 || !own_changes::is_latest(&self.tree, &status) {
                return None;
            }

            let file = rustix::io::fcntl_dupfd_cloexec(&*writer, 0).map(std::fs::File::from);
            let written = file
                .map_err(io::Error::from)
                .and_then(|file| file.write_all_at(&data, 0));
            self.cache.invalidate(id);
            let header = RequestHeader {
                length: (size_of_val(&header) + size_of_val(&open)) as u32,
                extension_length: 0,
                padding: DEFERRED,
                ..header
            };
            let request = [header.as_bytes(), open.as_bytes()].concat();
            Some(
                written
                    .map(|()| request)
                    .map_err(|error| (self.tree.shown_path(id, None), error)),
            )
        });
        undone.collect()
    }
}
