//! Decides whether to predict a request, builds the reply, and updates the node's caches as if home had replied.

use std::sync::Arc;
use std::time::Instant;

use afield_abi::fuse::{
    Attributes, AttributesReply, CopyRange64Reply, CopyRangeRequest, CreateRequest, EntryReply,
    MakeDirectoryRequest, Opcode, OpenReply, OpenRequest, RequestHeader, SetAttributesRequest, WriteReply,
    open_reply_flag, set_flag,
};
use afield_abi::repositories::is_marker;
use afield_guests::speculation::{History, Speculation};
use afield_link::deferred::{COPY_BYTES_MAX, DEFERRED, assigned_id};
use afield_link::invalidation::FOREVER_SECONDS;
use afield_linux::{Errno, Pid};
use zerocopy::IntoBytes;

use super::{NAME_BYTES_MAX, Unconfirmed, is_ordinary, keeps_access};
use crate::fs::coherent::Coherence;
use crate::fs::coherent::async_setattr::attributes_after;
use crate::fs::coherent::effects::{ReplyEffect, note_entry, reply_effect};
use crate::fs::coherent::file_handles::translate;
use crate::fs::coherent::kernel_cache::Contents;
use crate::fs::coherent::opens::HandleToClose;
use crate::fs::coherent::prefetch::HomeResource;
use crate::fs::coherent::query_cache::InodeQuery;
use crate::fs::coherent::state::{CAPABILITIES, State};
use crate::fs::coherent::touched::Modifications;
use crate::fs::connections::connection_of;
use crate::fs::{Request, lock, prefetch};
use crate::session::Shared;

/// Maximum number of predictions that home has not confirmed yet. At this limit, guests wait for home's reply.
const UNCONFIRMED_MAX: usize = 1024;

/// Maximum number of open files that were created without waiting for home. Each takes descriptors at home,
/// and a program that keeps all its files open must be able to get `EMFILE`.
const OPEN_MAX: usize = 32;

/// Number of changes that a job must make before an exclusive creation is predicted. Until then, processes that
/// compete for the same names have time to show themselves, and a job that makes few changes gains little.
const CHANGES_MIN: u32 = 8;

/// Number of changes after which a job predicts no more, well before they can fill its undo log.
const CHANGES_MAX: u32 = 200_000;

/// The parameters of a `CREATE`, `MKDIR` or `SYMLINK` request.
struct Creation<'a> {
    name: &'a [u8],
    /// The file type and permissions, after applying the umask.
    mode: u32,
    size: u64,
    /// Whether the request fails if the name exists.
    is_exclusive: bool,
}

impl<'a> Creation<'a> {
    /// Parses a `CREATE`, `MKDIR` or `SYMLINK` request. Returns `None` if the node cannot predict its
    /// success, as with a setuid mode.
    fn of(request: &'a Request<'_>) -> Option<Self> {
        let text = |offset: usize| request.body().get(offset..)?.split(|byte| *byte == 0).next();
        let (mut size, mut is_exclusive) = (0, true);

        let (name, mode) = match request.opcode {
            Opcode::Create => {
                let create: CreateRequest = request.record().ok()?;
                let flags = create.flags as i32;
                if flags & (libc::O_APPEND | libc::O_DIRECT | libc::O_SYNC) != 0 {
                    return None;
                }
                // Otherwise the guest would get the contents of a file that another process creates first.
                if flags & libc::O_ACCMODE == libc::O_RDONLY || flags & (libc::O_EXCL | libc::O_TRUNC) == 0 {
                    return None;
                }
                is_exclusive = flags & libc::O_EXCL != 0;
                (
                    text(size_of::<CreateRequest>())?,
                    libc::S_IFREG | create.mode & !create.umask,
                )
            }
            Opcode::MakeDirectory => {
                let make: MakeDirectoryRequest = request.record().ok()?;
                let mode = Some(make.mode & !make.umask).filter(|mode| mode & 0o700 == 0o700)?;
                (text(size_of::<MakeDirectoryRequest>())?, libc::S_IFDIR | mode)
            }
            _ => {
                let name = text(0)?;
                size = text(name.len() + 1)
                    .filter(|target| target.len() <= NAME_BYTES_MAX)?
                    .len() as u64;
                (name, libc::S_IFLNK | 0o777)
            }
        };

        (is_ordinary(name) && !is_marker(name) && mode & 0o7000 == 0).then_some(Self {
            name,
            mode,
            size,
            is_exclusive,
        })
    }
}

/// Returns whether `name` looks like that of a lock file, such as git's `index.lock`. Competition for it is
/// likely, and waiting is cheaper than a rerun.
fn is_lock_name(name: &[u8]) -> bool {
    let name = name.to_ascii_lowercase();
    ["lock", ".lck", ".pid"]
        .iter()
        .any(|suffix| name.ends_with(suffix.as_bytes()))
}

/// Returns whether a request opens an existing file in order to change it.
fn opens_for_writing(request: &Request<'_>) -> bool {
    let writes = |open: OpenRequest| open.flags as i32 & (libc::O_ACCMODE | libc::O_TRUNC) != 0;
    request.opcode == Opcode::Open && request.record().is_ok_and(writes)
}

/// The state for answering one FUSE request before home has executed it. The node's file caches stay locked
/// meanwhile.
///
/// The methods return the body of the FUSE reply, or `None` if the guest must wait for home.
struct Deferral<'a> {
    state: &'a mut State,
    job: &'a Arc<Speculation>,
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
    fn create(&mut self, request: &Request<'_>, history: &History) -> Option<Vec<u8>> {
        let Creation {
            name,
            mode,
            size,
            is_exclusive,
        } = Creation::of(request)?;

        let (directory, inode) = (self.header.inode, assigned_id(&self.header));
        let parent = self.state.creations.tree.recent(directory, self.now)?;
        let lease_until = parent.lease_until;
        let is_uncontested = match parent.is_created_by(self.job) {
            true => history.changes >= CHANGES_MIN && !parent.names.contains_key(name),
            false => {
                history.changes == 0
                    && mode == libc::S_IFREG | 0o600
                    && parent.attributes.mode & libc::S_ISVTX != 0
            }
        };
        let may_race = is_uncontested && !history.is_conspicuous && !is_lock_name(name);
        if self.now >= lease_until || is_exclusive && !may_race {
            return None;
        }

        let is_directory = request.opcode == Opcode::MakeDirectory;
        let attributes = Attributes {
            inode,
            mode,
            size,
            links: if is_directory { 2 } else { 1 },
            uid: self.header.uid,
            gid: self.header.gid,
            ..parent.attributes
        };
        self.commit(request, Some(inode))?;

        let state = &mut *self.state;
        let tree = &mut state.creations.tree;
        tree.set_name(directory, name, true);
        tree.insert(inode, Some(self.job), attributes, lease_until);

        let mut entry = EntryReply {
            inode,
            entry_valid: FOREVER_SECONDS,
            attributes,
            ..EntryReply::default()
        };
        note_entry(&mut state.kernel_cache, directory, Some(name), &mut entry, false);
        state
            .kernel_cache
            .add_connection(inode, connection_of(request.header.unique));
        if !is_directory {
            entry.entry_valid = 0;
            state.attributes.set(inode, &attributes, self.now);
            let (query, generation) = (InodeQuery::Extended(CAPABILITIES.into()), state.answers.now());
            state.answers.learn(inode, query, Errno::ENODATA, generation);
        }

        let mut body = entry.as_bytes().to_vec();
        if request.opcode == Opcode::Create {
            state.kernel_cache.opened(inode, Contents::Pages);
            state.new_files.begin(inode);
            let open_flags = open_reply_flag::KEEP_CACHE | open_reply_flag::BEHIND;
            body.extend_from_slice(
                OpenReply {
                    handle: inode,
                    open_flags,
                    backing: 0,
                }
                .as_bytes(),
            );
        }
        Some(body)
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
        tree.recent(to, self.now)?;
        let is_directory = tree.recent(inode, self.now)?.attributes.mode & libc::S_IFMT == libc::S_IFDIR;
        // A file that is replaced may be too large for the undo log.
        let is_free = self.state.kernel_cache.cached_entry(to, &new) == Some(0);
        if is_directory || !is_free || !is_ordinary(&new) || is_marker(&new) {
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

    fn copy(&mut self, request: &mut Request<'_>) -> Option<Vec<u8>> {
        let copy: CopyRangeRequest = request.record().ok()?;
        let has_lease = self.now
            < self
                .state
                .creations
                .tree
                .own(copy.inode_out, self.job, self.now)?
                .lease_until;

        // Attributes are cached only for files that no other process has open for writing.
        let source = self
            .state
            .attributes
            .for_page_cache(self.header.inode, self.now)?;
        let mut target = self.state.attributes.for_page_cache(copy.inode_out, self.now)?;
        let is_whole_file = (copy.offset_in, copy.offset_out, copy.length) == (0, 0, source.size);
        if !has_lease || !is_whole_file || copy.length > COPY_BYTES_MAX || copy.handle_out != copy.inode_out {
            return None;
        }

        translate(self.state, request).ok()?;
        self.commit(request, None)?;
        target.size = target.size.max(copy.length);
        self.state.attributes.set(copy.inode_out, &target, self.now);

        Some(match request.opcode {
            Opcode::CopyRange64 => CopyRange64Reply { bytes: copy.length }.as_bytes().to_vec(),
            _ => WriteReply {
                size: copy.length as u32,
                padding: 0,
            }
            .as_bytes()
            .to_vec(),
        })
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

        state
            .creations
            .claims
            .note(touched, Some(self.job), &state.kernel_cache);
        if let Some(inode) = created {
            state.creations.claims.created(inode, self.job);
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
    /// Returns whether [`Self::defer`] must see a speculating job's `request`.
    pub fn concerns_speculation(request: &Request<'_>) -> bool {
        use Opcode::{CopyRange, CopyRange64, RemoveExtended, SetAttributes, SetExtended};
        let opcode = request.opcode;
        matches!(
            opcode,
            SetAttributes | SetExtended | RemoveExtended | CopyRange | CopyRange64
        ) || opcode.changes_names()
            || opens_for_writing(request)
    }

    /// Records that `job` starts in `directory`, which a second run would have to find by its path.
    pub fn note_first_directory(&self, job: &Arc<Speculation>, directory: u64) {
        let state = &mut *lock(&self.state);
        state
            .creations
            .claims
            .rely_on(directory, job, &state.kernel_cache);
    }

    /// Tries to answer a change by guest `pid` of `job` without waiting for home. On success, returns the body of
    /// the predicted FUSE reply, and rewrites `request` for sending to home. Returns `None` if the guest must
    /// wait.
    pub fn defer(
        &self,
        shared: &Shared,
        request: &mut Request<'_>,
        (pid, job): (Pid, &Arc<Speculation>),
        history: &mut History,
    ) -> Option<Vec<u8>> {
        let (inode, now) = (request.header.inode, Instant::now());
        let is_open = shared.files.write_behind.knows(inode, inode);
        let is_at_limit =
            request.opcode == Opcode::Create && shared.files.write_behind.deferred_count() >= OPEN_MAX;
        let is_retained = shared.files.home.retained.has(inode);

        let mut state = lock(&self.state);
        let touched = Modifications::by(request, &reply_effect(request), &state.kernel_cache);
        let State { creations, sent, .. } = &mut *state;
        creations.awaited.retain(|unique, _| sent.contains_key(unique));
        // Writes make no claims, so a file that is open already counts as another's.
        let is_shared =
            |inode| !creations.claims.holds(job, inode) && shared.files.write_behind.has_writer(inode);
        if history.changes >= CHANGES_MAX || touched.targets().any(is_shared) {
            job.end();
        }
        let may_predict = job.may_predict()
            && !creations.is_out_of_order
            && !creations.awaited.values().any(|other| Arc::ptr_eq(other, job))
            && creations.unconfirmed.len() < UNCONFIRMED_MAX
            && self.has_service_credentials(&request.header);
        history.is_conspicuous |= match request.opcode {
            Opcode::Unlink | Opcode::RemoveDirectory | Opcode::Rename | Opcode::Rename2 => true,
            Opcode::Create => request
                .record()
                .is_ok_and(|create: CreateRequest| create.flags as i32 & libc::O_EXCL == 0),
            Opcode::Open => creations.tree.own(inode, job, now).is_none(),
            _ => false,
        };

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
            _ if !may_predict || is_at_limit || is_retained => None,
            Opcode::Create | Opcode::MakeDirectory | Opcode::SymbolicLink => {
                deferral.create(request, history)
            }
            Opcode::Unlink | Opcode::RemoveDirectory => deferral.remove(shared, request),
            Opcode::Rename => deferral.rename(request),
            // Changes to an open file are sent like its writes, which need no reply.
            Opcode::SetAttributes if !is_open => deferral.set_attributes(request),
            Opcode::CopyRange | Opcode::CopyRange64 => deferral.copy(request),
            _ => None,
        };
        history.changes = history.changes.saturating_add(1);
        history.is_unconfirmed |= body.is_some();

        let Deferral {
            resources, handles, ..
        } = deferral;
        if body.is_none() {
            state
                .creations
                .awaited
                .insert(request.header.unique, Arc::clone(job));
            return None;
        }
        drop(state);
        self.close(shared, handles);
        prefetch::release(shared, resources);
        request.bytes[..size_of::<RequestHeader>()].copy_from_slice(header.as_bytes());
        body
    }
}
