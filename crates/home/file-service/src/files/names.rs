//! Handlers that look up, create, rename and remove directory entries.

use std::ffi::CStr;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use afield_abi::fuse::{
    BatchForgetRequest, CREATE_SPARES, CreateRequest, EntryReply, ForgetOne, ForgetRequest, LinkRequest,
    MakeDirectoryRequest, MakeNodeRequest, ROOT_INODE, Rename2Request, RenameRequest, device_parts,
};
use afield_link::deferred::{Spares, links_source};
use afield_linux::Pid;
use afield_linux::cgroup::LimitFile;
use afield_linux::file_systems::NSFS;
use rustix::fs::{AtFlags, FileType, Mode, OFlags, RenameFlags, Statx, StatxAttributes};
use rustix::io::Errno;

use super::cache_policy::{Cacheability, cache_timeout};
use super::credentials::with_umask;
use super::decode::{Reply, RequestCursor};
use super::frees::Frees;
use super::inodes::{Inode, InodeIdentity, PathDescriptor, open_path, stat_descriptor};
use super::labels::Labels;
use super::link_sources::LinkSources;
use super::open::OPEN_FLAGS;
use super::spares::SpareInodes;
use super::{
    Aliases, CachePolicy, OpenFiles, Result, StartPaths, Tree, cgroup, deferred, lost_names, overlay_links,
    retained,
};
use crate::chain::{Entry, NewFile, Next, host_file};

/// Maximum number of create-or-open attempts while other processes concurrently create and remove the file.
const CREATE_ATTEMPTS_MAX: usize = 100;

/// After this time, a removed file on NFS is taken to be in use by a guest.
const REMOVAL_WAIT_MAX: Duration = Duration::from_secs(1);

/// Looks up, creates, renames and removes directory entries, including those that exist only for guests.
#[derive(Debug)]
pub struct Names {
    tree: Arc<Tree>,
    cache: Arc<CachePolicy>,
    open_files: Arc<OpenFiles>,
    /// The entries that lead starting jobs to their working directories.
    pub starts: StartPaths,
    /// Temporary names of unlinked files.
    pub aliases: Aliases,
    pub spares: SpareInodes,
    placeholders: cgroup::Placeholders,
    /// A counter for dummy inode numbers. One is needed when a guest creates a file and another process
    /// removes it before home can build the FUSE reply.
    placeholder_count: AtomicU64,
    pub(super) frees: Frees,
}

impl Names {
    pub(super) fn new(tree: &Arc<Tree>, cache: &Arc<CachePolicy>, open_files: &Arc<OpenFiles>) -> Self {
        Self {
            tree: Arc::clone(tree),
            cache: Arc::clone(cache),
            open_files: Arc::clone(open_files),
            starts: StartPaths::new(tree, cache),
            aliases: Aliases::new(tree, cache),
            spares: SpareInodes::default(),
            placeholders: cgroup::Placeholders::default(),
            placeholder_count: AtomicU64::new(0),
            frees: Frees::default(),
        }
    }

    /// Looks up a name in a directory and increments the inode's lookup count.
    pub(super) fn find(
        &self,
        layers: Next<'_>,
        parent: u64,
        directory: &Arc<PathDescriptor>,
        name: &CStr,
    ) -> Result<(Arc<Inode>, Statx, Cacheability)> {
        let stamp = self.cache.stamp();
        let entry = directory.entry(name);
        let mut stat = match layers.stat_entry(&entry) {
            Err(Errno::NOENT) => {
                // Layers decide by name, so they could not keep a job from another process's pipes.
                let pipe = || {
                    self.tree
                        .inodes
                        .chain
                        .is_transparent()
                        .then(|| open_pipe(directory, name))?
                };
                let descriptor = open_namespace(directory, name)
                    .or_else(pipe)
                    .ok_or(Errno::NOENT)?;
                let stat = stat_descriptor(&descriptor)?;
                let identity = InodeIdentity::of(&stat);
                if identity.kind != libc::S_IFIFO {
                    self.tree.devices.preserve_inode_numbers(identity.device);
                }
                let inode = self.tree.inodes.enter(identity, None);
                self.tree.inodes.cache_descriptor(&inode, host_file(descriptor));
                return Ok((inode, stat, Cacheability::Uncacheable));
            }
            stat => stat?,
        };

        if stat.stx_attributes.contains(StatxAttributes::AUTOMOUNT) {
            // Trigger the automount and report the mounted root. If that fails, report the mount point
            // itself.
            let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
            if rustix::fs::openat(&**directory, name, flags, Mode::empty()).is_ok() {
                stat = layers.stat_entry(&entry)?;
            }
        }

        // An inode with a cached descriptor needs only the `statx` above. Others are opened to pin their
        // identity.
        let identity = InodeIdentity::of(&stat);
        self.tree.inodes.supersede(&identity);
        let is_ambiguous = overlay_links::is_ambiguous(directory, &stat);
        if !is_ambiguous
            && !self.tree.has_ambiguous_numbers(parent)
            && let Some(inode) = self.tree.inodes.enter_resident(&identity, (parent, name))
        {
            return self.finish_lookup(inode, None, stat, stamp);
        }

        let descriptor = layers.lookup(&entry)?;
        let stat = layers.stat(&descriptor)?;
        let identity = match is_ambiguous {
            true => overlay_links::identify_link(&self.tree, &descriptor, &stat, (parent, name)),
            false => InodeIdentity::of(&stat),
        };
        let inode = self
            .tree
            .enter(identity, descriptor.as_fd(), Some((parent, name)));
        // Another file may have taken the name and the number.
        if inode.is_loose() && inode.resident().is_none() && !inode.is_unwatchable() {
            self.cache.renew_watch(&inode);
        }
        let descriptor = self.tree.inodes.cache_descriptor(&inode, descriptor);
        self.finish_lookup(inode, Some(descriptor), stat, stamp)
    }

    /// Completes a FUSE lookup: watches the inode for changes, and determines whether the node may cache its
    /// attributes and contents. On error, decrements the inode's lookup count again.
    fn finish_lookup(
        &self,
        inode: Arc<Inode>,
        file: Option<Arc<PathDescriptor>>,
        stat: Statx,
        stamp: u64,
    ) -> Result<(Arc<Inode>, Statx, Cacheability)> {
        let Some(file) = file.or_else(|| inode.resident()) else {
            return Ok((inode, stat, Cacheability::Uncacheable));
        };
        match self.cache.watch_and_stat(&inode, &file.file, stat, stamp) {
            Ok((stat, cacheability)) => Ok((inode, stat, cacheability)),
            Err(errno) => {
                self.cache.forget_inode(inode.id, 1);
                Err(errno)
            }
        }
    }

    pub(super) fn lookup(&self, request: &mut RequestCursor<'_>, reply: &mut Reply<'_>) -> Result<()> {
        let name = request.component()?;
        let parent = self.tree.inodes.get(request.header.inode)?;
        let layers = self.tree.layers_for(request.header.pid);

        let hidden = self.starts.find(request.header.pid, parent.id, name);
        if let Some(inode) = hidden.or_else(|| self.aliases.find(name)) {
            let descriptor = self.tree.descriptor_of(&inode)?;
            let stat = layers.stat(&descriptor.file)?;
            self.tree.inodes.enter_again(&inode);
            // Not cacheable: only the starting job may see this entry.
            reply.record(
                &self
                    .cache
                    .entry(inode.id, &stat, Cacheability::Uncacheable, false),
            );
            return Ok(());
        }

        let directory = self.tree.descriptor_of(&parent)?;
        let named = self.cache.are_entries_cacheable(&parent, &directory);
        let begun = Instant::now();
        let track = |found| named && self.cache.poller.track_name(&parent, name, found, begun);
        let is_in_cgroup = !named && self.cache.is_watched_cgroup(&parent, &directory);
        let (inode, stat, cacheability) = match name.to_bytes() {
            b".." if parent.id != ROOT_INODE => {
                let descriptor = if self.tree.inodes.chain.is_transparent() {
                    host_file(open_path(&*directory, name)?)
                } else {
                    let path = layers.path(&directory.file)?;
                    self.tree.resolve(
                        Pid::NONE,
                        path.parent().ok_or(Errno::NOENT)?.as_os_str().as_encoded_bytes(),
                        false,
                    )?
                };
                let stat = layers.stat(&descriptor)?;
                let inode = self.tree.inodes.enter(InodeIdentity::of(&stat), None);
                self.tree.inodes.cache_descriptor(&inode, descriptor);
                (inode, stat, Cacheability::Uncacheable)
            }
            b"." | b".." => {
                let stat = layers.stat(&directory.file)?;
                self.tree.inodes.enter_again(&parent);
                (Arc::clone(&parent), stat, Cacheability::Uncacheable)
            }
            _ => match self.find(layers, parent.id, &directory, name) {
                // Not cached, so that the denial is reported to each job that looks this file up.
                Err(Errno::NOENT)
                    if self.tree.is_hidden(parent.id, name.to_bytes())
                        && open_path(&*directory, name).is_ok() =>
                {
                    return Err(Errno::NOENT);
                }
                Err(Errno::NOENT) if track(None) => {
                    // A negative entry, valid until home invalidates it.
                    reply.record(&EntryReply {
                        entry_valid: cache_timeout(true),
                        ..EntryReply::default()
                    });
                    return Ok(());
                }
                Err(Errno::NOENT) => cgroup::find_placeholder(
                    &self.placeholders,
                    &self.tree,
                    &request.header,
                    &*directory,
                    name,
                )?,
                found => found?,
            },
        };

        let is_limit = || cacheability.is_cacheable() && LimitFile::named(name.to_bytes()).is_some();
        let named = track(Some(inode.identity))
            || is_in_cgroup && (inode.is_directory() || is_limit())
            || inode.watch().has_fixed_name;
        let lost = lost_names::check(&self.tree, &self.cache, &inode);
        reply.record(&EntryReply {
            // The node takes this field out before its kernel sees it.
            generation: if request.header.unique == super::PREFETCH_ID {
                0
            } else {
                lost
            },
            ..self.cache.entry(inode.id, &stat, cacheability, named)
        });
        if request.header.pid == Pid::NONE {
            // Not a guest: sandbox setup looks up every file system, and must not keep them busy.
            parent.close();

            // A guest may have just looked the file up, and must be able to open it even if it loses its name.
            let is_prefetch = request.header.unique == super::PREFETCH_ID;
            if !is_prefetch || inode.is_directory() || !self.tree.was_already_known(inode.id) {
                inode.close();
            }
        }
        Ok(())
    }

    /// Writes the FUSE reply for a request that has just created `name` in `directory`. `kind` is the new
    /// file's type, as `S_IFMT` bits.
    pub(super) fn reply_created(
        &self,
        parent: u64,
        directory: &Arc<PathDescriptor>,
        name: &CStr,
        kind: u32,
        reply: &mut Reply<'_>,
    ) -> Result<()> {
        let named = self
            .cache
            .are_entries_cacheable(&self.tree.inodes.get(parent)?, directory);
        self.cache.notify_peers(parent, Some(name));
        match self.find(self.tree.layers(), parent, directory, name) {
            Ok((inode, _, _)) if inode.identity.kind != kind => self.cache.forget_inode(inode.id, 1),
            Ok((inode, stat, cacheability)) => {
                reply.record(&self.cache.entry(inode.id, &stat, cacheability, named));
                return Ok(());
            }
            Err(Errno::NOENT) => {}
            Err(errno) => return Err(errno),
        }

        // Another process has already removed the entry. The creation still succeeded, so return an
        // unreachable placeholder inode.
        let mut stat = stat_descriptor(&**directory)?;
        stat.stx_ino = u64::MAX - self.placeholder_count.fetch_add(1, Ordering::Relaxed);
        stat.stx_mode = (kind | 0o777) as u16;
        let inode = self.tree.inodes.enter(InodeIdentity::of(&stat), None);
        reply.record(
            &self
                .cache
                .entry(inode.id, &stat, Cacheability::Uncacheable, false),
        );
        Ok(())
    }

    pub(super) fn forget(&self, request: &mut RequestCursor<'_>) -> Result<()> {
        let record: ForgetRequest = request.record()?;
        self.cache.forget_inode(request.header.inode, record.lookups);
        Ok(())
    }

    pub(super) fn batch_forget(&self, request: &mut RequestCursor<'_>) -> Result<()> {
        let record: BatchForgetRequest = request.record()?;
        for _ in 0..record.count {
            // Stops here if `count` exceeds the number of records.
            let one: ForgetOne = request.record()?;
            self.cache.forget_inode(one.inode, one.lookups);
        }
        Ok(())
    }

    pub(super) fn read_link(&self, request: &RequestCursor<'_>, reply: &mut Reply<'_>) -> Result<()> {
        let inode = self.tree.inodes.get(request.header.inode)?;
        if inode.identity.kind != libc::S_IFLNK {
            return Err(Errno::INVAL);
        }
        let descriptor = self.tree.descriptor_of(&inode)?;
        let target = self
            .tree
            .layers_for(request.header.pid)
            .read_link(&descriptor.file)?;
        self.cache.expire_locked_link(&inode);
        match self.tree.shown_working_directory(&inode) {
            Some(path) => reply.bytes(path.as_os_str().as_encoded_bytes()),
            None => reply.bytes(target.as_bytes()),
        }
        Ok(())
    }

    pub(super) fn create(
        &self,
        labels: &Labels,
        request: &mut RequestCursor<'_>,
        reply: &mut Reply<'_>,
    ) -> Result<()> {
        let record: CreateRequest = request.record()?;
        let name = request.name()?;
        let parent = request.header.inode;
        let directory = self.tree.descriptor(parent)?;
        let asked = OFlags::from_bits_retain(record.flags);
        let flags = asked & OPEN_FLAGS;
        let spare = match record.open_flags & CREATE_SPARES {
            0 => 0,
            _ => request.record::<Spares>()?.used,
        };
        let spare = (spare != 0).then(|| self.spares.take(spare)).transpose()?;
        if let Some(spare) = &spare {
            labels.relabel(request.header.pid, spare)?;
        }
        // A spare gets its mode from `chmod`, which ignores the umask.
        let masked = if spare.is_some() { record.umask } else { 0 };
        let mode = Mode::from_raw_mode(record.mode & 0o7777 & !masked);
        let entry = Entry {
            spare: spare.as_ref(),
            ..directory.entry(name)
        };

        // Always create with `O_EXCL`. An entry that appeared concurrently is then handled like any existing
        // file, so a FIFO or symlink does no harm.
        let layers = self.tree.layers_for(request.header.pid);
        for _ in 0..CREATE_ATTEMPTS_MAX {
            match with_umask(record.umask, || layers.create(&entry, flags, mode)) {
                Ok((file, handle)) => {
                    deferred::assign_inode(&self.tree, &request.header, || layers.stat(&file));
                    self.cache.notify_peers(parent, Some(name));
                    return self
                        .open_files
                        .created((file, handle), flags, Some((parent, name)), reply);
                }
                Err(Errno::EXIST) if !asked.contains(OFlags::EXCL) => {}
                Err(errno) => return Err(errno),
            }
            self.assign_entry(request, &directory, name);
            let (inode, stat, cacheability) = match self.find(layers, parent, &directory, name) {
                Ok(found) => found,
                // Removed concurrently; retry.
                Err(Errno::NOENT) => continue,
                Err(errno) => return Err(errno),
            };
            let opened = match inode.identity.kind {
                libc::S_IFREG => self.open_files.open_inode(layers, &inode, record.flags),
                libc::S_IFDIR => Err(Errno::ISDIR),
                // `ESTALE` makes the node's kernel repeat the lookup, and follow or open the result.
                _ => Err(Errno::STALE),
            };
            match opened {
                Ok(open) => {
                    reply.record(&self.cache.entry(inode.id, &stat, cacheability, false));
                    reply.record(&open);
                    return Ok(());
                }
                Err(errno) => {
                    self.cache.forget_inode(inode.id, 1);
                    return Err(errno);
                }
            }
        }
        Err(Errno::STALE)
    }

    /// Gives the file at `name` the ID that the node has chosen, if it has deferred `request`.
    fn assign_entry(&self, request: &RequestCursor<'_>, directory: &PathDescriptor, name: &CStr) {
        let stat = || {
            self.tree
                .layers_for(request.header.pid)
                .stat_entry(&directory.entry(name))
        };
        deferred::assign_inode(&self.tree, &request.header, stat);
    }

    pub(super) fn symbolic_link(&self, request: &mut RequestCursor<'_>, reply: &mut Reply<'_>) -> Result<()> {
        let (name, target) = (request.name()?, request.text()?);
        let parent = request.header.inode;
        let directory = self.tree.descriptor(parent)?;
        self.tree
            .layers_for(request.header.pid)
            .make(&directory.entry(name), NewFile::Symlink(target))?;
        self.assign_entry(request, &directory, name);
        self.reply_created(parent, &directory, name, libc::S_IFLNK, reply)
    }

    pub(super) fn make_node(&self, request: &mut RequestCursor<'_>, reply: &mut Reply<'_>) -> Result<()> {
        let record: MakeNodeRequest = request.record()?;
        let name = request.name()?;
        let parent = request.header.inode;
        let directory = self.tree.descriptor(parent)?;
        let kind = match record.mode & libc::S_IFMT {
            0 => FileType::RegularFile,
            kind => FileType::from_raw_mode(kind),
        };
        let mode = Mode::from_raw_mode(record.mode & 0o7777);
        let (major, minor) = device_parts(record.device);
        let new = NewFile::Special(kind, mode, rustix::fs::makedev(major, minor));
        let layers = self.tree.layers_for(request.header.pid);
        with_umask(record.umask, || layers.make(&directory.entry(name), new))?;
        self.reply_created(parent, &directory, name, kind.as_raw_mode(), reply)
    }

    pub(super) fn make_directory(
        &self,
        request: &mut RequestCursor<'_>,
        reply: &mut Reply<'_>,
    ) -> Result<()> {
        let record: MakeDirectoryRequest = request.record()?;
        let name = request.name()?;
        let parent = request.header.inode;
        let directory = self.tree.descriptor(parent)?;
        let mode = Mode::from_raw_mode(record.mode & 0o7777);
        let layers = self.tree.layers_for(request.header.pid);
        with_umask(record.umask, || {
            layers.make(&directory.entry(name), NewFile::Directory(mode))
        })?;
        self.assign_entry(request, &directory, name);
        self.reply_created(parent, &directory, name, libc::S_IFDIR, reply)
    }

    /// Keeps a descriptor open for the file at `name`, which is about to be unlinked, since the node's kernel
    /// may still send requests for its inode.
    fn keep_reachable(&self, parent: u64, name: &CStr) -> Option<Arc<Inode>> {
        let inode = self.tree.inode_at((parent, name))?;
        self.tree.inodes.survive_unlink(inode, &self.tree.credentials)
    }

    /// Records that a guest has removed an inode's name from `directory`.
    fn unlinked(&self, inode: &Inode, directory: &PathDescriptor) {
        self.tree.inodes.unlinked(inode);
        if inode.awaits_removal() {
            // The node may hold an unused prefetched open.
            self.cache.invalidate(inode.id);
        }

        // Only root may ask for the quota of another user, such as the owner of `/tmp`.
        let owner = Some(self.tree.credentials.own()).filter(|(uid, _)| *uid != 0);
        if !inode.is_unwatchable() && !super::write_behind::has_room(directory, owner) {
            self.frees.note(inode);
        }
    }

    /// Gives the node time to close the files that it has removed from a directory on NFS.
    fn await_removals(&self, directory: u64) {
        let (files, begun) = (self.tree.inodes.children(directory, usize::MAX), Instant::now());
        while files.iter().any(|file| file.awaits_removal()) && begun.elapsed() < REMOVAL_WAIT_MAX {
            std::thread::sleep(REMOVAL_WAIT_MAX / 200);
        }
    }

    pub(super) fn remove(
        &self,
        request: &mut RequestCursor<'_>,
        flags: AtFlags,
        reply: &mut Reply<'_>,
    ) -> Result<()> {
        let name = request.name()?;
        let directory = self.tree.descriptor(request.header.inode)?;
        let kept = self.keep_reachable(request.header.inode, name);
        if let Some(inode) = kept.as_ref().filter(|inode| inode.is_shared()) {
            self.await_removals(inode.id);
        }

        self.tree
            .layers_for(request.header.pid)
            .remove(&directory.entry(name), flags)?;
        self.cache.notify_peers(request.header.inode, Some(name));
        if let Some(inode) = kept {
            self.unlinked(&inode, &directory);
            if let Some(file) = retained::offer(&self.tree, &self.cache, &inode) {
                reply.record(&file);
            }
        }
        Ok(())
    }

    pub(super) fn rename(&self, request: &mut RequestCursor<'_>) -> Result<()> {
        let record: RenameRequest = request.record()?;
        self.move_name(request, record.new_directory, RenameFlags::empty())
    }

    pub(super) fn rename2(&self, request: &mut RequestCursor<'_>) -> Result<()> {
        let record: Rename2Request = request.record()?;
        let flags = RenameFlags::from_bits_retain(record.flags);
        // Reject `RENAME_WHITEOUT`, which creates a device that is meaningful only to a mount at home.
        if !(RenameFlags::NOREPLACE | RenameFlags::EXCHANGE).contains(flags) {
            return Err(Errno::INVAL);
        }
        self.move_name(request, record.new_directory, flags)
    }

    pub(super) fn move_name(
        &self,
        request: &mut RequestCursor<'_>,
        new_parent: u64,
        flags: RenameFlags,
    ) -> Result<()> {
        let (old, new) = (request.name()?, request.name()?);
        let old_parent = request.header.inode;
        let old_directory = self.tree.descriptor(old_parent)?;
        let new_directory = self.tree.descriptor(new_parent)?;

        let replaced = if flags.is_empty() {
            self.keep_reachable(new_parent, new)
        } else {
            None
        };

        // A number identifies the file best after the rename, but a name only before.
        let (from, to) = ((old_parent, old), (new_parent, new));
        let is_by_name = self.tree.has_ambiguous_numbers(old_parent);
        let moves = [
            Some((from, to)),
            flags.contains(RenameFlags::EXCHANGE).then_some((to, from)),
        ];
        let moves = moves.map(|it| it.map(|(from, to)| (is_by_name.then(|| self.tree.inode_at(from)), to)));

        self.tree.layers_for(request.header.pid).rename(
            &old_directory.entry(old),
            &new_directory.entry(new),
            flags,
        )?;

        self.cache.notify_peers(old_parent, Some(old));
        self.cache.notify_peers(new_parent, Some(new));
        if let Some(inode) = replaced {
            self.unlinked(&inode, &new_directory);
        }
        for (named, to) in moves.into_iter().flatten() {
            if let Some(inode) = named.unwrap_or_else(|| self.tree.inode_at(to)) {
                self.tree.renamed(&inode, to);
                inode.own_changes.note();
                inode.other_names.lock().remove(from);
            }
        }
        Ok(())
    }

    pub(super) fn link(
        &self,
        sources: &LinkSources,
        request: &mut RequestCursor<'_>,
        reply: &mut Reply<'_>,
    ) -> Result<()> {
        let record: LinkRequest = request.record()?;
        let name = request.name()?;
        let parent = request.header.inode;
        let old_inode = self.tree.inodes.get(record.old_inode)?;
        let directory = self.tree.descriptor(parent)?;
        let (layers, entry) = (self.tree.layers_for(request.header.pid), directory.entry(name));
        match links_source(&request.header) {
            true => sources.link(layers, &old_inode, &entry)?,
            false => layers.link(&self.tree.descriptor_of(&old_inode)?.file, &entry)?,
        }
        self.cache.notify_peers(old_inode.id, None);
        lost_names::check(&self.tree, &self.cache, &old_inode);
        self.reply_created(parent, &directory, name, old_inode.identity.kind, reply)
    }
}

/// Opens a pipe by the target text of its link in `directory`, the `/proc/PID/fd` of a process at home.
fn open_pipe(directory: &Arc<PathDescriptor>, name: &CStr) -> Option<OwnedFd> {
    if !name.to_bytes().starts_with(b"pipe:[")
        || rustix::fs::fstatfs(&**directory).ok()?.f_type != rustix::fs::PROC_SUPER_MAGIC
    {
        return None;
    }

    let open =
        |name: &CStr, flags| rustix::fs::openat(&**directory, name, flags | OFlags::CLOEXEC, Mode::empty());
    let links = open(c".", OFlags::DIRECTORY)
        .and_then(rustix::fs::Dir::new)
        .ok()?;
    let link = links.flatten().find(|link| {
        rustix::fs::readlinkat(&**directory, link.file_name(), Vec::new())
            .is_ok_and(|target| *target == *name)
    })?;
    open(link.file_name(), OFlags::PATH).ok()
}

/// Opens a namespace by the target text of a `/proc/PID/ns` link, such as `net:[4026531840]`. Home's kernel
/// follows these magic links directly, but the node's kernel looks up the text as a name in the same
/// directory.
fn open_namespace(directory: &Arc<PathDescriptor>, name: &CStr) -> Option<OwnedFd> {
    let (link, number) = name.to_str().ok()?.strip_suffix(']')?.split_once(":[")?;
    // Elsewhere, the link could be one that a guest has made.
    if rustix::fs::fstatfs(&**directory).ok()?.f_type != rustix::fs::PROC_SUPER_MAGIC {
        return None;
    }
    let flags = OFlags::PATH | OFlags::CLOEXEC;
    let found = rustix::fs::openat(&**directory, link, flags, Mode::empty()).ok()?;
    let is_namespace = rustix::fs::fstatfs(&found).ok()?.f_type as u32 == NSFS;
    let stat = stat_descriptor(&found).ok()?;
    (is_namespace && number.parse() == Ok(stat.stx_ino)).then_some(found)
}
