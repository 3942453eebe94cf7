//! Answers a job's changes to files without waiting for home ([`afield_link::deferred`]), and updates the caches as if home
//! had replied.
//!
//! | request | deferred for a build step | deferred for a job in a named tree |
//! |---|---|---|
//! | create with `O_TRUNC` | yes | if it holds the directory |
//! | any other creation | no | the same, unless the guest could read a file that another process has just made |
//! | `mkdir` | no | if it [is filling](Held::is_being_filled) the directory |
//! | `link` | no | the same, and the file is held or a [link source](afield_link::deferred::LinkSource) |
//! | mode, owner, times | if it has created the file | if it holds the file |
//! | `open` for writing, `ftruncate` | no | the same, unless it may be a running program |
//! | `unlink`, `rmdir` | if it has created the file | if it holds the directory |
//! | `rename` | the same, for a file and a free name | if it holds both directories; a directory moves like a new one |
//!
//! In git's metadata, [fewer](super::repositories) are deferred. A job also waits for [contested](crate::caches::contests) names, and while home has been silent for a second.
//!
//! A request [claims](CLAIMS_NAME) the name of an exclusive creation, a directory, a link, a file that it renames and has not made,
//! and a file that it removes and that may be empty. Any other removal may be a claim too, but the call does not show that.
//!
//! The node's replies contain uncacheable placeholders for inode numbers and times, so `stat` waits unless it can be
//! [predicted](super::predictions). Without a
//! [spare inode](crate::spares), a new file's dentry is not
//! cached either: a guest could open and map the file without a lookup, and `/proc` would show the placeholder.
//!
//! Nothing is deferred if
//!
//! * the file system is not local, has quotas, or is short of space or inodes (`FREE_BYTES_MIN` and
//!   `FREE_INODES_MIN` in the file service);
//! * the directory has a default ACL or the set-group-ID bit, is in a private `/tmp`, or is above a hidden or
//!   read-only path;
//! * the job has `--audit`, `--scratch`, `--encrypt`, or devices without `--own`, or
//!   `files.ahead_answers_max` is 0;
//! * the process has moved to the node, or is a build step that runs again.

use std::time::{Duration, Instant};

use afield_abi::fuse::{
    ATTRIBUTES_ATIME_STABLE, Attributes, AttributesReply, CREATE_SPARES, CreateRequest, EntryReply,
    LinkRequest, MakeDirectoryRequest, OPEN_FOR_EXECUTION, Opcode, OpenReply, OpenRequest, Rename2Request,
    RequestHeader, SetAttributesRequest, open_reply_flag, set_flag,
};
use afield_abi::repositories::is_marker;
use afield_fuse_device::connections::connection_of;
use afield_fuse_device::kernel_cache::Contents;
use afield_link::areas::{Area, is_metadata};
use afield_link::deferred::{
    ASSIGNED, CLAIMS_NAME, CLAIMS_NEW_NAME, DATED, DEFERRED, HOLDS, LINKS_MAX, LINKS_SOURCE, Scope, Subjects,
    assigned_id,
};
use afield_link::post_op::{DEFERRABLE, EMPTY, OPENS, OPENS_UNIT, PostOpAttributes, field};
use afield_link::shortcuts::Shortcut;
use afield_linux::{Limit, Pid, Timer};
use zerocopy::IntoBytes;

use super::opens::open_reply;
use super::predictions::Bases;
use super::stages::{Exchange, Step};
use super::{Client, HomeReply};
use crate::caches::Caches;
use crate::caches::effects::{ReplyEffect, note_entry, reply_effect};
use crate::caches::holdings::{is_ordinary, is_usable};
use crate::caches::touched::Modifications;
use crate::dates::Date;
use crate::inodes::holding::{Held, Holder, HoldingEvent};
use crate::inodes::status::birth_after;
use crate::inodes::{Cause, InodeEvent, Validity};
use crate::request::{Request, encode, lasting_entry};
use crate::spares::Order;
use crate::table::{Entry, PendingOpen, Table, Unconfirmed};

/// Maximum number of deferred requests that home has not confirmed yet. At this limit, guests wait for home's reply.
const UNCONFIRMED_MAX: Limit = Limit::new(4096, 3);

/// Maximum number of files that are open without home having been asked, unless it [allows more](afield_link::post_op::OPENS).
/// Each takes descriptors at home, and a program that keeps all its files open must be able to get `EMFILE`.
const OPEN_MAX: Limit = Limit::new(32, 1);

/// How long a job defers further changes while home confirms none. Changes to names do not outlast the session, unlike writes.
const SILENCE_MAX: Timer = Timer::new("unconfirmed-changes", Duration::from_secs(1), Duration::ZERO);

/// The limits that every supported file system allows: a file's size, and the length of a link's target.
const SIZE_MAX: u64 = 1 << 40;
const TARGET_BYTES_MAX: usize = 1000;

/// Returns whether a file that is opened with these flags can have write-behind.
fn writes_behind(flags: i32) -> bool {
    flags & libc::O_ACCMODE != libc::O_RDONLY && flags & (libc::O_DIRECT | libc::O_SYNC) == 0
}

fn is_empty_file(attributes: &Attributes) -> bool {
    attributes.mode & libc::S_IFMT == libc::S_IFREG && attributes.size == 0
}

/// One request, and what is needed to answer it before home has executed it.
///
/// The methods for the opcodes return the body of the reply, or `None`, having done nothing, if the guest must wait.
struct Deferral<'a, 'b> {
    client: &'a mut Client,
    request: &'a Request<'b>,
    holder: Holder,
    area: Area,
    /// Whether the request is [for a leased database's journal](Client::is_for_journal).
    is_companion: bool,
    /// The names and inodes that the request modifies.
    touched: Modifications,
    bases: Bases,
    /// Set once the request has been sent with this date.
    date: Option<Date>,
    /// The request as home gets it.
    header: RequestHeader,
    body: Vec<u8>,
    order: Order,
    now: Instant,
}

impl Deferral<'_, '_> {
    fn is_delegated(&self) -> bool {
        matches!(self.holder, Holder::Job(_))
    }

    fn held(&self, inode: u64) -> Option<Held<'_>> {
        self.client.caches.own(inode, self.holder, self.now)
    }

    fn has_made(&self, inode: u64) -> bool {
        self.held(inode).is_some_and(|record| record.is_new)
    }

    /// Sets `bit` in the request if it `is_claim`. A build step claims nothing, nor does git.
    fn claim(&mut self, bit: u16, is_claim: bool) {
        if is_claim && self.is_delegated() && self.area == Area::Files {
            self.header.padding |= bit;
        }
    }

    fn known(&self, inode: u64) -> Option<Attributes> {
        self.client.known(inode)
    }

    /// Returns the record of `directory`, if home will accept `name` in it.
    fn accepts(&self, directory: u64, name: &[u8]) -> Option<Held<'_>> {
        let caches = &self.client.caches;
        // Home can report the removal of a directory only while the node has cached its name.
        let is_named = !caches.kernel_cache.parents(directory).is_empty();
        // A restricted node may not make a repository.
        let is_reserved = if self.is_delegated() {
            is_metadata
        } else {
            is_marker
        };
        let is_allowed = is_ordinary(name) && !is_reserved(name);
        caches
            .leased(directory, self.now)
            .filter(|_| is_named && is_allowed)
    }

    /// Returns the record of the request's directory if the job holds that, and `name` is free there.
    fn owns_name(&self, name: &[u8]) -> Option<Held<'_>> {
        let directory = self.header.inode;
        let is_absent = self.client.caches.kernel_cache.lasting_entry(directory, name) == Some(0);
        let record = self.held(directory).and(self.accepts(directory, name))?;
        (self.is_delegated() && (is_absent || record.lacks(name))).then_some(record)
    }

    /// Returns the attributes of a new inode with this mode in the directory `parent`.
    fn new_attributes(&self, parent: Held<'_>, mode: u32) -> Attributes {
        Attributes {
            inode: assigned_id(&self.header),
            mode,
            size: 0,
            blocks: 0,
            links: 1 + u32::from(mode & libc::S_IFMT == libc::S_IFDIR),
            uid: self.header.uid,
            gid: self.header.gid,
            ..parent.attributes
        }
    }

    /// Records the inode that the request has created as `name`.
    fn enter(&mut self, name: &[u8], attributes: Attributes) -> EntryReply {
        let (directory, inode) = (self.header.inode, assigned_id(&self.header));
        self.client.assume(inode, &attributes, Validity::Size);
        let caches = &mut self.client.caches;
        caches.update_holding(directory, HoldingEvent::Added(name));
        caches.hold_new((directory, name), inode, self.holder, &attributes);

        let mut entry = lasting_entry(inode, attributes);
        note_entry(&mut caches.kernel_cache, directory, Some(name), &mut entry, false);
        caches
            .kernel_cache
            .add_connection(inode, connection_of(self.request.header.unique));
        entry
    }

    fn create(&mut self, name: &[u8]) -> Option<Vec<u8>> {
        let (mut create, directory) = (self.request.record::<CreateRequest>().ok()?, self.header.inode);
        let (flags, mode) = (create.flags as i32, libc::S_IFREG | create.mode & !create.umask);
        let is_open_to_owner = mode & 0o600 == 0o600;
        // With these, the result is the same if another process creates the file first.
        let is_idempotent =
            flags & (libc::O_EXCL | libc::O_TRUNC | libc::O_APPEND) == libc::O_TRUNC && is_open_to_owner;

        // Such a guest would take another process's new file for empty, and write over its data.
        let reads = flags & (libc::O_EXCL | libc::O_TRUNC | libc::O_ACCMODE) == libc::O_RDWR;

        // Only a process that has a database open makes its journal. If another has after all, the creation must fail.
        let is_companion = self.is_companion && reads;
        create.flags |= if is_companion { libc::O_EXCL as u32 } else { 0 };

        let owns_name = is_companion || !reads && self.owns_name(name).is_some();
        let parent = self.accepts(directory, name)?;
        if !(owns_name || is_idempotent) || !writes_behind(flags) || mode & 0o7000 != 0 {
            return None;
        }
        let (mut attributes, origin) = (self.new_attributes(parent, mode), parent.origin);
        self.check_unread()?;

        let mut spare = None;
        if owns_name
            && is_open_to_owner
            && self.header.extension_length == 0
            && self.client.uses(Shortcut::SpareInodes)
        {
            let creation = self.client.spares.take(origin, self.now);
            (spare, self.order) = (creation.spare, creation.order);
            create.open_flags |= CREATE_SPARES;
            self.body.extend_from_slice(creation.record.as_bytes());
        }
        self.claim(CLAIMS_NAME, flags & libc::O_EXCL != 0);
        self.body[..size_of::<CreateRequest>()].copy_from_slice(create.as_bytes());

        let inode = assigned_id(&self.header);
        self.commit(Some(inode))?;
        spare.inspect(|spare| {
            attributes = Attributes {
                mode,
                links: 1,
                flags: 0,
                ..spare.attributes
            }
        });
        let mut entry = self.enter(name, attributes);
        match spare {
            Some(spare) => {
                self.client.assume(inode, &attributes, Validity::Provisional);
                self.client.caches.learn_birth(inode, birth_after(&spare));
            }
            None => entry.entry_valid = 0,
        }

        self.client.caches.deny_capabilities(inode);
        // A new file is as empty as a truncated one.
        let open = self
            .client
            .open_deferred(inode, inode, flags | libc::O_TRUNC, None);
        Some([entry.as_bytes(), open.as_bytes()].concat())
    }

    /// Returns false if guests have written the start of `inode`, and it is not that of an ELF file. Only such a program gives `ETXTBSY`
    /// for as long as a process runs it. A script does so only during `execve`, for whose end home waits.
    fn may_be_elf(&self, inode: u64) -> bool {
        const MAGIC: &[u8] = b"\x7fELF";
        let (written, size) = (&self.client.caches.written, self.known(inode).map(|it| it.size));
        let start = written.known_part(inode, 0..MAGIC.len() as u64, size);
        start
            .and_then(|range| written.read(inode, range))
            .is_none_or(|start| start.to_vec() == MAGIC)
    }

    fn open(&mut self) -> Option<Vec<u8>> {
        let (inode, flags) = (
            self.header.inode,
            self.request.record::<OpenRequest>().ok()?.flags,
        );
        let (is_executed, flags) = (flags & OPEN_FOR_EXECUTION != 0, flags as i32);
        let Attributes { mode, uid, .. } = self
            .held(inode)
            .and(self.client.caches.leased(inode, self.now))?
            .attributes;
        let is_allowed = mode & (libc::S_IFMT | 0o7600) == libc::S_IFREG | 0o600 && uid == self.header.uid;
        let may_be_running = mode & 0o111 != 0 && self.may_be_elf(inode);
        if !self.is_delegated() || !is_allowed || may_be_running || is_executed || !writes_behind(flags) {
            return None;
        }

        let (known, handle) = (self.known(inode), assigned_id(&self.header));
        self.commit(None)?;
        let open = self.client.open_deferred(inode, handle, flags, known);
        if let (0, [(_, unchanged)]) = (flags & libc::O_TRUNC, &self.bases[..]) {
            self.client.assume(inode, unchanged, Validity::Predicted);
        }
        Some(open.as_bytes().to_vec())
    }

    fn make_directory(&mut self, name: &[u8]) -> Option<Vec<u8>> {
        let MakeDirectoryRequest { mode, umask } = self.request.record().ok()?;
        let mode = Some(mode & !umask & 0o7777).filter(|mode| mode & 0o7700 == 0o700)?;
        let parent = self.owns_name(name).filter(|parent| parent.is_being_filled())?;
        let attributes = self.new_attributes(parent, libc::S_IFDIR | mode);

        self.claim(CLAIMS_NAME, true);
        self.commit(Some(attributes.inode))?;
        Some(self.enter(name, attributes).as_bytes().to_vec())
    }

    fn make_symlink(&mut self, name: &[u8]) -> Option<Vec<u8>> {
        let target = self.request.body().get(name.len() + 1..)?.strip_suffix(&[0])?;
        let attributes = Attributes {
            size: Some(target.len()).filter(|length| *length <= TARGET_BYTES_MAX)? as u64,
            ..self.new_attributes(self.owns_name(name)?, libc::S_IFLNK | 0o777)
        };

        self.claim(CLAIMS_NAME, true);
        self.commit(Some(attributes.inode))?;
        let entry = self.enter(name, attributes);
        self.client.apply(entry.inode, InodeEvent::Target(target));
        Some(entry.as_bytes().to_vec())
    }

    /// Returns whether home has allowed links to `inode` on `mount`, and no guest is changing that file. Home could otherwise
    /// make a copy that lacks the change.
    fn is_source(&self, inode: u64, mount: u8) -> bool {
        let changes = |touched: &Modifications| {
            touched.is_all() || touched.causes().any(|it| it.0 == inode && it.1 != Cause::Linked)
        };
        self.client.caches.sources.mount(inode) == Some(mount)
            && !self.client.write_behind.is_open(inode)
            && !self.client.table.in_flight().any(|sent| changes(&sent.touched))
    }

    fn link(&mut self, name: &[u8]) -> Option<Vec<u8>> {
        let (directory, LinkRequest { old_inode: inode }) = (self.header.inode, self.request.record().ok()?);
        // Each installation or removal at home changes the attributes of the store's files.
        let prefetched = || self.client.caches.prefetched.attributes(inode);
        let mut attributes = self
            .known(inode)
            .or_else(|| prefetched().filter(|_| !self.client.gate.is_behind()))
            .filter(|it| (1..LINKS_MAX).contains(&it.links))?;
        let mount = self.owns_name(name)?.mount();
        let is_held = self.held(inode).is_some() && self.client.caches.is_one_mount([inode, directory]);
        if attributes.uid != self.header.uid || !is_held && !self.is_source(inode, mount?) {
            return None;
        }

        self.header.padding |= if is_held { 0 } else { LINKS_SOURCE };
        self.claim(CLAIMS_NAME, true);
        self.commit(None)?;
        if !is_held {
            self.client.count(Shortcut::LinkSources);
            self.client.caches.sources.note_use(self.now);
        }
        attributes.links += 1;
        attributes.flags &= !ATTRIBUTES_ATIME_STABLE;
        self.client.assume(inode, &attributes, Validity::Size);
        let (caches, connection) = (&mut self.client.caches, connection_of(self.request.header.unique));
        caches.update_holding(directory, HoldingEvent::Added(name));
        let is_cached = caches.kernel_cache.linked((directory, name), inode, connection);
        let mut entry = lasting_entry(inode, attributes);
        if !is_cached || attributes.inode & ASSIGNED != 0 {
            entry.entry_valid = 0;
        }
        Some(entry.as_bytes().to_vec())
    }

    /// Returns the inode of the entry `name` in `directory`, and whether it is a directory, if the job may take its name away.
    fn own_entry(&self, directory: u64, name: &[u8]) -> Option<(u64, bool)> {
        let caches = &self.client.caches;
        let inode = caches.kernel_cache.lasting_entry(directory, name)?;
        let holds_directory = caches.recent(directory, self.now)?.holder == Some(self.holder);
        let mode = match self.held(inode) {
            Some(record) => record.attributes.mode,
            None => {
                self.known(inode)
                    .filter(|_| holds_directory && self.is_delegated())?
                    .mode
            }
        };
        let is_reserved =
            self.client.is_anchored(directory, name) || self.is_delegated() && is_metadata(name);
        (!is_reserved).then_some((inode, mode & libc::S_IFMT == libc::S_IFDIR))
    }

    /// Like [`own_entry`](Self::own_entry), if the inode may also lose that link.
    fn removable(&self, directory: u64, name: &[u8]) -> Option<u64> {
        let (inode, is_directory) = self.own_entry(directory, name)?;
        let is_empty = !is_directory || self.held(inode)?.is_empty();
        // Home's reply may allow the node to keep the data of a file that is about to be mapped.
        (is_empty && !self.client.write_behind.is_mappable(inode)).then_some(inode)
    }

    /// Records that `inode`, which had the attributes `before`, has lost a link.
    fn unlinked(&mut self, inode: u64, before: Option<Attributes>) {
        self.client.drop_handles(inode);
        match before.filter(|it| it.links > 1 && it.mode & libc::S_IFMT != libc::S_IFDIR) {
            Some(mut attributes) => {
                attributes.links -= 1;
                self.client.assume(inode, &attributes, Validity::Size);
            }
            None => self.client.caches.end_holding(inode),
        }
    }

    /// Tells home which inode the request renames, and which loses a name.
    fn name_subjects(&mut self, moved: Option<u64>, unlinked: Option<u64>) {
        let attributes = |inode| self.known(inode).or_else(|| Some(self.held(inode)?.attributes));
        let subjects = Subjects {
            moved: moved.unwrap_or(0),
            unlinked: unlinked.unwrap_or(0),
            links: unlinked.and_then(attributes).map_or(0, |it| it.links.into()),
        };
        self.body.extend_from_slice(subjects.as_bytes());
    }

    fn set_absent(&mut self, directory: u64, name: &[u8]) {
        let caches = &mut self.client.caches;
        caches.update_holding(directory, HoldingEvent::Removed(name));
        if !caches.kernel_cache.cache_entry(directory, name, 0) {
            caches.kernel_cache.removed(directory, name);
        }
    }

    fn remove(&mut self, name: &[u8]) -> Option<Vec<u8>> {
        let directory = self.header.inode;
        let inode = self.removable(directory, name)?;
        let before = self.known(inode);
        let is_token = self.client.is_token(inode, self.holder);
        let is_file = self.held(inode).is_none_or(|it| it.kind() == libc::S_IFREG);

        // Even a file that the job has made may be a token that it has put back, and that another process has taken since.
        let last = self.client.inode(inode).attributes(Validity::Size, None);
        self.claim(CLAIMS_NAME, last.is_none_or(|it| is_empty_file(&it)) && is_file);
        self.name_subjects(None, Some(inode));
        self.commit(None)?;
        if let (true, Holder::Job(job)) = (is_token, self.holder) {
            self.client
                .caches
                .contests
                .note_token((directory, name), job, self.now);
        }
        self.unlinked(inode, before);
        self.set_absent(directory, name);
        Some(Vec::new())
    }

    fn rename(&mut self, old: &[u8], (to, new): (u64, &[u8])) -> Option<Vec<u8>> {
        let (from, caches) = (self.header.inode, &self.client.caches);
        let flags = match self.request.opcode {
            Opcode::Rename2 => self.request.record::<Rename2Request>().ok()?.flags,
            _ => 0,
        };
        let (inode, is_directory) = self.own_entry(from, old)?;
        let replaced = match caches.kernel_cache.lasting_entry(to, new)? {
            0 => None,
            _ => Some(
                self.removable(to, new)
                    .filter(|other| *other != inode && self.is_delegated())?,
            ),
        };

        let is_certain = match self.is_delegated() {
            true => flags & !libc::RENAME_NOREPLACE == 0 && self.held(to).is_some(),
            // A directory or a flag makes the result depend on whether another process takes the name first.
            false => flags == 0 && !is_directory,
        };
        let is_same_mount = self.accepts(to, new).is_some() && caches.is_one_mount([from, to]);
        // Any other directory may lack write permission, or be in a lower layer of overlayfs.
        let may_move = !is_directory
            || self.held(inode).is_some_and(|record| record.origin != inode)
                && self.held(to).is_some_and(|it| it.is_being_filled());
        if !is_certain || !is_same_mount || !may_move {
            return None;
        }

        let (moved, before) = (self.known(inode), replaced.and_then(|other| self.known(other)));
        self.name_subjects(Some(inode), replaced);
        self.claim(CLAIMS_NAME, !self.has_made(inode));
        self.claim(
            CLAIMS_NEW_NAME,
            is_directory || flags & libc::RENAME_NOREPLACE != 0,
        );
        self.commit(None)?;
        replaced.inspect(|other| self.unlinked(*other, before));
        let caches = &mut self.client.caches;
        caches.kernel_cache.moved((from, old), (to, new), false);
        caches.update_holding(to, HoldingEvent::Added(new));
        caches.update_holding(inode, HoldingEvent::Moved);
        moved.inspect(|attributes| self.client.assume(inode, attributes, Validity::Size));
        self.set_absent(from, old);
        Some(Vec::new())
    }

    fn set_attributes(&mut self) -> Option<Vec<u8>> {
        let (inode, mut set) = (
            self.header.inode,
            self.request.record::<SetAttributesRequest>().ok()?,
        );
        let (record, has) = (self.held(inode)?, |flag: u32| set.valid & flag != 0);
        let resizes =
            has(set_flag::SIZE) && has(set_flag::HANDLE) && self.is_delegated() && set.size <= SIZE_MAX;
        let mut before = match record.kind() {
            libc::S_IFREG if resizes => self.known(inode).filter(|it| it.mode & 0o7000 == 0)?,
            // Other changes to an open file are sent like its writes, which need no reply.
            _ if has(set_flag::HANDLE) || self.client.write_behind.knows(inode, inode) => return None,
            // The owner must remain able to create files as before.
            libc::S_IFDIR if has(set_flag::MODE) && set.mode & 0o7700 != 0o700 => return None,
            libc::S_IFDIR => record.attributes,
            libc::S_IFLNK if has(set_flag::MODE) => return None,
            _ => self.known(inode)?,
        };
        if resizes {
            before.size = set.size;
            set.valid &= !(set_flag::SIZE | set_flag::LOCK_OWNER);
        }
        let attributes = self.client.predict_attributes(&self.header, &before, &set)?;

        self.commit(None)?;
        self.client.drop_handles(inode);
        // A directory's attributes are from its holding, so their size may be wrong.
        let is_directory = attributes.mode & libc::S_IFMT == libc::S_IFDIR;
        let validity = if is_directory {
            Validity::Stale
        } else {
            Validity::Size
        };
        self.client.assume(inode, &attributes, validity);

        let reply = AttributesReply {
            attributes,
            ..AttributesReply::default()
        };
        Some(reply.as_bytes().to_vec())
    }

    fn check_unread(&self) -> Option<()> {
        let Client { table, caches, .. } = &*self.client;
        (!self.request.opcode.changes_names() || !is_being_read(table, caches, &self.touched)).then_some(())
    }

    /// Sends the request home, and drops the cached state of the names and inodes that it modifies. Returns `None`, having
    /// done nothing, if the request must wait for home after all.
    fn commit(&mut self, created: Option<u64>) -> Option<()> {
        self.check_unread()?;
        let (client, touched) = (&mut *self.client, &self.touched);
        let changes_names = self.request.opcode.changes_names();

        client.touch(touched);
        // Prefetched replies that are on their way do not reflect this request. `touch` rejects them only if it changes no name.
        for inode in touched.inodes().filter(|_| changes_names) {
            client.caches.prefetched.begin_change(inode);
        }

        let is_plain_open = |open: OpenRequest| open.flags as i32 & libc::O_TRUNC == 0;
        if self.request.opcode != Opcode::Open || !self.request.record().is_ok_and(is_plain_open) {
            let job = match self.holder {
                Holder::Job(job) => Some(job),
                _ => None,
            };
            self.date = client.date(self.request, job, (touched, &self.bases));
            self.header.padding |= self.date.map_or(0, |_| DATED);
        }

        let adds_name = created.is_some() || self.request.opcode == Opcode::Link;
        let unconfirmed = Unconfirmed {
            changed: touched.inodes().collect(),
            changes_names,
            created,
            parent: adds_name.then_some(self.header.inode),
            order: self.order,
            changes: client.caches.changes,
        };
        client.send_deferred(self.header, &self.body, unconfirmed);
        // A new name can serve as a lock.
        adds_name.then(|| client.handle_synchronization());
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
    table.in_flight().any(|sent| match sent.opcode {
        Opcode::GetAttributes | Opcode::Statx => touched.inodes().any(|inode| inode == sent.inode),
        Opcode::Lookup => is_above(sent.inode) || sent.looks_up(touched),
        Opcode::ReadDirectoryPlus => is_above(sent.inode),
        _ => false,
    })
}

impl Client {
    /// Answers a change, and sends it home without waiting.
    pub(super) fn defer(&mut self, exchange: &mut Exchange<'_, '_>) -> Option<Step> {
        let (holder, request) = (self.holder(exchange)?, &exchange.request);
        let is_delegated = matches!(holder, Holder::Job(_));
        let opens = matches!(request.opcode, Opcode::Create | Opcode::Open);
        let effect = reply_effect(request);
        let touched = Modifications::by(request, &effect, &self.caches.kernel_cache);
        let area = self.caches.area(request.header.inode);
        let must_wait = exchange.context.is_retained
            || is_delegated && !self.is_uncontested_in(area, holder, (request, &effect))
            || !touched.modifies_anything()
            || touched.is_all()
            || self.caches.holdings.is_out_of_order
            || matches!(holder, Holder::Job(job) if self.holder_must_wait(job, &touched))
            || self.table.deferred_count() >= UNCONFIRMED_MAX.get()
            || opens && self.write_behind.deferred_count() >= OPEN_MAX.get().max(self.opens_max);
        if must_wait {
            return None;
        }

        let header = RequestHeader {
            unique: self.table.new_id(),
            pid: exchange.pid(),
            padding: DEFERRED | if is_delegated { HOLDS } else { 0 },
            ..request.header
        };
        let mut deferral = Deferral {
            now: self.now,
            is_companion: self.is_for_journal(exchange),
            bases: self.bases(&touched),
            date: None,
            client: self,
            request,
            holder,
            area,
            touched,
            header,
            body: request.body().to_vec(),
            order: Order::default(),
        };
        let mut body = match (request.opcode, effect) {
            (Opcode::Create, ReplyEffect::Entry(Some(name))) => deferral.create(&name),
            (Opcode::MakeDirectory, ReplyEffect::Entry(Some(name))) => deferral.make_directory(&name),
            (Opcode::SymbolicLink, ReplyEffect::Entry(Some(name))) => deferral.make_symlink(&name),
            (Opcode::Link, ReplyEffect::Entry(Some(name))) => deferral.link(&name),
            (Opcode::Open, _) => deferral.open(),
            (Opcode::SetAttributes, _) => deferral.set_attributes(),
            (_, ReplyEffect::Removed(name)) => deferral.remove(&name),
            (_, ReplyEffect::Moved { old, to, new, .. }) => deferral.rename(&old, (to, &new)),
            _ => None,
        }?;

        let Deferral {
            touched, bases, date, ..
        } = deferral;
        if let Some(date) = date {
            let created = (request.opcode == Opcode::Create).then(|| assigned_id(&header));
            self.predict(request, (&touched, &bases), created, date);
        }

        // Both records begin with the flags.
        if let (true, Ok(flags)) = (opens, request.record()) {
            let how = PendingOpen::new(request.opcode, flags, self.now);
            self.opened((request.opcode, exchange.inode()), &how, &mut body);
        }
        exchange.answer(&body)
    }

    pub(super) fn send_deferred(&mut self, header: RequestHeader, body: &[u8], request: Unconfirmed) {
        if self.table.deferred_count() == 0 {
            self.unconfirmed_since = self.now;
        }
        self.table.insert(header.unique, Entry::Deferred(request));
        self.outbox.push_back(encode(header, &[body]));
    }

    /// Returns the reply to an open that home has yet to execute. `before` has the attributes that the request has made stale.
    pub(super) fn open_deferred(
        &mut self,
        inode: u64,
        handle: u64,
        flags: i32,
        before: Option<Attributes>,
    ) -> OpenReply {
        let (truncates, access) = (flags & libc::O_TRUNC != 0, flags & libc::O_ACCMODE);
        if let Some(mut attributes) = before {
            attributes.size = if truncates { 0 } else { attributes.size };
            self.assume(inode, &attributes, Validity::Size);
        }

        self.caches.kernel_cache.opened(inode, Contents::Pages);
        let appends = flags & libc::O_APPEND != 0;
        if access != libc::O_RDONLY && !appends {
            self.caches.written.begin(inode, truncates);
        }
        let caching = match (appends, access) {
            (false, _) => open_reply_flag::KEEP_CACHE,
            (true, libc::O_WRONLY) => open_reply_flag::DIRECT_IO,
            (true, _) => 0,
        };
        open_reply(handle, open_reply_flag::BEHIND | caching)
    }

    /// Returns whether `inode` is an empty file that `holder` has not made. Such a file has nothing to offer but its name.
    fn is_token(&self, inode: u64, holder: Holder) -> bool {
        let is_own = self
            .caches
            .own(inode, holder, self.now)
            .is_some_and(|record| record.is_new);
        let attributes = self.known(inode);
        !is_own && attributes.is_some_and(|it| is_empty_file(&it))
    }

    /// Records that a job waits to remove a token. Its next claim to that name would be likely to collide.
    pub(super) fn note_token(&mut self, exchange: &mut Exchange<'_, '_>) -> Option<Step> {
        let caller = self
            .deferring_caller(exchange)
            .filter(|it| it.scope == Scope::Delegation)?;
        let (directory, name) = (exchange.inode(), exchange.request.name().ok()?);
        let inode = self.caches.kernel_cache.cached_entry(directory, name)?;
        if self.is_token(inode, Holder::Job(caller.job)) {
            self.caches
                .contests
                .note_token((directory, name), caller.job, self.now);
        }
        None
    }

    /// Returns whether `job` has to wait for a change although it holds the files.
    fn holder_must_wait(&mut self, job: Pid, touched: &Modifications) -> bool {
        let is_silent =
            self.table.deferred_count() > 0 && self.now - self.unconfirmed_since > SILENCE_MAX.get();
        let is_contested = |(directory, name): &(u64, Box<[u8]>)| {
            self.caches.area(*directory) == Area::Files
                && self.caches.contests.must_wait((*directory, name), job, self.now)
        };
        touched.names().iter().any(is_contested)
            || is_silent
            || self.outage.is_away
            || self.gate.is_invalidating()
    }

    /// Records how many more files guests may open without waiting, if one of these records from home says so.
    pub(super) fn allow_opens(&mut self, records: &[PostOpAttributes]) {
        let Some(directory) = records.iter().find(|after| after.flags & DEFERRABLE != 0) else {
            return;
        };

        // Home has not counted the opens that are still on their way.
        let counted = self
            .write_behind
            .deferred_count()
            .saturating_sub(self.table.deferred_count());
        self.opens_max = match field(directory.flags, OPENS) {
            0 => 0,
            units => counted + OPENS_UNIT * usize::from(units),
        };
    }

    /// Handles home's reply to a deferred request, which has the real attributes. Home sends invalidations for failures
    /// and unexpected results.
    pub(super) fn confirm_deferred(&mut self, request: &Unconfirmed, reply: &HomeReply, passing: bool) {
        self.unconfirmed_since = self.now;
        self.dates.confirm(request.changes, self.now);
        self.spares
            .received(request.order, &reply.after.spares, (request.changes, self.now));
        if reply.error != 0 {
            self.has_rejection = true;
            for inode in &request.changed {
                self.invalidate(*inode, Cause::Failed);
            }
        }
        if request.changes_names {
            self.caches.confirmed.extend(&request.changed);
            self.caches.note_order(passing);
        }
        // This includes a rename, which often follows a file's last write too closely for its `close` to count.
        if !passing {
            for &inode in &request.changed {
                self.resume_prefetch(inode, request.changes);
            }
        }

        let (caches, now) = (&mut self.caches, self.now);
        for after in &reply.after.inodes {
            let (inode, mut after) = (after.inode, *after);
            if request.created == Some(inode) {
                caches.identify(&after);
                if after.attributes.mode & libc::S_IFMT == libc::S_IFDIR && !is_usable(&after) {
                    caches.end_holding(inode);
                }
                // Guests may have filled it since.
                after.flags &= !EMPTY;
            } else if request.parent == Some(inode) {
                caches.update_lease(&after, now);
            }
            if !passing && caches.is_fresh(inode, request.changes) {
                caches.cache_post_op(&after, (request.changes, now));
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
