//! Appends the results of `statfs` to the replies to opens and locks.
//!
//! Programs such as cargo call `statfs` on a file between opening and locking it, to detect NFS. Home remembers the last
//! few files that guests have asked about. When one of them is opened or locked, that reply and the next few have the figures
//! for all. Each file has its own, because they depend on its mount and its project quota.

use std::collections::VecDeque;
use std::sync::Arc;

use afield_abi::fuse::{Opcode, RequestHeader};
use afield_link::post_op::{FILE_SYSTEM, FILE_SYSTEMS_MAX, FileSystemRecord};
use afield_sync::Mutex;
use zerocopy::IntoBytes;

use super::{PREFETCH_ID, PathDescriptor, Tree, file_system_of};
use crate::coherence::FileSystem;

/// Number of further opens and locks whose replies have figures. A program takes other locks before it returns to such a file.
const FOLLOWERS_MAX: u32 = 8;

/// One session's use of `statfs`.
#[derive(Debug, Default)]
pub(super) struct FreeSpace(Mutex<Interest>);

#[derive(Debug, Default)]
struct Interest {
    /// The regular files on which guests have called `statfs`, latest first.
    inodes: VecDeque<u64>,
    /// How many more replies about other files have figures.
    followers: u32,
}

impl Interest {
    fn remember(&mut self, inode: u64) {
        self.inodes.retain(|other| *other != inode);
        self.inodes.truncate(FILE_SYSTEMS_MAX - 1);
        self.inodes.push_front(inode);
    }

    /// Returns the files to describe now that `inode` has been opened or locked.
    fn after(&mut self, inode: u64) -> Option<VecDeque<u64>> {
        self.followers = match self.inodes.contains(&inode) {
            true => FOLLOWERS_MAX,
            false => self.followers.checked_sub(1)?,
        };
        Some(self.inodes.clone())
    }
}

impl FreeSpace {
    /// Follows a request that has succeeded, and extends its `reply` if a `statfs` is likely to come next.
    pub fn append(&self, tree: &Tree, opcode: Opcode, header: &RequestHeader, reply: &mut Vec<u8>) {
        let inodes = match opcode {
            Opcode::FileSystem if is_local_file(tree, header.inode) => {
                return self.0.lock().remember(header.inode);
            }
            Opcode::Open | Opcode::SetLock | Opcode::SetLockWait if header.unique != PREFETCH_ID => {
                self.0.lock().after(header.inode)
            }
            _ => None,
        };

        // For a file that is left out, the node asks, and gets the error if there is one.
        for record in inodes
            .iter()
            .flatten()
            .filter_map(|inode| record_of(tree, *inode))
        {
            reply.extend_from_slice(record.as_bytes());
        }
    }
}

/// On other file systems, `statfs` may wait for a server.
fn is_local_file(tree: &Tree, inode: u64) -> bool {
    tree.inodes.get(inode).is_ok_and(|inode| {
        let is_local = |file: Arc<PathDescriptor>| {
            tree.devices.file_system(inode.identity.device, &*file) == Ok(FileSystem::Local)
        };
        inode.identity.kind == libc::S_IFREG && tree.descriptor_of(&inode).is_ok_and(is_local)
    })
}

fn record_of(tree: &Tree, inode: u64) -> Option<FileSystemRecord> {
    Some(FileSystemRecord {
        inode,
        flags: FILE_SYSTEM,
        padding: 0,
        figures: file_system_of(&*tree.descriptor(inode).ok()?).ok()?,
    })
}
