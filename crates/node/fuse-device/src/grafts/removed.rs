//! The mount points of the volumes that jobs have removed.
//!
//! Such a name is absent, and no request for it reaches home, which may have a directory of that name. `mkdir` brings the mount point
//! back, but a mount needs the directory entry that only the reply creates. So the kernel may not cache that entry until the volume is
//! mounted, and every lookup but the mounting process's waits until then.

use std::path::{Path, PathBuf};

use afield_abi::fuse::{
    CreateRequest, LinkRequest, MakeDirectoryRequest, MakeNodeRequest, Opcode, Rename2Request, RenameRequest,
    RequestHeader,
};
use afield_link::invalidation::FOREVER_SECONDS;
use afield_linux::{Errno, Pid};
use afield_sync::mpsc::{Receiver, SyncSender, sync_channel};
use zerocopy::FromBytes;

use super::{GraftKind, Grafts, Table};

const MOUNT_POINT: GraftKind = GraftKind::Placeholder(libc::S_IFDIR);

/// The state of a volume's mount point.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Presence {
    Mounted,
    Removing,
    Absent,
    Mounting,
}

#[derive(Debug)]
pub(super) enum Removed {
    /// The kernel may still have the entry.
    Removing,
    Absent,
    Mounting {
        mounter: Option<Pid>,
        /// The IDs of the requests that wait.
        lookups: Vec<u64>,
        wanted: SyncSender<()>,
    },
}

/// The way to answer a request that names a removed volume.
#[derive(Debug)]
pub enum Verdict {
    Reply(Result<Vec<u8>, Errno>),
    /// [`Grafts::finish_mounting`] returns it.
    Wait,
    /// The session must answer it.
    Creation(PathBuf, Creation),
}

/// An attempt to create the name of a removed volume.
#[derive(Debug)]
pub enum Creation {
    /// The volume is now [`Presence::Mounting`]. `wanted` reports that the kernel has the entry, and that a process waits for it.
    Directory {
        mode: u32,
        reply: Vec<u8>,
        wanted: Receiver<()>,
    },
    Rename,
    /// A file of any other type.
    Other,
}

impl Grafts {
    /// Returns `None` unless `path` is a graft.
    pub fn presence(&self, path: &Path) -> Option<Presence> {
        let table = self.table.lock();
        Some(match table.removed.get(&table.index_of(path)?) {
            None => Presence::Mounted,
            Some(Removed::Removing) => Presence::Removing,
            Some(Removed::Absent) => Presence::Absent,
            Some(Removed::Mounting { .. }) => Presence::Mounting,
        })
    }

    /// Hides the mount point of a mounted volume. Returns its directory and name, whose entry the caller must invalidate.
    pub fn begin_removal(&self, path: &Path) -> Option<(u64, Vec<u8>)> {
        let mut table = self.table.lock();
        let index = table
            .index_of(path)
            .filter(|index| !table.removed.contains_key(index))?;
        table.removed.insert(index, Removed::Removing);

        let (graft, _) = &mut table.grafts[index];
        graft.kind = GraftKind::Absent;
        Some((graft.parent, graft.name.clone()))
    }

    pub fn finish_removal(&self, path: &Path) {
        let mut table = self.table.lock();
        if let Some(index) = table.index_of(path) {
            table.removed.insert(index, Removed::Absent);
        }
    }

    /// Lets the process with this pid in the sandbox look up a mount point that is still bare.
    pub fn set_mounter(&self, path: &Path, pid: Pid) {
        let mut table = self.table.lock();
        if let Some(index) = table.index_of(path)
            && let Some(Removed::Mounting { mounter, .. }) = table.removed.get_mut(&index)
        {
            *mounter = Some(pid);
        }
    }

    /// Returns the lookups that have waited, with their replies.
    pub fn finish_mounting(&self, path: &Path) -> Vec<(u64, Result<Vec<u8>, Errno>)> {
        let mut table = self.table.lock();
        let Some(index) = table.index_of(path) else {
            return Vec::new();
        };
        let Some(Removed::Mounting { lookups, .. }) = table.removed.get_mut(&index) else {
            return Vec::new();
        };
        let lookups = std::mem::take(lookups);
        table.removed.remove(&index);

        let reply = table.look_up(index, FOREVER_SECONDS);
        Vec::from_iter(lookups.into_iter().map(|unique| (unique, reply.clone())))
    }

    /// Returns `None` unless the request names a volume that is not mounted.
    pub fn examine_removed(&self, opcode: Opcode, header: &RequestHeader, body: &[u8]) -> Option<Verdict> {
        if !self.is_active() || opcode != Opcode::Lookup && !opcode.changes_names() {
            return None;
        }
        let table = &mut *self.table.lock();
        if table.removed.is_empty() {
            return None;
        }

        let (directory, name) = named_entry(opcode, header.inode, body)?;
        let index = table.find(directory, name)?;
        let creation = match (table.removed.get_mut(&index)?, opcode) {
            (Removed::Mounting { mounter, .. }, Opcode::Lookup) if *mounter == Some(header.pid) => {
                return Some(Verdict::Reply(table.look_up(index, 0)));
            }
            (Removed::Mounting { lookups, wanted, .. }, Opcode::Lookup) => {
                lookups.push(header.unique);
                // One message is enough.
                let _ = wanted.try_send(());
                return Some(Verdict::Wait);
            }
            (_, Opcode::Lookup) => return None,
            (Removed::Removing | Removed::Mounting { .. }, _) => {
                return Some(Verdict::Reply(Err(Errno::EEXIST)));
            }

            (Removed::Absent, Opcode::MakeDirectory) => {
                let (request, _) = MakeDirectoryRequest::read_from_prefix(body).ok()?;
                table.begin_mounting(index, request.mode & !request.umask)?
            }
            (Removed::Absent, Opcode::Rename | Opcode::Rename2) => Creation::Rename,
            (Removed::Absent, _) => Creation::Other,
        };
        Some(Verdict::Creation(
            table.grafts[index].0.path.clone().into(),
            creation,
        ))
    }
}

impl Table {
    fn index_of(&self, path: &Path) -> Option<usize> {
        self.grafts.iter().position(|(graft, _)| graft.path == path)
    }

    fn begin_mounting(&mut self, index: usize, mode: u32) -> Option<Creation> {
        let (sender, wanted) = sync_channel(1);
        let state = Removed::Mounting {
            mounter: None,
            lookups: Vec::new(),
            wanted: sender,
        };
        self.removed.insert(index, state);
        self.grafts[index].0.kind = MOUNT_POINT;

        let reply = self.look_up(index, 0).ok()?;
        Some(Creation::Directory { mode, reply, wanted })
    }
}

/// Returns the directory and the name that a request looks up or creates.
fn named_entry(opcode: Opcode, inode: u64, body: &[u8]) -> Option<(u64, &[u8])> {
    let other = || u64::read_from_prefix(body).ok().map(|(inode, _)| inode);
    let (directory, skipped, index) = match opcode {
        Opcode::Lookup | Opcode::SymbolicLink => (inode, 0, 0),
        Opcode::MakeDirectory => (inode, size_of::<MakeDirectoryRequest>(), 0),
        Opcode::MakeNode => (inode, size_of::<MakeNodeRequest>(), 0),
        Opcode::Create => (inode, size_of::<CreateRequest>(), 0),
        Opcode::Link => (inode, size_of::<LinkRequest>(), 0),
        Opcode::Rename => (other()?, size_of::<RenameRequest>(), 1),
        Opcode::Rename2 => (other()?, size_of::<Rename2Request>(), 1),
        _ => return None,
    };
    Some((
        directory,
        body.get(skipped..)?.split(|byte| *byte == 0).nth(index)?,
    ))
}
