//! Appends post-operation attributes to the replies to modifying requests ([`afield_link::post_op`]).

use std::ffi::CStr;
use std::os::fd::AsFd;
use std::sync::Weak;

use afield_abi::fuse::{
    AccessRequest, CREATE_SPARES, CreateRequest, EntryReply, LinkRequest, Opcode, OpenReply, OpenRequest,
    Rename2Request, RenameRequest, ReplyHeader, SetAttributesRequest, open_reply_flag, set_flag,
};
use afield_link::areas::is_metadata;
use afield_link::deferred::{HOLDS, SPARES_MIN, Spares, WANTS_DIRECTORY, WANTS_SPARES, is_deferred};
use afield_link::post_op::{
    AREA, AWAITS_INDEX, EMPTY, ENTRIES_WATCHED, HAS_BIRTH_TIME, HELD, NO_CAPABILITIES, PostOpAttributes,
    SPARE, WRITABLE, with_field,
};
use afield_linux::Pid;
use rustix::fs::{OFlags, Statx, StatxFlags};
use rustix::io::Errno;
use zerocopy::{FromBytes, IntoBytes};

use super::decode::RequestCursor;
use super::delegation::owned_area;
use super::inodes::InodeIdentity;
use super::spares::SpareInodes;
use super::{CachePolicy, Deferral, Delegations, OpenFiles, Result, Tree};

/// Name of the xattr that stores file capabilities.
const CAPABILITIES: &str = "security.capability";

/// The parts of the service from which post-operation attributes are read.
pub(super) struct PostOp<'a> {
    pub tree: &'a Tree,
    pub cache: &'a CachePolicy,
    pub open_files: &'a OpenFiles,
    pub deferral: &'a Deferral,
    pub delegations: &'a Delegations,
    pub spares: &'a SpareInodes,
}

impl PostOp<'_> {
    /// Appends to a FUSE reply the new attributes of the inodes that the request modified, so that the node
    /// can cache them.
    pub(super) fn append(
        &self,
        opcode: Opcode,
        mut request: RequestCursor<'_>,
        reply: &mut Vec<u8>,
        start: usize,
    ) {
        if self.cache.coherence().is_none() {
            return;
        }

        let (inode, flags) = (request.header.inode, request.header.padding);
        let body = reply.get(start + size_of::<ReplyHeader>()..).unwrap_or_default();
        let creates = matches!(
            opcode,
            Opcode::Create | Opcode::MakeDirectory | Opcode::SymbolicLink
        );
        let may_hold = |name: &CStr| !is_metadata(name.to_bytes());
        let entry = EntryReply::read_from_prefix(body)
            .ok()
            .filter(|_| creates && flags & HOLDS != 0 && request.clone().entry_name().is_some_and(may_hold));
        let created = entry.map(|(entry, _)| entry.inode);

        let mut after = Vec::new();
        match opcode {
            Opcode::Create | Opcode::TemporaryFile => {
                after.extend(
                    (opcode == Opcode::Create)
                        .then(|| self.after_creation(inode))
                        .flatten(),
                );
                if let (Ok((entry, rest)), Ok(create)) = (
                    EntryReply::read_from_prefix(body),
                    request.record::<CreateRequest>(),
                ) {
                    after.extend(self.after_open(entry.inode, create.flags, rest));
                    if create.open_flags & CREATE_SPARES != 0
                        && let Ok(spares) = request.name().and_then(|_| request.record::<Spares>())
                    {
                        after.extend(self.make_spares(inode, spares.wanted));
                    }
                }
            }
            Opcode::Open => {
                if let Ok(open) = request.record::<OpenRequest>() {
                    after.extend(self.after_open(inode, open.flags, body));
                }
            }
            Opcode::MakeDirectory => {
                after.extend(self.after_creation(inode));
                if let Ok((entry, _)) = EntryReply::read_from_prefix(body) {
                    after.extend(self.after_new_directory(entry.inode));
                }
            }
            Opcode::MakeNode => after.extend(self.after_creation(inode)),
            Opcode::SymbolicLink => {
                after.extend(self.after_creation(inode));
                if let Ok((entry, _)) = EntryReply::read_from_prefix(body) {
                    after.extend(self.post_op_attributes(entry.inode, 0));
                }
            }
            Opcode::Link => {
                after.extend(self.after_creation(inode));
                if let Ok(link) = request.record::<LinkRequest>() {
                    after.extend(self.post_op_attributes(link.old_inode, 0));
                }
            }
            Opcode::Unlink | Opcode::RemoveDirectory => after.extend(self.after_directory(inode)),
            Opcode::Rename | Opcode::Rename2 => {
                let to = match opcode {
                    Opcode::Rename => request
                        .record::<RenameRequest>()
                        .map(|record| record.new_directory),
                    _ => request
                        .record::<Rename2Request>()
                        .map(|record| record.new_directory),
                };
                if let Ok(to) = to {
                    after.extend(self.after_move(&mut request, to));
                }
            }
            Opcode::Flush | Opcode::Sync => {
                // Both records begin with the handle.
                if let Ok(handle) = request.record::<u64>()
                    && self.open_files.is_writer(handle, inode)
                {
                    after.extend(self.post_op_attributes(inode, 0));
                }
            }
            Opcode::SetExtended | Opcode::RemoveExtended | Opcode::Allocate => {
                after.extend(self.post_op_attributes(inode, 0))
            }
            Opcode::SetAttributes => {
                let resizes = |set: SetAttributesRequest| set.valid & set_flag::SIZE != 0;
                if is_deferred(&request.header) || request.record().is_ok_and(resizes) {
                    after.extend(self.post_op_attributes(inode, 0));
                }
            }
            Opcode::Access => {
                if let Ok(AccessRequest { mask, .. }) = request.record()
                    && mask & libc::W_OK as u32 != 0
                {
                    after.extend(self.after_write_access(inode));
                }
            }
            _ => {}
        }

        if opcode == Opcode::Open {
            return reply.extend_from_slice(after.as_bytes());
        }

        // A new directory may be the top of a named tree.
        let candidates = [Some(inode), created.filter(|_| opcode == Opcode::MakeDirectory)];
        let mut wanted = candidates
            .into_iter()
            .flatten()
            .filter(|_| flags & WANTS_DIRECTORY != 0);
        let names =
            wanted.find_map(|directory| self.hold_directory(request.header.pid, directory, &mut after));
        created.and_then(|new| self.delegations.hold_new(request.header.pid, inode, new));
        if flags & WANTS_SPARES != 0 && self.delegations.is_held_for(request.header.pid, inode) {
            reply.extend_from_slice(self.make_spares(inode, SPARES_MIN as u64).as_bytes());
        }
        reply.extend_from_slice(after.as_bytes());
        reply.extend(names.into_iter().flatten());
    }

    /// Gives the node a directory if the user has named it. Moves its record to the end of `after`, and returns its names.
    fn hold_directory(&self, pid: Pid, inode: u64, after: &mut [PostOpAttributes]) -> Option<Vec<u8>> {
        let index = after.iter().position(|record| record.inode == inode)?;
        let mut flags = 0;
        let may_defer = || {
            flags = self.deferral.flags_of(inode).unwrap_or(0);
            after[index].flags & ENTRIES_WATCHED != 0 && flags != 0
        };
        let (area, names) = self.delegations.hold_owned(pid, inode, may_defer)?;

        let owner = self.tree.inodes.owner.get().and_then(Weak::upgrade);
        if owner.is_some_and(|owner| owner.awaits_index(pid)) {
            flags |= AWAITS_INDEX;
        }
        after[index].flags |= HELD | with_field(AREA, area as u8) | flags;
        after[index..].rotate_left(1);
        Some(names)
    }

    /// Gives the node a directory that no request has changed, if the user has named it. Returns its record and names.
    pub(super) fn hold_ahead(&self, pid: Pid, inode: u64) -> Option<Vec<u8>> {
        let mut after = [self.after_directory(inode)?];
        let names = self.hold_directory(pid, inode, &mut after)?;
        Some([after.as_bytes(), &names].concat())
    }

    /// Like [`hold_ahead`](Self::hold_ahead), for the directory of `file`.
    pub(super) fn hold_parent(&self, pid: Pid, file: u64) -> Option<Vec<u8>> {
        let directory = self.tree.inodes.get(file).ok()?.parent()?;
        owned_area(self.tree, pid, directory).and_then(|_| self.hold_ahead(pid, directory))
    }

    fn make_spares(&self, directory: u64, wanted: u64) -> Vec<PostOpAttributes> {
        // A watch would report them.
        if self.cache.guest_watches.has(libc::IN_OPEN | libc::IN_CLOSE_WRITE) {
            return Vec::new();
        }

        let spares = self.spares.make(self.tree, directory, wanted).into_iter();
        spares.map(|stat| self.record(directory, &stat, SPARE)).collect()
    }

    /// Returns an inode's attributes after a modifying request, if the node may cache them. The fanotify
    /// watch is set up before they are read, so that no change is missed.
    fn post_op_attributes(&self, inode: u64, flags: u32) -> Option<PostOpAttributes> {
        let inode = self.tree.inodes.get(inode).ok()?;
        if !self.cache.cacheability(&inode, None).is_cacheable() {
            return None;
        }
        Some(self.record(inode.id, &self.tree.stat(&inode).ok()?, flags))
    }

    fn record(&self, inode: u64, stat: &Statx, flags: u32) -> PostOpAttributes {
        let is_born = stat.stx_mask & StatxFlags::BTIME.bits() != 0;
        let (birth, birth_nanoseconds) = match is_born {
            true => (stat.stx_btime.tv_sec, stat.stx_btime.tv_nsec),
            false => (0, 0),
        };
        PostOpAttributes {
            inode,
            flags: flags | if is_born { HAS_BIRTH_TIME } else { 0 },
            birth_nanoseconds,
            birth,
            attributes: self.cache.attributes(stat),
        }
    }

    fn after_directory(&self, inode: u64) -> Option<PostOpAttributes> {
        let directory = self.tree.inodes.get(inode).ok()?;
        let descriptor = self.tree.descriptor_of(&directory).ok()?;
        // Home must know each name that the node caches in a loose directory, so the node may derive none.
        let flags = match self.cache.are_entries_cacheable(&directory, &descriptor) && !directory.is_loose() {
            true => ENTRIES_WATCHED,
            false => 0,
        };
        self.post_op_attributes(inode, flags)
    }

    /// Returns a directory's attributes after a successful check for write permission. They carry the
    /// `WRITABLE` flag, which lets the node cache that result. Returns `None` if home cannot watch the
    /// permission for changes.
    fn after_write_access(&self, inode: u64) -> Option<PostOpAttributes> {
        let directory = self
            .tree
            .inodes
            .get(inode)
            .ok()
            .filter(|inode| inode.is_directory())?;
        let after = self.post_op_attributes(inode, WRITABLE)?;
        let descriptor = self.tree.descriptor_of(&directory).ok()?;
        self.cache
            .coherence()?
            .track_writable(inode, descriptor)
            .then_some(after)
    }

    /// Returns a new directory's attributes for the node to cache after `mkdir`.
    ///
    /// If the result has the `EMPTY` flag, the node can fail lookups in the directory without asking home.
    /// Other processes may already be adding entries, so home first watches the directory and then checks
    /// that it is empty.
    ///
    /// The flag is never set if prefetching is off, as it is for the embedded node. There, the
    /// check would cost more than it saves and generate needless inotify events.
    fn after_new_directory(&self, inode: u64) -> Option<PostOpAttributes> {
        let mut after = self.after_directory(inode)?;
        if after.flags & ENTRIES_WATCHED != 0
            && self.deferral.is_enabled
            && self.is_empty(inode).unwrap_or(false)
        {
            after.flags |= EMPTY | self.deferral.flags_of(inode).unwrap_or(0);
        }
        Some(after)
    }

    /// Returns a directory's new attributes after a guest has created an entry in it. Home sends the
    /// attributes with its FUSE reply, for the node to cache.
    fn after_creation(&self, inode: u64) -> Option<PostOpAttributes> {
        let mut after = self.after_directory(inode)?;
        after.flags |= self.deferral.flags_of(inode).unwrap_or(0);
        Some(after)
    }

    fn is_empty(&self, inode: u64) -> Result<bool> {
        let entries = self.tree.layers().entries(&self.tree.descriptor(inode)?.file)?;
        Ok(entries
            .iter()
            .all(|entry| matches!(entry.name.to_bytes(), b"." | b"..")))
    }

    /// Returns a newly opened file's attributes for the node to cache. Returns `None` unless the open was for
    /// writing or truncated the file. `reply` is home's FUSE reply, starting at the `OpenReply`.
    fn after_open(&self, inode: u64, flags: u32, reply: &[u8]) -> Option<PostOpAttributes> {
        let flags = OFlags::from_bits_retain(flags);
        if flags & OFlags::RWMODE == OFlags::RDONLY && !flags.contains(OFlags::TRUNC) {
            return None;
        }
        let (open, _) = OpenReply::read_from_prefix(reply).ok()?;
        let file = self.open_files.open_file(open.handle, inode).ok()?;
        let capabilities = rustix::fs::fgetxattr(file.as_fd(), CAPABILITIES, &mut [0_u8; 0][..]);
        let flags = match capabilities {
            Err(Errno::NODATA) => NO_CAPABILITIES,
            _ => 0,
        };

        // The node would keep its own copy of an empty file, and answer later opens without revalidation.
        let is_shared = open.open_flags & open_reply_flag::SINGLE_USE != 0;
        self.post_op_attributes(inode, flags)
            .filter(|after| !is_shared || after.attributes.size > 0)
    }

    /// Returns the attributes that the node may cache after a rename: those of the source directory, the
    /// target directory and the moved file. `request` is the FUSE rename request, which must have been parsed
    /// up to the old and new names.
    fn after_move(
        &self,
        request: &mut RequestCursor<'_>,
        to: u64,
    ) -> impl Iterator<Item = PostOpAttributes> + use<> {
        let inode = request.header.inode;
        let mut from = self.after_directory(inode);
        let names = request.name().and_then(|old| Ok((old, request.name()?)));
        let Ok((old, new)) = names else {
            return [None; 3].into_iter().flatten();
        };

        let inspect = |directory: u64, name: &CStr| {
            self.tree
                .layers()
                .stat_entry(&self.tree.descriptor(directory)?.entry(name))
        };
        if let Some(from) = &mut from
            && !matches!(inspect(inode, old), Err(Errno::NOENT))
        {
            // The old name still exists: both names are links to one file, or they were exchanged.
            from.flags &= !ENTRIES_WATCHED;
        }

        let moved = inspect(to, new)
            .ok()
            .and_then(|stat| self.tree.inodes.find(&InodeIdentity::of(&stat)))
            .and_then(|moved| self.post_op_attributes(moved.id, 0));
        let to = (to != inode).then(|| self.after_directory(to)).flatten();
        [from, to, moved].into_iter().flatten()
    }
}
