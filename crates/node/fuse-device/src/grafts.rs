//! Directory entries that the node adds to home's tree, or substitutes for home's, to provide its devices, drivers and
//! directories.
//!
//! A *graft* is a mount point, a symbolic link or a read-only directory that exists only in the FUSE server. Requests
//! that name one never reach home. Home's listing of the parent directory is edited on its way to the kernel.

mod removed;

use std::collections::{BTreeMap, HashMap};
use std::ffi::OsString;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};

use afield_abi::fuse::{
    AccessRequest, Attributes, AttributesReply, DirectoryEntry, Entries, EntryReply, FileSystemReply,
    ListedEntry, Opcode, OpenReply, ReadRequest, Rename2Request, RenameRequest, ReplyHeader, RequestHeader,
    StatxReply, entry_bytes,
};
use afield_link::invalidation::FOREVER_SECONDS;
use afield_linux::Errno;
use afield_sync::Mutex;
use serde::{Deserialize, Serialize};
use zerocopy::{FromBytes, IntoBytes};

pub use self::removed::{Creation, Presence, Verdict};
use crate::HIDDEN;

/// The first inode ID for the files that the node overlays on home's file tree. These files give guests
/// access to the node's devices and drivers.
const FIRST_INODE: u64 = HIDDEN | 1 << 32;

/// The upper 32 bits of every `readdir` offset that the node generates. The node appends its device and
/// driver entries to home's directory listings, and needs offsets for them. The value is arbitrary, and
/// unlikely to occur in home's offsets.
const OFFSET_TAG: u64 = 0x7ffe_a51d;

/// Maximum length of a file name.
const NAME_BYTES_MAX: usize = 255;

/// A directory entry that the node overlays on home's file tree. Such entries provide the node's devices and
/// drivers to guests.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Graft {
    /// The FUSE inode ID of this entry's parent directory. Home assigns the ID, which is stable only while
    /// the directory is held open.
    pub parent: u64,
    pub name: Vec<u8>,
    /// The absolute path at which guests see this directory entry.
    pub path: OsString,
    pub kind: GraftKind,
}

impl Graft {
    fn is_on(&self, paths: &[&Path]) -> bool {
        paths.iter().any(|path| path.starts_with(&self.path))
    }
}

/// The type of a directory entry that the node overlays on home's file tree. Such entries provide the node's
/// devices and drivers to guests.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum GraftKind {
    /// The directory entry is an empty directory, or an empty file that serves as a mount point. The value is
    /// its file type (`S_IFMT` bits).
    Placeholder(u32),
    /// A symbolic link with this target.
    Link(Vec<u8>),
    /// Makes the name appear not to exist in the sandbox, even if home has a file with that name.
    Absent,
}

/// The mount points, symbolic links and directories that the node overlays on home's file tree to provide
/// devices and drivers. They exist only in the node's FUSE server.
#[derive(Debug, Default)]
pub struct Grafts {
    /// True once the node has begun adding device and driver entries to the sandbox. While it is false, FUSE
    /// requests need not lock `table`.
    is_active: AtomicBool,
    table: Mutex<Table>,
}

#[derive(Debug, Default)]
struct Table {
    /// The directory entries that the node adds to home's file tree for devices and drivers. The `bool`
    /// becomes true when a `readdir` reply from home contains the same name. The node's entry then replaces
    /// home's in the listing instead of being appended.
    grafts: Vec<(Graft, bool)>,
    /// The index in `grafts` of each directory entry that the node has added, by parent inode ID and then by
    /// name.
    names: HashMap<u64, BTreeMap<Vec<u8>, usize>>,
    /// The pending lookups and directory reads whose replies need editing, by FUSE request ID. The node
    /// overlays device and driver entries on home's file tree, and home's replies do not reflect them.
    pending: HashMap<u64, Pending>,
    is_growing: bool,
    /// Home's entries that lead to the node's directories. Guests cannot rename or remove them.
    pinned: Vec<(u64, Box<[u8]>)>,
    /// The volumes that are not mounted, by index in `grafts`.
    removed: HashMap<usize, removed::Removed>,
}

#[derive(Debug)]
enum Pending {
    Lookup,
    Listing(Listing),
}

/// The parameters of a `READDIR` or `READDIRPLUS` request.
#[derive(Debug, Clone, Copy)]
struct Listing {
    directory: u64,
    /// Size of the `fuse_entry_out` that precedes each directory entry in a `READDIRPLUS` reply. Zero for
    /// `READDIR`.
    prefix_bytes: usize,
    bytes_max: usize,
}

impl Listing {
    /// Encodes one directory entry of a `READDIR` or `READDIRPLUS` reply. It carries no attributes, so the
    /// kernel must look the name up separately.
    fn encode(self, name: &[u8], (inode, file_type): (u64, u32), offset: u64) -> Vec<u8> {
        let entry = DirectoryEntry {
            inode,
            offset,
            name_length: name.len() as u32,
            kind: file_type >> 12,
        };
        let mut record = vec![0; self.prefix_bytes];
        record.extend_from_slice(entry.as_bytes());
        record.extend_from_slice(name);
        record.resize(entry_bytes(record.len(), 0), 0);
        record
    }
}

/// Returns whether `inode` is one of the node's device or driver entries. The node overlays these entries on
/// home's file tree.
pub fn is_graft(inode: u64) -> bool {
    inode >> 32 == FIRST_INODE >> 32
}

impl Grafts {
    /// Records that the node has begun adding device and driver files to the sandbox. Each new file may
    /// replace one of home's. Until [`finish`](Self::finish) is called, the kernel is therefore not allowed
    /// to cache lookups of home's non-directories.
    pub fn begin(&self) {
        self.table.lock().is_growing = true;
        self.is_active.store(true, Ordering::SeqCst);
    }

    pub fn add(&self, graft: Graft) {
        let Table { grafts, names, .. } = &mut *self.table.lock();
        names
            .entry(graft.parent)
            .or_default()
            .insert(graft.name.clone(), grafts.len());
        grafts.push((graft, false));
    }

    /// Keeps guests from renaming or removing these entries of home.
    pub fn pin(&self, entries: Vec<(u64, Box<[u8]>)>) {
        self.table.lock().pinned.extend(entries);
    }

    /// Undoes [`pin`](Self::pin) for one entry.
    pub fn unpin(&self, directory: u64, name: &[u8]) {
        let pinned = &mut self.table.lock().pinned;
        pinned.retain(|entry| (entry.0, &*entry.1) != (directory, name));
    }

    /// Returns whether the grafts on the `old` paths can give way to `new` ones. The others are a driver's, which keep their
    /// inode IDs only if they come first, and their mounts only if no directory above them is invalidated.
    pub fn can_replace(&self, old: &[&Path], new: &[&Path]) -> bool {
        let table = self.table.lock();
        let (kept, replaced) = table.grafts.split_at(table.first_on(old));
        let is_apart = |graft: &Graft| {
            let top = Path::new(&graft.path).iter().nth(1);
            old.iter().chain(new).all(|path| path.iter().nth(1) != top)
        };
        kept.iter().all(|(graft, _)| is_apart(graft)) && replaced.iter().all(|(graft, _)| graft.is_on(old))
    }

    /// Removes the grafts on `paths`, which must be [replaceable](Self::can_replace), and returns them. The caller must invalidate
    /// their entries before it adds others, which get the same inode IDs.
    pub fn take(&self, paths: &[&Path]) -> Vec<Graft> {
        let mut table = self.table.lock();
        let first = table.first_on(paths);
        table.names.retain(|_, names| {
            names.retain(|_, index| *index < first);
            !names.is_empty()
        });
        table.removed.clear();
        table.grafts.drain(first..).map(|(graft, _)| graft).collect()
    }

    /// Returns how many components of an absolute path are grafts.
    pub fn count_on(&self, path: &Path) -> usize {
        let grafts = &self.table.lock().grafts;
        let on_path = grafts.iter().filter(|(graft, _)| path.starts_with(&graft.path));
        on_path.count()
    }

    /// Records that the node has finished overlaying its device and driver files on home's file tree. The
    /// kernel may cache lookups again from now on. Until now, a cached lookup of home's file could have
    /// hidden a later overlay.
    pub fn finish(&self) {
        self.table.lock().is_growing = false;
    }

    /// Returns true if the node overlays device or driver entries on home's file tree in this sandbox.
    pub fn is_active(&self) -> bool {
        self.is_active.load(Ordering::SeqCst)
    }

    /// Returns true if an absolute path is at or below an entry that the node overlays on home's file tree.
    /// Symbolic links are not resolved, except that `/x` is also tried as `/usr/x`.
    pub fn covers(&self, path: &Path) -> bool {
        self.is_active() && {
            let merged = Path::new("/usr").join(path.strip_prefix("/").unwrap_or(path));
            let table = self.table.lock();
            table
                .grafts
                .iter()
                .any(|(graft, _)| path.starts_with(&graft.path) || merged.starts_with(&graft.path))
        }
    }

    /// Answers FUSE requests for the device and driver files that the node overlays on home's file tree.
    /// Returns the reply body or an errno, or `None` if the caller must serve the request.
    pub fn answer(
        &self,
        opcode: Opcode,
        header: &RequestHeader,
        body: &[u8],
    ) -> Option<Result<Vec<u8>, Errno>> {
        if !self.is_active() || matches!(opcode, Opcode::Forget | Opcode::BatchForget) {
            return None;
        }

        let (mut table, inode) = (self.table.lock(), header.inode);
        let name = |skipped: usize, index: usize| body.get(skipped..)?.split(|byte| *byte == 0).nth(index);
        let other_inode = || u64::read_from_prefix(body).ok().map(|(inode, _)| inode);
        let refusal = match opcode {
            Opcode::Lookup => {
                match table.find(inode, name(0, 0)?) {
                    Some(index) => return Some(table.look_up(index, FOREVER_SECONDS)),
                    None if is_graft(inode) => return Some(Err(Errno::ENOENT)),
                    None if table.is_growing => _ = table.pending.insert(header.unique, Pending::Lookup),
                    None => {}
                }
                None
            }
            Opcode::ReadDirectory | Opcode::ReadDirectoryPlus
                if is_graft(inode) || table.names.contains_key(&inode) =>
            {
                let (read, _) = ReadRequest::read_from_prefix(body).ok()?;
                let listing = Listing {
                    directory: inode,
                    prefix_bytes: if opcode == Opcode::ReadDirectory {
                        0
                    } else {
                        size_of::<EntryReply>()
                    },
                    bytes_max: read.size as usize,
                };
                if is_graft(inode) || read.offset >> 32 == OFFSET_TAG {
                    return Some(Ok(table.list(listing, read.offset as u32 as usize)));
                }
                if read.offset == 0 {
                    table.begin_listing(inode);
                }
                table.pending.insert(header.unique, Pending::Listing(listing));
                None
            }
            _ if is_graft(inode) => return Some(table.serve(opcode, inode as u32 as usize, body)),
            Opcode::Unlink | Opcode::RemoveDirectory => table.refusal(inode, name(0, 0)?),
            Opcode::Link => is_graft(other_inode()?).then_some(Errno::EROFS),
            Opcode::Rename | Opcode::Rename2 => {
                let skipped = match opcode {
                    Opcode::Rename => size_of::<RenameRequest>(),
                    _ => size_of::<Rename2Request>(),
                };
                is_graft(other_inode()?)
                    .then_some(Errno::EROFS)
                    .or(table.refusal(inode, name(skipped, 0)?))
                    .or(table.refusal(other_inode()?, name(skipped, 1)?))
            }
            _ => None,
        };
        refusal.map(Err)
    }

    /// Adds the node's own device files and driver libraries to a FUSE directory listing from home. Returns
    /// `None` if `reply` is to be used unchanged.
    ///
    /// While those files are being set up, this also makes lookup replies for non-directories uncacheable.
    /// The node may yet replace the looked-up file with its own.
    pub fn edit(&self, reply: &[u8]) -> Option<Vec<u8>> {
        if !self.is_active() {
            return None;
        }

        let (mut header, body) = ReplyHeader::read_from_prefix(reply).ok()?;
        let mut table = self.table.lock();
        let body = match table
            .pending
            .remove(&header.unique)
            .filter(|_| header.error == 0)?
        {
            Pending::Lookup => {
                let mut entry = EntryReply::read_from_bytes(body).ok()?;
                if entry.attributes.mode & libc::S_IFMT != libc::S_IFDIR {
                    (entry.entry_valid, entry.entry_valid_nanoseconds) = (0, 0);
                }
                entry.as_bytes().to_vec()
            }
            Pending::Listing(listing) => match table.substitute(listing, body)? {
                // The other grafts follow home's last entry.
                entries if entries.is_empty() => table.list(listing, 0),
                entries => entries,
            },
        };

        header.length = (size_of::<ReplyHeader>() + body.len()) as u32;
        Some([header.as_bytes(), &body].concat())
    }
}

impl Table {
    /// Returns the index of the first graft on one of `paths`, or the number of grafts.
    fn first_on(&self, paths: &[&Path]) -> usize {
        self.grafts
            .iter()
            .take_while(|(graft, _)| !graft.is_on(paths))
            .count()
    }

    /// Returns why a guest cannot rename or remove an entry.
    fn refusal(&self, directory: u64, name: &[u8]) -> Option<Errno> {
        match self
            .pinned
            .iter()
            .any(|entry| (entry.0, &*entry.1) == (directory, name))
        {
            true => Some(Errno::EBUSY),
            false => self.find(directory, name).map(|_| Errno::EROFS),
        }
    }

    fn find(&self, directory: u64, name: &[u8]) -> Option<usize> {
        self.names.get(&directory)?.get(name).copied()
    }

    /// Returns the inode number and file type that `readdir` reports for overlay entry `index`. The node
    /// overlays device and driver entries on home's file tree. Returns `None` if the entry serves only to
    /// hide one of home's files.
    fn listed(&self, index: usize) -> Option<(u64, u32)> {
        let file_type = match self.grafts.get(index)?.0.kind {
            GraftKind::Placeholder(file_type) => file_type,
            GraftKind::Link(_) => libc::S_IFLNK,
            GraftKind::Absent => return None,
        };
        Some((FIRST_INODE + index as u64, file_type))
    }

    fn target(&self, index: usize) -> &[u8] {
        match self.grafts.get(index).map(|(graft, _)| &graft.kind) {
            Some(GraftKind::Link(target)) => target,
            _ => &[],
        }
    }

    fn attributes(&self, index: usize) -> Result<Attributes, Errno> {
        let (inode, file_type) = self.listed(index).ok_or(Errno::ENOENT)?;
        Ok(Attributes {
            inode,
            mode: match file_type {
                libc::S_IFDIR => file_type | 0o755,
                libc::S_IFLNK => file_type | 0o777,
                _ => libc::S_IFREG,
            },
            size: self.target(index).len() as u64,
            links: 1,
            block_size: 4096,
            ..Attributes::default()
        })
    }

    fn look_up(&self, index: usize, valid_seconds: u64) -> Result<Vec<u8>, Errno> {
        let attributes = self.attributes(index)?;
        let entry = EntryReply {
            inode: attributes.inode,
            entry_valid: valid_seconds,
            attributes_valid: FOREVER_SECONDS,
            attributes,
            ..EntryReply::default()
        };
        Ok(entry.as_bytes().to_vec())
    }

    /// Answers a FUSE request, such as `GETATTR` or `READLINK`, for entry `index`. The entry is a mount
    /// point, link or directory that the node overlays on home's file tree.
    fn serve(&self, opcode: Opcode, index: usize, body: &[u8]) -> Result<Vec<u8>, Errno> {
        let attributes = self.attributes(index)?;
        let writes = || {
            AccessRequest::read_from_prefix(body)
                .is_ok_and(|(access, _)| access.mask & libc::W_OK as u32 != 0)
        };

        Ok(match opcode {
            Opcode::GetAttributes => {
                let reply = AttributesReply {
                    valid: FOREVER_SECONDS,
                    attributes,
                    ..AttributesReply::default()
                };
                reply.as_bytes().to_vec()
            }
            Opcode::Statx => {
                let mut reply = StatxReply::default();
                let statx = &mut reply.statx;
                (statx.mask, statx.block_size) = (libc::STATX_BASIC_STATS, attributes.block_size);
                (statx.inode, statx.size) = (attributes.inode, attributes.size);
                (statx.mode, statx.links) = (attributes.mode as u16, attributes.links);
                reply.as_bytes().to_vec()
            }
            Opcode::ReadLink => self.target(index).to_vec(),
            Opcode::OpenDirectory => OpenReply::default().as_bytes().to_vec(),
            Opcode::FileSystem => {
                let reply = FileSystemReply {
                    block_size: attributes.block_size,
                    name_length: NAME_BYTES_MAX as u32,
                    ..FileSystemReply::default()
                };
                reply.as_bytes().to_vec()
            }
            Opcode::Access if !writes() => Vec::new(),
            Opcode::ReleaseDirectory | Opcode::SyncDirectory => Vec::new(),
            Opcode::GetExtended | Opcode::ListExtended => return Err(Errno::EOPNOTSUPP),
            Opcode::Ioctl => return Err(Errno::ENOTTY),
            _ => return Err(Errno::EROFS),
        })
    }

    /// Builds a `readdir` reply from the entries that the node has added to a directory, beginning at
    /// position `start`. Skips names that home has already listed.
    fn list(&self, listing: Listing, start: usize) -> Vec<u8> {
        let own = is_graft(listing.directory).then_some((listing.directory, libc::S_IFDIR));
        let dots = [(&b"."[..], own), (&b".."[..], own)];
        let grafts = self.names.get(&listing.directory).into_iter().flatten();
        let grafts =
            grafts.map(|(name, &index)| (&name[..], self.listed(index).filter(|_| !self.grafts[index].1)));
        let mut entries = Vec::new();
        for (position, (name, file)) in (1u64..).zip(dots.into_iter().chain(grafts)).skip(start) {
            let Some(file) = file else { continue };
            let record = listing.encode(name, file, OFFSET_TAG << 32 | position);
            if entries.len() + record.len() > listing.bytes_max {
                break;
            }
            entries.extend(record);
        }
        entries
    }

    /// Forgets which grafts' names home has listed in `directory`, since it may have removed them. If home has such a name, a listing
    /// that another thread has not finished can show it twice.
    fn begin_listing(&mut self, directory: u64) {
        for &index in self.names.get(&directory).into_iter().flat_map(BTreeMap::values) {
            self.grafts[index].1 = false;
        }
    }

    /// Rewrites a `readdir` reply from home, so that the node's device and driver files replace home's
    /// entries of the same name. If the kernel saw home's inode under such a name, it would detach the node's
    /// file that is mounted there.
    fn substitute(&mut self, listing: Listing, body: &[u8]) -> Option<Vec<u8>> {
        let record_bytes_max =
            entry_bytes(listing.prefix_bytes + size_of::<DirectoryEntry>(), NAME_BYTES_MAX);
        let is_full = !body.is_empty() && body.len() + record_bytes_max > listing.bytes_max;

        let (mut entries, mut offset) = (Vec::new(), 0);
        let mut listed = Entries::new(body, listing.prefix_bytes != 0);
        for ListedEntry { record, name, bytes } in &mut listed {
            offset = record.directory.offset;
            match self.find(listing.directory, name) {
                Some(index) => {
                    self.grafts[index].1 = true;
                    entries.extend(
                        self.listed(index)
                            .into_iter()
                            .flat_map(|file| listing.encode(name, file, offset)),
                    );
                }
                None => entries.extend_from_slice(bytes),
            }
        }
        if !listed.is_finished() {
            return None;
        }

        if entries.is_empty() && is_full {
            // Home may have more entries, but an empty reply would end the listing. Only an entry can advance
            // the kernel's offset, so repeat the one that programs skip.
            return Some(listing.encode(b".", (listing.directory, libc::S_IFDIR), offset));
        }
        Some(entries)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_batch_of_hidden_names_does_not_end_the_listing() {
        let grafts = Grafts::default();
        let listing = Listing {
            directory: 7,
            prefix_bytes: size_of::<EntryReply>(),
            bytes_max: 4096,
        };
        let mut records = Vec::new();
        for number in 1..=25 {
            let name = format!("nvidia{number}").into_bytes();
            records.push(listing.encode(&name, (number, libc::S_IFCHR), number));
            grafts.add(Graft {
                parent: 7,
                name,
                path: OsString::new(),
                kind: GraftKind::Absent,
            });
        }
        let substitute = |count: usize| {
            grafts
                .table
                .lock()
                .substitute(listing, &records[..count].concat())
        };
        assert_eq!(substitute(25), Some(listing.encode(b".", (7, libc::S_IFDIR), 25)));
        // A batch with space left is home's last.
        assert_eq!(substitute(2), Some(Vec::new()));
        assert_eq!(substitute(0), Some(Vec::new()));
    }
}
