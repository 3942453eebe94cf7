//! Decides whether to defer a request, builds the reply, and updates the node's caches as if home had replied.

use std::time::Instant;

use afield_abi::fuse::{
    Attributes, AttributesReply, CreateRequest, EntryReply, Opcode, OpenReply, RequestHeader,
    SetAttributesRequest, open_reply_flag, set_flag,
};
use afield_abi::repositories::is_marker;
use afield_link::deferred::{DEFERRED, Scope, assigned_id};
use afield_link::invalidation::FOREVER_SECONDS;
use afield_linux::{Errno, Pid};
use zerocopy::IntoBytes;

use super::{Unconfirmed, is_ordinary, keeps_access};
use crate::fs::coherent::Coherence;
use crate::fs::coherent::async_setattr::attributes_after;
use crate::fs::coherent::effects::{ReplyEffect, note_entry, reply_effect};
use crate::fs::coherent::kernel_cache::Contents;
use crate::fs::coherent::opens::HandleToClose;
use crate::fs::coherent::prefetch::HomeResource;
use crate::fs::coherent::query_cache::InodeQuery;
use crate::fs::coherent::state::{CAPABILITIES, State};
use crate::fs::coherent::touched::Modifications;
use crate::fs::connections::connection_of;
use crate::fs::{Request, lock, prefetch};
use crate::session::Shared;

/// Maximum number of deferred requests that home has not confirmed yet. At this limit, guests wait for home's reply.
const UNCONFIRMED_MAX: usize = 1024;

/// Maximum number of open files that were created without waiting for home. Each takes descriptors at home,
/// and a program that keeps all its files open must be able to get `EMFILE`.
const OPEN_MAX: usize = 32;

/// Returns the name and mode of the file that a `CREATE` request makes, if it has the same result whether or not
/// another process takes the name first.
fn replacing_creation<'a>(request: &'a Request<'_>) -> Option<(&'a [u8], u32)> {
    let create: CreateRequest = request.record().ok()?;
    let name = request
        .body()
        .get(size_of::<CreateRequest>()..)?
        .split(|byte| *byte == 0)
        .next()?;
    let (flags, mode) = (create.flags as i32, libc::S_IFREG | create.mode & !create.umask);

    let replaces = flags & (libc::O_EXCL | libc::O_TRUNC) == libc::O_TRUNC;
    let writes_behind = flags & libc::O_ACCMODE != libc::O_RDONLY
        && flags & (libc::O_APPEND | libc::O_DIRECT | libc::O_SYNC) == 0;
    // The loser of a race could not open a file that its owner may not write.
    let is_plain = mode & 0o7600 == 0o600;
    (replaces && writes_behind && is_plain && is_ordinary(name) && !is_marker(name)).then_some((name, mode))
}

/// The state for answering one FUSE request before home has executed it. The node's file caches stay locked
/// meanwhile.
///
/// The methods return the body of the FUSE reply, or `None` if the guest must wait for home.
struct Deferral<'a> {
    state: &'a mut State,
    /// The first process of the requester's job.
    job: Pid,
    /// The names and inodes that the request modifies.
    touched: &'a Modifications,
    /// The header to put on this FUSE request when it is sent to home.
    header: RequestHeader,
    now: Instant,
    /// The inode references and file handles to release at home once the caches are unlocked. They belonged
    /// to cache entries that this FUSE request invalidated.
    resources: Vec<HomeResource>,
    handles: Vec<HandleToClose>,
}

impl Deferral<'_> {
    fn create(&mut self, request: &Request<'_>, scope: Scope) -> Option<Vec<u8>> {
        let (name, mode) = replacing_creation(request)?;
        let (directory, inode) = (self.header.inode, assigned_id(&self.header));
        // Home can report the removal of a directory only while the node has cached its name.
        let is_named = !self.state.kernel_cache.parents(directory).is_empty();
        let parent = self.state.creations.tree.recent(directory, self.now)?;
        let lease_until = parent.lease_until;
        // In any other directory, a process at home may be about to take the name for a link, or to clean up.
        let is_private = parent.creator == Some(self.job) || scope == Scope::OwnNames;
        if self.now >= lease_until || !is_named || !is_private {
            return None;
        }

        let attributes = Attributes {
            inode,
            mode,
            size: 0,
            links: 1,
            uid: self.header.uid,
            gid: self.header.gid,
            ..parent.attributes
        };
        self.commit(request, Some(inode))?;

        let state = &mut *self.state;
        let tree = &mut state.creations.tree;
        tree.set_name(directory, name, true);
        tree.insert_new((directory, inode), self.job, attributes, lease_until);

        let mut entry = EntryReply {
            inode,
            entry_valid: FOREVER_SECONDS,
            attributes,
            ..EntryReply::default()
        };
        note_entry(&mut state.kernel_cache, directory, Some(name), &mut entry, false);
        entry.entry_valid = 0;
        state
            .kernel_cache
            .add_connection(inode, connection_of(request.header.unique));

        state.attributes.set(inode, &attributes, self.now);
        let (query, generation) = (InodeQuery::Extended(CAPABILITIES.into()), state.answers.now());
        state.answers.learn(inode, query, Errno::ENODATA, generation);
        state.kernel_cache.opened(inode, Contents::Pages);
        state.new_files.begin(inode);

        let open = OpenReply {
            handle: inode,
            open_flags: open_reply_flag::KEEP_CACHE | open_reply_flag::BEHIND,
            backing: 0,
        };
        Some([entry.as_bytes(), open.as_bytes()].concat())
    }

    /// Returns the inode of the entry `name` in the request's directory, if the job has created it.
    fn own_entry(&mut self, name: &[u8]) -> Option<u64> {
        let (directory, tree) = (self.header.inode, &mut self.state.creations.tree);
        let inode = self.state.kernel_cache.cached_entry(directory, name)?;
        tree.recent(directory, self.now)?;
        tree.own(inode, self.job, self.now).map(|_| inode)
    }

    fn remove(&mut self, shared: &Shared, request: &Request<'_>) -> Option<Vec<u8>> {
        let (directory, name) = (self.header.inode, request.name().ok()?);
        let inode = self.own_entry(name)?;
        let new = self.state.creations.tree.recent(inode, self.now)?;
        // Home's reply may allow the node to keep the data of a file that is about to be mapped.
        if new.names.values().any(|may_exist| *may_exist) || shared.files.write_behind.is_mappable(inode) {
            return None;
        }

        self.commit(request, None)?;
        self.handles = self.state.opens.invalidate(inode);
        self.state.kernel_cache.removed(directory, name);
        self.state.creations.tree.set_name(directory, name, false);
        self.state.creations.tree.remove(inode);
        Some(Vec::new())
    }

    fn rename(&mut self, request: &Request<'_>) -> Option<Vec<u8>> {
        let ReplyEffect::Moved { old, to, new, .. } = reply_effect(request) else {
            return None;
        };
        let (from, inode) = (self.header.inode, self.own_entry(&old)?);
        let tree = &mut self.state.creations.tree;
        let is_same_mount = tree.recent(from, self.now)?.origin == tree.recent(to, self.now)?.origin;
        let is_directory = tree.recent(inode, self.now)?.attributes.mode & libc::S_IFMT == libc::S_IFDIR;
        // Replacing a file can fail, as in a sticky directory.
        let is_free = self.state.kernel_cache.cached_entry(to, &new) == Some(0);
        if is_directory || !is_same_mount || !is_free || !is_ordinary(&new) || is_marker(&new) {
            return None;
        }

        let attributes = self.state.attributes.for_page_cache(inode, self.now);
        self.commit(request, None)?;
        let state = &mut *self.state;
        state.kernel_cache.moved((from, &old), (to, &new), false);
        state.creations.tree.set_name(from, &old, false);
        state.creations.tree.set_name(to, &new, true);
        if let Some(attributes) = attributes {
            state.attributes.set(inode, &attributes, self.now);
        }
        Some(Vec::new())
    }

    fn set_attributes(&mut self, request: &Request<'_>) -> Option<Vec<u8>> {
        let (inode, set) = (self.header.inode, request.record::<SetAttributesRequest>().ok()?);
        let new = self.state.creations.tree.own(inode, self.job, self.now)?;
        let kind = new.attributes.mode & libc::S_IFMT;
        let before = match kind {
            _ if set.valid & set_flag::HANDLE != 0 => return None,
            libc::S_IFDIR => keeps_access(&set).then_some(new.attributes)?,
            libc::S_IFLNK if set.valid & set_flag::MODE != 0 => return None,
            _ => self.state.attributes.for_page_cache(inode, self.now)?,
        };
        let attributes = attributes_after(&self.header, &before, &set, &self.state.accepted_owners)?;

        new.attributes = attributes;
        self.commit(request, None)?;
        self.handles = self.state.opens.invalidate(inode);
        self.state.answers.invalidate_for(Opcode::SetAttributes, inode);
        if kind != libc::S_IFDIR {
            self.state.attributes.set(inode, &attributes, self.now);
        }

        Some(
            AttributesReply {
                attributes,
                ..AttributesReply::default()
            }
            .as_bytes()
            .to_vec(),
        )
    }

    /// Records a FUSE request as answered by the node but not yet confirmed by home. Also invalidates the
    /// cache entries for the names and inodes that the request modifies. Returns `None`, having done nothing, if
    /// the request must wait for home after all.
    fn commit(&mut self, request: &Request<'_>, created: Option<u64>) -> Option<()> {
        let state = &mut *self.state;
        let touched = self.touched;
        let changes_names = request.opcode.changes_names();
        if changes_names && state.is_being_read(touched) {
            return None;
        }

        self.resources = state.touch(touched);
        // Prefetched replies that are on their way do not reflect this request.
        for inode in touched.inodes() {
            match changes_names {
                true => state.prefetched.begin_change(inode),
                false => self.resources.extend(state.prefetched.mark_modified(inode)),
            }
        }

        let unconfirmed = Unconfirmed {
            changed: touched.inodes().collect(),
            changes_names,
            created,
            changes: state.changes,
        };
        state
            .creations
            .unconfirmed
            .insert(self.header.unique, unconfirmed);
        Some(())
    }
}

impl State {
    /// Returns whether home has yet to reply to a request for names or attributes that `touched` changes. The
    /// kernel would cache the old state if it arrived after the change.
    fn is_being_read(&self, touched: &Modifications) -> bool {
        let is_above = |inode: u64| {
            let mut directories = touched.names().iter().map(|(directory, _)| *directory);
            directories.any(|directory| self.kernel_cache.parents(directory).contains(&inode))
        };
        self.sent.values().any(|sent| match (sent.opcode, &sent.effect) {
            (Opcode::GetAttributes | Opcode::Statx, _) => touched.inodes().any(|inode| inode == sent.inode),
            (Opcode::Lookup, ReplyEffect::Entry(Some(name))) => {
                is_above(sent.inode) || touched.names().contains(&(sent.inode, name.clone()))
            }
            (Opcode::ReadDirectoryPlus, _) => is_above(sent.inode),
            _ => false,
        })
    }
}

impl Coherence {
    /// Returns whether [`Self::defer`] must see requests of this kind.
    pub fn is_deferrable(opcode: Opcode) -> bool {
        use Opcode::{Create, MakeDirectory, RemoveDirectory, Rename, SetAttributes, Unlink};
        matches!(
            opcode,
            Create | MakeDirectory | Unlink | RemoveDirectory | Rename | SetAttributes
        )
    }

    /// Tries to answer a change by guest `pid` of `job` without waiting for home. On success, returns the body of
    /// the FUSE reply, and rewrites `request` for sending to home. Returns `None` if the guest must wait.
    pub fn defer(
        &self,
        shared: &Shared,
        request: &mut Request<'_>,
        pid: Pid,
        (job, scope): (Pid, Scope),
    ) -> Option<Vec<u8>> {
        if scope == Scope::Nothing || !self.has_service_credentials(&request.header) {
            return None;
        }

        let (inode, now) = (request.header.inode, Instant::now());
        let is_open = shared.files.write_behind.knows(inode, inode);
        let is_at_limit =
            request.opcode == Opcode::Create && shared.files.write_behind.deferred_count() >= OPEN_MAX;
        let is_retained = shared.files.home.retained.has(inode);

        let mut state = lock(&self.state);
        let touched = Modifications::by(request, &reply_effect(request), &state.kernel_cache);
        let must_wait = is_at_limit
            || is_retained
            || state.creations.is_out_of_order
            || state.creations.unconfirmed.len() >= UNCONFIRMED_MAX;

        let header = RequestHeader {
            unique: self.new_request_id(),
            pid,
            padding: DEFERRED,
            ..request.header
        };
        let mut deferral = Deferral {
            state: &mut state,
            job,
            touched: &touched,
            header,
            now,
            resources: Vec::new(),
            handles: Vec::new(),
        };
        let body = match request.opcode {
            _ if must_wait => None,
            Opcode::Create => deferral.create(request, scope),
            // Changes to an open file are sent like its writes, which need no reply.
            Opcode::SetAttributes if !is_open => deferral.set_attributes(request),
            _ if scope < Scope::OwnNames => None,
            Opcode::Unlink | Opcode::RemoveDirectory => deferral.remove(shared, request),
            Opcode::Rename => deferral.rename(request),
            _ => None,
        };

        let Deferral {
            resources, handles, ..
        } = deferral;
        if body.is_none() {
            let State { creations, sent, .. } = &mut *state;
            if matches!(request.opcode, Opcode::Create | Opcode::MakeDirectory) {
                creations.creators.retain(|unique, _| sent.contains_key(unique));
                creations.creators.insert(request.header.unique, job);
            }
            return None;
        }
        drop(state);
        self.close(shared, handles);
        prefetch::release(shared, resources);
        request.bytes[..size_of::<RequestHeader>()].copy_from_slice(header.as_bytes());
        body
    }
}
