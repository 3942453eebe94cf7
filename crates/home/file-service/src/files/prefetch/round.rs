//! Prefetches FUSE replies for a node. Home executes the requests that it expects the node to send, and
//! collects the replies that may be cached.

use std::collections::{HashMap, HashSet};
use std::fs::File;
use std::io::Read as _;
use std::ops::RangeInclusive;
use std::os::fd::AsFd;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use afield_abi::fuse::{
    AccessRequest, Entries, EntryReply, GetExtendedRequest, OPEN_FOR_EXECUTION, OPEN_HAS_HASHES, Opcode,
    OpenReply, OpenRequest, ROOT_INODE, ReadRequest, ReplyHeader, RequestHeader, edit_entries,
    open_reply_flag,
};
use afield_link::contents::{self, ContentInfo, Contents, INLINE_BYTES_MAX};
use afield_link::prefetch::{self, CHUNK_MAX, Item, NAME_BYTES_MAX, PrefetchedRequest};
use afield_link::shortcuts::Shortcut;
use afield_linux::Errno;
use rustix::fs::OFlags;
use zerocopy::{FromBytes, IntoBytes};

use super::traces::{TraceEntry, TracedOperation};
use super::{DEPTH_MAX, PATH_BYTES_MAX, PrefetchBatch, PrefetchBudget, Prefetcher};
use crate::files::disclosure::Advance;
use crate::files::open::{OpenFile, Tenure};
use crate::files::{FileService, Outcome, quiet};

/// Maximum number of entries for which a prefetched directory listing includes file attributes. For a larger
/// directory, home sends only the names.
pub(super) const ATTRIBUTES_MAX: usize = 192;

/// Maximum number of entries in a directory listing prefetched with attributes. Applies when a guest is
/// expected to list the whole directory, as in a tree walk.
pub(super) const WALK_ENTRIES_MAX: usize = 4096;

/// Number of bytes per FUSE directory read when prefetching a listing. `ENTRY_BYTES_MAX` is derived from this
/// value, so raising it also lets larger listings be prefetched.
const LISTING_BYTES: usize = 64 << 10;
const ENTRY_BYTES_MAX: usize = LISTING_BYTES / ATTRIBUTES_MAX;

/// Limit on the symlinks prefetched at once. It applies both to a chain of symlinks and to the symlinks in
/// one directory listing.
const LINKS_MAX: usize = 16;

/// How home reads a file that no guest has asked for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Reading {
    /// As for a guest's open. The node may fetch data, which may update the atime.
    Plain,
    /// The whole file is sent with the reply, and its atime stays unchanged. Only for small files.
    Quiet,
    /// The file is known to be empty, like many an `__init__.py`.
    Empty,
}

/// One prefetch pass. It executes file requests that the node is expected to make, and collects the replies
/// in batches.
pub(super) struct Round<'a> {
    pub(super) prefetcher: &'a Prefetcher,
    pub(super) files: &'a FileService,
    pub(super) answers: PrefetchBatch,
    pub(super) count: usize,
    pub(super) bytes: usize,
    /// Inode IDs of the paths resolved so far; `None` if the lookup failed.
    resolved: HashMap<Box<[u8]>, Option<u64>>,
    /// The inode ID of the executable, if a guest's `execve` triggered this prefetch.
    pub(super) program: Option<u64>,
    /// The ID of a shared mount that has just served a guest. Paths into other such mounts are not followed.
    pub(super) shared_mount: Option<u64>,
    /// The predicted file accesses that could not be prefetched, for example because the file is gone. Home
    /// removes them from its record of the program's past accesses, so that they are not predicted again.
    pub(super) obsolete: HashSet<Arc<TraceEntry>>,
    reply: Vec<u8>,
}

impl<'a> Round<'a> {
    /// Starts collecting prefetched FUSE replies for the node. Returns `None` if caching or `source` is disabled, or
    /// while a request from this node is modifying files.
    pub(super) fn new(prefetcher: &'a Prefetcher, source: Shortcut) -> Option<Self> {
        let files = &*prefetcher.files;
        files.cache.coherence().filter(|_| prefetcher.uses(source))?;
        Some(Self {
            answers: PrefetchBatch::new(files, source)?,
            prefetcher,
            files,
            count: 0,
            bytes: 0,
            resolved: HashMap::new(),
            program: None,
            shared_mount: None,
            obsolete: HashSet::new(),
            reply: Vec::new(),
        })
    }

    /// Returns true if the replies prefetched for a program have reached the limit on their number or total
    /// size.
    ///
    /// Time is deliberately not limited: the amount prefetched would depend on machine load, and each omitted
    /// reply costs the same work later plus a round trip.
    pub(super) fn is_exhausted(&self) -> bool {
        let PrefetchBudget {
            answers_max,
            bytes_max,
            ..
        } = self.prefetcher.budget;
        self.count >= answers_max || self.bytes >= bytes_max
    }

    /// Returns the prefetched FUSE replies collected so far, for sending to the node, and starts an empty
    /// batch.
    pub(super) fn take_batch(&mut self) -> PrefetchBatch {
        // Changes that started during a batch are invalidated right after it; later changes do not affect it.
        let next = PrefetchBatch::begin(self.files, self.answers.source);
        std::mem::replace(&mut self.answers, next)
    }

    /// Adds the reply to a request that concerns only `inode`.
    pub(super) fn push_reply(
        &mut self,
        inode: u64,
        request: PrefetchedRequest<'_>,
        result: Result<&[u8], Errno>,
    ) {
        self.push([inode, 0], &Item::Answer { request, result });
    }

    pub(super) fn push(&mut self, inodes: [u64; 2], item: &Item<'_>) {
        // The node would fetch what its cache has lost.
        if let Item::Chunks { inode, .. } = item
            && self.prefetcher.last_advance(*inode) == Advance::Hashes
        {
            return;
        }

        let before = self.answers.payload.len();
        prefetch::append(&mut self.answers.payload, item);
        self.bytes += self.answers.payload.len() - before;
        // These are no replies, and have their own limits.
        self.count += usize::from(!matches!(item, Item::Chunks { .. } | Item::Source(_)));
        self.answers
            .inodes
            .extend(inodes.iter().filter(|inode| **inode != 0));
    }

    /// Executes a FUSE request that the node is expected to make, using the file server's own credentials.
    /// Returns the reply body or an errno.
    pub(super) fn execute(
        &mut self,
        opcode: Opcode,
        inode: u64,
        parts: [&[u8]; 3],
    ) -> Result<Vec<u8>, Errno> {
        // These rules open many files that no guest may, which a guest's `inotify` watch would report.
        use Shortcut::{Edits, Files, Removals, Walks};
        if matches!(self.answers.source, Edits | Files | Removals | Walks)
            && self.files.cache.guest_watches.sees_reading(inode)
        {
            return Err(Errno::EBUSY);
        }

        let (uid, gid) = self.files.tree.credentials.own();
        let length: usize = parts.iter().map(|part| part.len()).sum();
        let header = RequestHeader {
            length: (size_of::<RequestHeader>() + length) as u32,
            opcode: opcode as u32,
            unique: crate::files::PREFETCH_ID,
            inode,
            uid,
            gid,
            ..RequestHeader::default()
        };
        let request = [header.as_bytes(), parts[0], parts[1], parts[2]].concat();
        self.reply.clear();
        let outcome = self.files.handle(&request, &mut self.reply);
        match (outcome, ReplyHeader::read_from_prefix(&self.reply[..])) {
            (Outcome::Reply, Ok((header, body))) if header.error == 0 => Ok(body.to_vec()),
            (_, Ok((header, _))) if header.error != 0 => Err(Errno::from_raw(header.error.saturating_neg())),
            _ => Err(Errno::EIO),
        }
    }

    /// Resolves `path` to an inode ID, prefetching the lookup of each component. The node is also sent the
    /// lookups that find nothing.
    pub(super) fn resolve(&mut self, path: &[u8], depth: usize) -> Option<u64> {
        if path == b"/" {
            return Some(ROOT_INODE);
        }
        if let Some(known) = self.resolved.get(path) {
            return *known;
        }
        if depth == 0 || !path.starts_with(b"/") {
            return None;
        }
        let directory = parent(path);
        let name = &path[directory.len()..];
        let directory = self.resolve(directory, depth - 1)?;
        let found = self.look_up(directory, name.strip_prefix(b"/").unwrap_or(name));
        self.resolved.insert(path.into(), found);
        found
    }

    pub(super) fn look_up(&mut self, directory: u64, name: &[u8]) -> Option<u64> {
        if is_too_long(name) || self.files.names.starts.differs(directory) {
            return None;
        }
        if self.files.tree.may_hang(name) {
            let mount = self.shared_mount?;
            let known = self.files.tree.inodes.children(directory, WALK_ENTRIES_MAX);
            let mut roots = known.iter().filter(|inode| inode.identity.mount == mount);
            let root = roots.find(|inode| inode.name().is_some_and(|own| own.to_bytes() == name))?;
            return Some(root.id);
        }

        let body = self.execute(Opcode::Lookup, directory, [name, &[0], &[]]).ok()?;
        let (entry, _) = EntryReply::read_from_prefix(&body).ok()?;
        let nothing = entry.inode == 0;
        // Traces come from all sessions, so a negative entry could reveal the name of a hidden file.
        if nothing && self.files.tree.is_hidden(directory, name) {
            return None;
        }
        if entry.entry_valid == 0 || !nothing && entry.attributes_valid == 0 {
            if !nothing {
                self.files.cache.forget_inode(entry.inode, 1);
            }
            return None;
        }
        if !nothing && self.files.tree.was_already_known(entry.inode) {
            // The node already has this inode.
            self.files.cache.forget_inode(entry.inode, 1);
            return Some(entry.inode);
        }

        let request = PrefetchedRequest::Name { directory, name };
        let result = Ok(&body[..]);
        self.push([directory, entry.inode], &Item::Answer { request, result });
        self.answer_habits(entry.inode);
        (!nothing).then_some(entry.inode)
    }

    pub(super) fn answer(&mut self, ask: &Arc<TraceEntry>) {
        let found = self.resolve(&ask.path, DEPTH_MAX);
        let Some(inode) = found else {
            let may_hang = |name: &[u8]| self.files.tree.may_hang(name);
            let is_skipped =
                self.shared_mount.is_none() && ask.path.split(|byte| *byte == b'/').any(may_hang);
            if ask.operation != TracedOperation::Name && !is_skipped {
                self.obsolete.insert(Arc::clone(ask));
            }
            return;
        };

        match &ask.operation {
            TracedOperation::Name => {}
            TracedOperation::Link => {
                let directory = self.resolve(parent(&ask.path), DEPTH_MAX);
                if !directory.is_some_and(|directory| self.follow(directory, inode)) {
                    self.obsolete.insert(Arc::clone(ask));
                }
            }
            // Check the listing itself: the node may know the directory but none of its entries.
            TracedOperation::Names if self.prefetcher.is_listed(inode) => {}
            TracedOperation::Names => self.list(inode),
            TracedOperation::Access(mask) => self.access(inode, *mask),
            TracedOperation::Extended(name) => {
                let record = GetExtendedRequest::default();
                let result = self.execute(Opcode::GetExtended, inode, [record.as_bytes(), name, &[0]]);
                if let Err(errno @ (Errno::ENODATA | Errno::EOPNOTSUPP)) = result {
                    let request = PrefetchedRequest::Xattr { inode, name };
                    self.push_reply(inode, request, Err(errno));
                }
            }
            TracedOperation::Open { executes } => {
                self.open(inode, Opcode::Open, *executes);
            }
            TracedOperation::Listing => {
                // This spares the entries below from listing it again.
                self.prefetcher.is_listed(inode);
                self.list(inode);
                self.open(inode, Opcode::OpenDirectory, false);
            }
            // The trace file may be corrupt, and the node would reject an invalid range.
            TracedOperation::Pieces(first, end) if first >= end || *end > CHUNK_MAX => {}
            TracedOperation::Pieces(first, end) => {
                let (first, end) = (*first, *end);
                self.push([inode, 0], &Item::Chunks { inode, first, end });
            }
        }
    }

    /// Passes the remaining prefetched replies, if any, to `send`.
    pub(super) fn finish<E>(mut self, mut send: impl FnMut(PrefetchBatch) -> Result<(), E>) -> Result<(), E> {
        match self.answers.payload.is_empty() {
            true => Ok(()),
            false => send(self.take_batch()),
        }
    }

    /// Prefetches and returns a symlink's target, unless reading it would update its atime.
    pub(super) fn read_link(&mut self, inode: u64) -> Option<Vec<u8>> {
        let known = self.files.tree.inodes.get(inode).ok()?;
        if !self.files.cache.has_stable_atime(&known) {
            return None;
        }
        let target = self.execute(Opcode::ReadLink, inode, [&[]; 3]).ok()?;
        let request = PrefetchedRequest::Link { inode };
        self.push_reply(inode, request, Ok(&target[..]));
        Some(target)
    }

    /// Prefetches a symlink chain and the lookups along its targets. Returns false if the first link cannot
    /// be prefetched.
    pub(super) fn follow(&mut self, mut directory: u64, mut link: u64) -> bool {
        for hop in 0..=LINKS_MAX {
            let Some(target) = self.read_link(link) else {
                return hop > 0;
            };
            let start = self.prefetcher.path_of(directory);
            let path = start.and_then(|start| resolve_target(&start, &target));
            let Some(path) = path else { break };
            let Some(inode) = self
                .resolve(&path, DEPTH_MAX)
                .filter(|inode| self.prefetcher.is_link(*inode))
            else {
                break;
            };
            let Some(next) = self.resolve(parent(&path), DEPTH_MAX) else {
                break;
            };
            (directory, link) = (next, inode);
        }
        true
    }

    /// Prefetches a directory's listing if it is cacheable, with attributes if it is small.
    pub(super) fn list(&mut self, inode: u64) {
        self.list_with(inode, 0..=ATTRIBUTES_MAX, false);
    }

    /// Prefetches a directory's listing and its entries' attributes. Call only if a guest is expected to list
    /// the whole directory anyway, because this may update the directory's atime.
    pub(super) fn list_whole(&mut self, inode: u64) {
        self.list_with(inode, 0..=WALK_ENTRIES_MAX, true);
    }

    /// Prefetches the listing and attributes of a directory that no guest is expected to list, if the number of its
    /// entries is within `counts`. Returns whether it is.
    pub(super) fn list_within(&mut self, inode: u64, counts: RangeInclusive<usize>) -> bool {
        let before = self.count;
        self.list_with(inode, counts, false);
        self.count > before
    }

    /// Prefetches the listing of the directory with ID `inode`.
    ///
    /// If the number of entries is within the range `attributes`, home sends both names and file attributes.
    /// Otherwise, home sends only the names, up to a size limit. It sends nothing if the range does not start at
    /// zero, since the node then has the names already.
    fn list_with(&mut self, inode: u64, attributes: RangeInclusive<usize>, is_read: bool) {
        // There, a lookup may find what the listing lacks, and a handle may be readable only once.
        if self.files.tree.has_ambiguous_numbers(inode) {
            return;
        }
        self.with_open_directory(inode, is_read, |round, handle| {
            round.list_open(inode, handle, attributes)
        });
    }

    /// Returns the names in a directory, unless its listing exceeds `bytes_max`.
    pub(super) fn names(&mut self, inode: u64, bytes_max: usize) -> Option<Vec<Box<[u8]>>> {
        let entries = self.plain_entries(inode, bytes_max)?;
        let names = Entries::new(&entries, false).map(|listed| listed.name);
        Some(
            names
                .filter(|name| !matches!(*name, b"." | b".."))
                .map(Into::into)
                .collect(),
        )
    }

    /// Returns a directory's entries as `READDIR` does, unless they exceed `bytes_max`. Sends nothing.
    pub(super) fn plain_entries(&mut self, inode: u64, bytes_max: usize) -> Option<Vec<u8>> {
        let mut listing = None;
        self.with_open_directory(inode, false, |round, handle| {
            listing = round.entries(Opcode::ReadDirectory, (inode, handle), bytes_max);
        });
        listing.map(|(entries, _)| entries)
    }

    /// Calls `read` with a handle of a directory, if the node may cache its listing. `is_read` allows a change
    /// of the directory's atime.
    fn with_open_directory(&mut self, inode: u64, is_read: bool, read: impl FnOnce(&mut Self, u64)) {
        let files = self.files;
        let Ok(known) = files.tree.inodes.get(inode) else {
            return;
        };
        let descriptor = files.tree.descriptor_of(&known);
        if !known.is_directory()
            || files.names.starts.differs(inode)
            || !descriptor.as_ref().is_ok_and(|descriptor| files.cache.are_entries_cacheable(&known, descriptor))
            // The node would answer lookups of hidden names itself, and home could not report them.
            || files.tree.hides_entries(inode)
        {
            return;
        }

        // No guest has requested the listing yet, so the atime must not change.
        let quietly = OpenRequest {
            flags: OFlags::NOATIME.bits(),
            ..OpenRequest::default()
        };
        let mut opened = self.execute(Opcode::OpenDirectory, inode, [quietly.as_bytes(), &[], &[]]);
        let mut quiet = None;
        if let Err(Errno::EPERM) = opened {
            if !is_read && !files.cache.has_stable_atime(&known) {
                // A layer would read the directory through its own descriptor.
                let descriptor = descriptor
                    .ok()
                    .filter(|_| files.tree.inodes.chain.is_transparent());
                quiet = descriptor.and_then(|descriptor| quiet::reopen(descriptor.as_fd()));
                if quiet.is_none() {
                    return;
                }
            }
            let record = OpenRequest::default();
            opened = self.execute(Opcode::OpenDirectory, inode, [record.as_bytes(), &[], &[]]);
        }
        let Ok(body) = opened else { return };
        let Ok((open, _)) = OpenReply::read_from_prefix(&body) else {
            return;
        };

        if open.open_flags & open_reply_flag::KEEP_CACHE != 0
            && let Ok(listing) = files.open_files.open_listing(open.handle, inode)
        {
            listing.is_prefetch.store(true, Ordering::Release);
            if let Some(quiet) = quiet {
                listing.quiet.get_or_init(|| quiet);
            }
            read(self, open.handle);
        }
        files.open_files.close_unsent(open.handle);
    }

    fn list_open(&mut self, inode: u64, handle: u64, attributes: RangeInclusive<usize>) {
        let bytes_max = attributes.end() * ENTRY_BYTES_MAX;
        let listing = (inode, handle);
        let Some((names, count)) = self.entries(Opcode::ReadDirectory, listing, bytes_max) else {
            return;
        };
        let full = attributes.contains(&count);
        if !full && *attributes.start() > 0 {
            return;
        }

        let mut entries = names;
        if full {
            match self.entries(Opcode::ReadDirectoryPlus, listing, bytes_max) {
                Some((plus, _)) => entries = plus,
                None => return,
            }
        }
        let entries = &entries[..];
        self.push([inode, 0], &Item::Listing { inode, full, entries });
        self.prefetcher.note_listing(inode, entries, full);

        if full {
            let mut links = 0;
            for listed in Entries::new(entries, true) {
                let inode = listed.record.entry.inode;
                self.answers.inodes.extend((inode != 0).then_some(inode));
                self.answer_habits(inode);
                if links < LINKS_MAX && self.prefetcher.is_link(inode) {
                    links += 1;
                    self.read_link(inode);
                }
            }
        }
    }

    /// Reads all entries of an open directory and returns them with their count, or `None` if they exceed
    /// `bytes_max` or a name is too long. Omits the attributes of entries that the node may not cache.
    fn entries(
        &mut self,
        opcode: Opcode,
        (inode, handle): (u64, u64),
        bytes_max: usize,
    ) -> Option<(Vec<u8>, usize)> {
        let plus = opcode == Opcode::ReadDirectoryPlus;
        let (mut entries, mut count, mut offset) = (Vec::new(), 0, 0);

        loop {
            let record = ReadRequest {
                handle,
                offset,
                size: LISTING_BYTES as u32,
                ..ReadRequest::default()
            };
            let mut body = self.execute(opcode, inode, [record.as_bytes(), &[], &[]]).ok();
            let is_last = body.as_ref().is_some_and(Vec::is_empty);
            if plus && let Some(body) = &mut body {
                edit_entries(body, |entry, _| {
                    if entry.entry_valid == 0 || entry.attributes_valid == 0 {
                        self.files.cache.forget_inode(entry.inode, 1);
                        *entry = EntryReply::default();
                    }
                });
            }

            let mut has_long_name = false;
            for listed in Entries::new(body.as_deref().unwrap_or_default(), plus) {
                has_long_name |= is_too_long(listed.name);
                offset = listed.record.directory.offset;
                count += 1;
            }
            entries.extend_from_slice(body.as_deref().unwrap_or_default());
            if is_last {
                return Some((entries, count));
            }
            if body.is_none() || entries.len() > bytes_max || has_long_name {
                if plus {
                    // The node will not receive these lookups.
                    edit_entries(&mut entries, |entry, _| {
                        self.files.cache.forget_inode(entry.inode, 1);
                    });
                }
                return None;
            }
        }
    }

    /// Opens a file or directory before the node asks for it. Returns home's file handle if the reply was
    /// added to the batch of prefetched replies.
    pub(super) fn open(&mut self, inode: u64, opcode: Opcode, executes: bool) -> Option<u64> {
        // The node reuses an existing open for later callers. The exception is the program being executed,
        // whose open is still in progress: prefetching it starts the data transfer earlier.
        let is_open = self
            .files
            .tree
            .inodes
            .get(inode)
            .is_ok_and(|inode| inode.is_open());
        if is_open && !(executes && Some(inode) == self.program) {
            return None;
        }
        self.open_anew(inode, opcode, executes)
    }

    /// Like [`open`](Self::open), also if the node has a handle. It releases an invalidated one only after a round trip.
    pub(super) fn open_anew(&mut self, inode: u64, opcode: Opcode, executes: bool) -> Option<u64> {
        if opcode == Opcode::Open && !self.files.cache.guest_watches.sees_reading(inode) {
            self.files.open_files.contents.hash_needed(inode);
        }
        let flags = match executes {
            true => OPEN_FOR_EXECUTION,
            false => 0,
        };
        let record = OpenRequest { flags, open_flags: 0 };
        let body = self.execute(opcode, inode, [record.as_bytes(), &[], &[]]).ok()?;
        let (open, trailer) = OpenReply::read_from_prefix(&body).ok()?;
        if open.open_flags & open_reply_flag::KEEP_CACHE == 0 {
            self.files.open_files.close_unsent(open.handle);
            return None;
        }

        // A small file's hashes do not include its data, so the node may still need the first chunk.
        let is_whole = trailer.len() > INLINE_BYTES_MAX || trailer.is_empty();
        let request = PrefetchedRequest::Open {
            inode,
            executes,
            directory: opcode == Opcode::OpenDirectory,
        };
        self.push_reply(inode, request, Ok(&body[..]));
        if opcode == Opcode::Open && !is_whole {
            let (first, end) = (0, 1);
            self.push([inode, 0], &Item::Chunks { inode, first, end });
        }
        Some(open.handle)
    }

    /// Like [`open`](Self::open) for a small file that is read with [`Reading::Quiet`].
    pub(super) fn open_quietly(&mut self, inode: u64) -> Option<u64> {
        self.open_described(inode, |file, description| {
            let told = contents::decode(description).ok()?;
            let mut data = Vec::with_capacity(INLINE_BYTES_MAX + 1);
            let mut quiet = File::from(quiet::reopen(file.as_fd())?).take(INLINE_BYTES_MAX as u64 + 1);
            let count = quiet.read_to_end(&mut data).ok()?;
            let whole = Contents {
                path: &[],
                info: ContentInfo::Inline(&data),
                ..told
            };

            let mut encoded = Vec::new();
            contents::append(&mut encoded, &whole);
            (count as u64 == told.size && count <= INLINE_BYTES_MAX).then_some(encoded)
        })
    }

    /// Like [`open`](Self::open), but names even a small file by its hash, and has the node get those of the first `pieces` chunks
    /// that it lacks. Neither changes the atime. `quiet` is a descriptor of the file whose reads do not.
    pub(super) fn open_by_hash(&mut self, inode: u64, quiet: &File, pieces: u32) -> Option<u64> {
        let (contents, mut has_data) = (&self.files.open_files.contents, false);
        let handle = self.open_described(inode, |file, description| {
            has_data = !description.is_empty();
            if !has_data {
                return Some(Vec::new());
            }
            file.inode.0.is_guessed.store(true, Ordering::Release);
            contents.with_hashes(description, file, quiet.as_fd())
        })?;
        if has_data && pieces > 0 {
            let (first, end) = (0, pieces);
            self.push([inode, 0], &Item::Chunks { inode, first, end });
        }
        Some(handle)
    }

    /// Opens a file without reading it. `complete` turns the service's description of its contents into the one that is sent.
    fn open_described(
        &mut self,
        inode: u64,
        complete: impl FnOnce(&OpenFile, &[u8]) -> Option<Vec<u8>>,
    ) -> Option<u64> {
        // With this flag, the service reads nothing. It still appends the size if the contents may be sent.
        let record = OpenRequest {
            flags: 0,
            open_flags: OPEN_HAS_HASHES,
        };
        let body = self
            .execute(Opcode::Open, inode, [record.as_bytes(), &[], &[]])
            .ok()?;
        let (open, description) = OpenReply::read_from_prefix(&body).ok()?;
        let file = self.files.open_files.open_file(open.handle, inode).ok();
        let file = file.filter(|_| open.open_flags & open_reply_flag::KEEP_CACHE != 0);
        let Some(description) = file.and_then(|file| complete(&file, description)) else {
            self.files.open_files.close_unsent(open.handle);
            return None;
        };

        let request = PrefetchedRequest::Open {
            inode,
            executes: false,
            directory: false,
        };
        self.push_reply(inode, request, Ok(&[open.as_bytes(), &description].concat()));
        Some(open.handle)
    }

    /// Closes the file behind a prefetched handle, so that it does not affect other processes while it is unused.
    /// The first read reopens it.
    pub(super) fn suspend(&self, handle: u64, inode: u64) {
        match self.files.open_files.suspend(handle, inode, Tenure::Prefetch) {
            Ok(()) | Err(rustix::io::Errno::BUSY | rustix::io::Errno::AGAIN) => {}
            Err(errno) => tracing::debug!(inode, "a prefetched file stays open: {errno}"),
        }
    }

    /// Prefetches the result of an `access` check.
    pub(super) fn access(&mut self, inode: u64, mask: u32) {
        let record = AccessRequest {
            mask,
            ..AccessRequest::default()
        };
        let result = self.execute(Opcode::Access, inode, [record.as_bytes(), &[], &[]]);
        if matches!(result, Ok(_) | Err(Errno::EACCES)) {
            let request = PrefetchedRequest::Access { inode, mask };
            self.push_reply(inode, request, result.as_deref().map_err(|errno| *errno));
        }
    }
}

/// Returns whether a node would reject a prefetched reply with `name`, and end its session. NTFS and ZFS can have such names.
fn is_too_long(name: &[u8]) -> bool {
    name.len() > NAME_BYTES_MAX
}

/// Returns the parent directory of an absolute path.
fn parent(path: &[u8]) -> &[u8] {
    let at = path.iter().rposition(|byte| *byte == b'/').unwrap_or(0);
    &path[..at.max(1)]
}

/// Converts a symlink's target to an absolute path, without accessing the file system. `directory` is the
/// canonical path of the symlink's parent.
///
/// Returns `None` if the target is empty, the result is too long, or a `..` might come after another symlink.
fn resolve_target(directory: &[u8], target: &[u8]) -> Option<Vec<u8>> {
    let mut path = match target.first()? {
        b'/' => Vec::new(),
        _ => directory.strip_suffix(b"/").unwrap_or(directory).to_vec(),
    };

    let mut is_plain = true;
    for name in target.split(|byte| *byte == b'/') {
        match name {
            b"" | b"." => {}
            // The preceding component may be a symlink, so `..` cannot be resolved lexically.
            b".." if !is_plain || target[0] == b'/' => return None,
            b".." => path.truncate(path.iter().rposition(|byte| *byte == b'/').unwrap_or(0)),
            name => {
                is_plain = false;
                path.push(b'/');
                path.extend_from_slice(name);
            }
        }
    }

    match path.len() {
        0 => Some(b"/".to_vec()),
        1..PATH_BYTES_MAX => Some(path),
        _ => None,
    }
}

/// Merges two recorded file reads into one, if `next` starts where `ask` ends in the same file. Returns
/// `None` otherwise.
pub(super) fn merge_adjacent(ask: &TraceEntry, next: &TraceEntry) -> Option<TraceEntry> {
    match (&ask.operation, &next.operation) {
        (TracedOperation::Pieces(first, end), TracedOperation::Pieces(begin, until))
            if end == begin && ask.path == next.path =>
        {
            Some(TraceEntry {
                path: ask.path.clone(),
                operation: TracedOperation::Pieces(*first, *until),
            })
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::resolve_target;

    #[test]
    fn symlinks_are_resolved() {
        let joined = |directory: &str, target: &str| {
            let path = resolve_target(directory.as_bytes(), target.as_bytes());
            path.map(|path| String::from_utf8(path).unwrap())
        };
        let leads = |directory, target, path: &str| {
            assert_eq!(joined(directory, target).as_deref(), Some(path), "{target}");
        };
        leads("/usr/bin", "python3.11", "/usr/bin/python3.11");
        leads("/usr/bin", "/etc/alternatives/cc", "/etc/alternatives/cc");
        leads("/usr/share/a", "../../lib/./b/", "/usr/lib/b");
        leads("/", "usr/bin", "/usr/bin");
        leads("/", "../bin", "/bin");
        leads("/a", "..", "/");
        assert_eq!(joined("/a", "b/../c"), None);
        assert_eq!(joined("/a", "/b/../c"), None);
        assert_eq!(joined("/a", ""), None);
        assert_eq!(joined("/a", &"b/".repeat(4000)), None);
    }
}
