//! Decides whether to defer a request, builds the reply, and updates the node's caches as if home had replied.

use std::time::Instant;

use afield_abi::fuse::{
    Attributes, AttributesReply, CreateRequest, EntryReply, Opcode, OpenReply, RequestHeader,
    SetAttributesRequest, open_reply_flag, set_flag,
};
use afield_abi::repositories::is_marker;
use afield_fuse::connections::connection_of;
use afield_fuse::kernel_cache::Contents;
use afield_link::deferred::{DEFERRED, Scope, assigned_id};
use afield_link::invalidation::FOREVER_SECONDS;
use afield_link::post_op::PostOpAttributes;
use afield_linux::{Errno, Pid};
use zerocopy::IntoBytes;

use super::Client;
use super::stages::{Exchange, Step};
use crate::attribute_changes::attributes_after;
use crate::caches::creations::{Unconfirmed, is_ordinary, keeps_access};
use crate::caches::effects::{ReplyEffect, note_entry, reply_effect};
use crate::caches::opens::HandleToClose;
use crate::caches::prefetch::HomeResource;
use crate::caches::query_cache::InodeQuery;
use crate::caches::touched::Modifications;
use crate::caches::{CAPABILITIES, Caches};
use crate::request::{Request, encode};
use crate::table::{Entry, PendingOpen, Table};
use crate::write_behind::WriteBehind;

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

/// The state for answering one FUSE request before home has executed it.
///
/// The methods return the body of the FUSE reply, or `None` if the guest must wait for home.
struct Deferral<'a> {
    caches: &'a mut Caches,
    table: &'a mut Table,
    /// The first process of the requester's job.
    job: Pid,
    /// The names and inodes that the request modifies.
    touched: &'a Modifications,
    /// The header to put on this FUSE request when it is sent to home.
    header: RequestHeader,
    now: Instant,
    /// The inode references and file handles of the cache entries that the request has invalidated.
    resources: Vec<HomeResource>,
    handles: Vec<HandleToClose>,
}

impl Deferral<'_> {
    fn create(&mut self, request: &Request<'_>, scope: Scope) -> Option<Vec<u8>> {
        let (name, mode) = replacing_creation(request)?;
        let (directory, inode) = (self.header.inode, assigned_id(&self.header));
        // Home can report the removal of a directory only while the node has cached its name.
        let is_named = !self.caches.kernel_cache.parents(directory).is_empty();
        let parent = self.caches.creations.tree.recent(directory, self.now)?;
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

        let caches = &mut *self.caches;
        let tree = &mut caches.creations.tree;
        tree.set_name(directory, name, true);
        tree.insert_new((directory, inode), self.job, attributes, lease_until);

        let mut entry = EntryReply {
            inode,
            entry_valid: FOREVER_SECONDS,
            attributes,
            ..EntryReply::default()
        };
        note_entry(&mut caches.kernel_cache, directory, Some(name), &mut entry, false);
        entry.entry_valid = 0;
        caches
            .kernel_cache
            .add_connection(inode, connection_of(request.header.unique));

        caches.attributes.set(inode, &attributes, self.now);
        let (query, generation) = (InodeQuery::Extended(CAPABILITIES.into()), caches.answers.now());
        caches.answers.learn(inode, query, Errno::ENODATA, generation);
        caches.kernel_cache.opened(inode, Contents::Pages);
        caches.new_files.begin(inode);

        let open = OpenReply {
            handle: inode,
            open_flags: open_reply_flag::KEEP_CACHE | open_reply_flag::BEHIND,
            backing: 0,
        };
        Some([entry.as_bytes(), open.as_bytes()].concat())
    }

    /// Returns the inode of the entry `name` in the request's directory, if the job has created it.
    fn own_entry(&mut self, name: &[u8]) -> Option<u64> {
        let (directory, tree) = (self.header.inode, &mut self.caches.creations.tree);
        let inode = self.caches.kernel_cache.cached_entry(directory, name)?;
        tree.recent(directory, self.now)?;
        tree.own(inode, self.job, self.now).map(|_| inode)
    }

    fn remove(&mut self, write_behind: &WriteBehind, request: &Request<'_>) -> Option<Vec<u8>> {
        let (directory, name) = (self.header.inode, request.name().ok()?);
        let inode = self.own_entry(name)?;
        let new = self.caches.creations.tree.recent(inode, self.now)?;
        // Home's reply may allow the node to keep the data of a file that is about to be mapped.
        if new.names.values().any(|may_exist| *may_exist) || write_behind.is_mappable(inode) {
            return None;
        }

        self.commit(request, None)?;
        self.handles = self.caches.opens.invalidate(inode);
        self.caches.kernel_cache.removed(directory, name);
        self.caches.creations.tree.set_name(directory, name, false);
        self.caches.creations.tree.remove(inode);
        Some(Vec::new())
    }

    fn rename(&mut self, request: &Request<'_>) -> Option<Vec<u8>> {
        let ReplyEffect::Moved { old, to, new, .. } = reply_effect(request) else {
            return None;
        };
        let (from, inode) = (self.header.inode, self.own_entry(&old)?);
        let tree = &mut self.caches.creations.tree;
        let is_same_mount = tree.recent(from, self.now)?.origin == tree.recent(to, self.now)?.origin;
        let is_directory = tree.recent(inode, self.now)?.attributes.mode & libc::S_IFMT == libc::S_IFDIR;
        // Replacing a file can fail, as in a sticky directory.
        let is_free = self.caches.kernel_cache.cached_entry(to, &new) == Some(0);
        if is_directory || !is_same_mount || !is_free || !is_ordinary(&new) || is_marker(&new) {
            return None;
        }

        let attributes = self.caches.attributes.for_page_cache(inode, self.now);
        self.commit(request, None)?;
        let caches = &mut *self.caches;
        caches.kernel_cache.moved((from, &old), (to, &new), false);
        caches.creations.tree.set_name(from, &old, false);
        caches.creations.tree.set_name(to, &new, true);
        if let Some(attributes) = attributes {
            caches.attributes.set(inode, &attributes, self.now);
        }
        Some(Vec::new())
    }

    fn set_attributes(&mut self, request: &Request<'_>) -> Option<Vec<u8>> {
        let (inode, set) = (self.header.inode, request.record::<SetAttributesRequest>().ok()?);
        let new = self.caches.creations.tree.own(inode, self.job, self.now)?;
        let kind = new.attributes.mode & libc::S_IFMT;
        let before = match kind {
            _ if set.valid & set_flag::HANDLE != 0 => return None,
            libc::S_IFDIR => keeps_access(&set).then_some(new.attributes)?,
            libc::S_IFLNK if set.valid & set_flag::MODE != 0 => return None,
            _ => self.caches.attributes.for_page_cache(inode, self.now)?,
        };
        let attributes = attributes_after(&self.header, &before, &set, &self.caches.accepted_owners)?;

        new.attributes = attributes;
        self.commit(request, None)?;
        self.handles = self.caches.opens.invalidate(inode);
        self.caches.answers.invalidate_for(Opcode::SetAttributes, inode);
        if kind != libc::S_IFDIR {
            self.caches.attributes.set(inode, &attributes, self.now);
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
        let caches = &mut *self.caches;
        let touched = self.touched;
        let changes_names = request.opcode.changes_names();
        if changes_names && is_being_read(self.table, caches, touched) {
            return None;
        }

        self.resources = caches.touch(touched);
        // Prefetched replies that are on their way do not reflect this request.
        for inode in touched.inodes() {
            match changes_names {
                true => caches.prefetched.begin_change(inode),
                false => self.resources.extend(caches.prefetched.mark_modified(inode)),
            }
        }

        let unconfirmed = Unconfirmed {
            changed: touched.inodes().collect(),
            changes_names,
            created,
            changes: caches.changes,
        };
        self.table
            .insert(self.header.unique, Entry::Deferred(unconfirmed));
        Some(())
    }
}

/// Returns whether home has yet to reply to a request for names or attributes that `touched` changes. The kernel would
/// cache the old state if it arrived after the change.
fn is_being_read(table: &Table, caches: &Caches, touched: &Modifications) -> bool {
    let is_above = |inode: u64| {
        let mut directories = touched.names().iter().map(|(directory, _)| *directory);
        directories.any(|directory| caches.kernel_cache.parents(directory).contains(&inode))
    };
    table.in_flight().any(|sent| match (sent.opcode, &sent.effect) {
        (Opcode::GetAttributes | Opcode::Statx, _) => touched.inodes().any(|inode| inode == sent.inode),
        (Opcode::Lookup, ReplyEffect::Entry(Some(name))) => {
            is_above(sent.inode) || touched.names().contains(&(sent.inode, name.clone()))
        }
        (Opcode::ReadDirectoryPlus, _) => is_above(sent.inode),
        _ => false,
    })
}

impl Client {
    /// Answers a change, and sends it home without waiting.
    pub(super) fn defer(&mut self, exchange: &mut Exchange<'_, '_>) -> Option<Step> {
        let caller = exchange
            .context
            .caller
            .filter(|caller| caller.scope != Scope::Nothing)?;
        let (request, inode) = (&exchange.request, exchange.inode());
        let must_wait = !self.has_service_credentials(&request.header)
            || exchange.context.is_retained
            || self.caches.creations.is_out_of_order
            || self.table.deferred_count() >= UNCONFIRMED_MAX;
        if must_wait {
            return None;
        }

        let header = RequestHeader {
            unique: self.table.new_id(),
            pid: caller.pid,
            padding: DEFERRED,
            ..request.header
        };
        let touched = Modifications::by(request, &reply_effect(request), &self.caches.kernel_cache);
        let mut deferral = Deferral {
            caches: &mut self.caches,
            table: &mut self.table,
            job: caller.job,
            touched: &touched,
            header,
            now: self.now,
            resources: Vec::new(),
            handles: Vec::new(),
        };
        let mut body = match request.opcode {
            Opcode::Create if self.write_behind.deferred_count() < OPEN_MAX => {
                deferral.create(request, caller.scope)
            }
            // Changes to an open file are sent like its writes, which need no reply.
            Opcode::SetAttributes if !self.write_behind.knows(inode, inode) => {
                deferral.set_attributes(request)
            }
            _ if caller.scope < Scope::OwnNames => None,
            Opcode::Unlink | Opcode::RemoveDirectory => deferral.remove(&self.write_behind, request),
            Opcode::Rename => deferral.rename(request),
            _ => None,
        }?;

        let Deferral {
            resources, handles, ..
        } = deferral;
        self.close(handles);
        self.release(resources);
        self.outbox.push_back(encode(header, &[request.body()]));
        if let (Opcode::Create, Ok(CreateRequest { flags, .. })) = (request.opcode, request.record()) {
            let how = PendingOpen::new(Opcode::Create, flags, self.now);
            self.opened((Opcode::Create, inode), &how, &mut body);
        }
        exchange.answer(&body)
    }

    /// Handles home's reply to a deferred request, with the real attributes in `all`. Failures and unexpected results
    /// need no handling here, because home sends invalidations for them.
    pub(super) fn confirm_deferred(
        &mut self,
        request: &Unconfirmed,
        all: &[PostOpAttributes],
        passing: bool,
    ) {
        if request.changes_names {
            self.caches.creations.confirmed.extend(&request.changed);
            self.caches.note_order(passing);
        } else if !passing {
            for &inode in &request.changed {
                self.resume_prefetch(inode, request.changes);
            }
        }

        let (caches, now) = (&mut self.caches, self.now);
        for after in all {
            let (inode, number) = (after.inode, after.attributes.inode);
            if request.created == Some(inode) {
                if let Some(new) = caches.creations.tree.recent(inode, now) {
                    new.attributes.inode = number;
                }
                if let Some(mut predicted) = caches.attributes.for_page_cache(inode, now) {
                    predicted.inode = number;
                    caches.attributes.set(inode, &predicted, now);
                    caches.births.learn_after(after);
                }
            } else if request.created.is_some() {
                caches.creations.update_lease(after, now);
            }
            if !passing && caches.is_fresh(inode, request.changes) {
                caches.cache_post_op(after, (request.changes, now));
            }
        }
    }

    /// Accepts prefetched replies about `inode` again, now that home has confirmed a request that was sent at the
    /// logical time `sent_at`. The confirmation must have arrived in order, or stale replies may still be queued.
    pub(super) fn resume_prefetch(&mut self, inode: u64, sent_at: u64) {
        if self.caches.is_fresh(inode, sent_at) {
            self.caches.prefetched.forgotten(inode);
            self.contents
                .iter_mut()
                .for_each(|contents| contents.confirm_written(inode));
        }
    }
}
