//! The stages that answer questions about names and inodes from the caches.

use afield_abi::fuse::{
    ACCESS_CHDIR, ACCESS_JOB_START, AccessRequest, Attributes, EntryReply, Opcode, ROOT_INODE, RequestHeader,
};
use afield_fuse_device::connections::connection_of;
use afield_link::areas::Area;
use afield_link::deferred::ASSIGNED;
use afield_link::invalidation::FOREVER_SECONDS;
use zerocopy::IntoBytes;

use super::outbox::for_home;
use super::stages::{Exchange, Step};
use super::{CallKind, Caller, Client, Question};
use crate::attribute_changes::is_idle_truncation;
use crate::caches::effects::{note_entry, reply_effect};
use crate::caches::holdings::is_ordinary;
use crate::inodes::answers::{BYTECODE_CACHE, InodeQuery};
use crate::request::{basic_reply, data_reply, lasting_entry};

fn is_directory(attributes: &Attributes) -> bool {
    attributes.mode & libc::S_IFMT == libc::S_IFDIR
}

fn repeated(earlier: &EntryReply, entry_valid: u64) -> EntryReply {
    let mut entry = lasting_entry(earlier.inode, earlier.attributes);
    (entry.entry_valid, entry.attributes.flags) = (entry_valid, 0);
    entry
}

impl Client {
    /// Lets a new job's first `chdir` succeed, since the deputy is in that directory already. Home does not reply.
    pub(super) fn enter_first_directory(&mut self, exchange: &mut Exchange<'_, '_>) -> Option<Step> {
        let caller = exchange.context.caller.filter(|caller| !caller.has_started)?;
        let access = exchange.request.edit::<AccessRequest>();
        access.filter(|access| access.mask & ACCESS_CHDIR != 0)?.mask |= ACCESS_JOB_START;

        self.outbox.push_back(for_home(&exchange.request, caller.pid));
        exchange.answer(&[])
    }

    /// Answers a lookup of a file that a job holds, or in a directory whose changes may be deferred.
    ///
    /// A new file has a placeholder for its inode number until home reports the real one. That may be used if the
    /// guest's system call neither reports the number nor opens the file.
    pub(super) fn look_up_new(&mut self, exchange: &mut Exchange<'_, '_>) -> Option<Step> {
        exchange.context.caller?;
        let (directory, name) = (exchange.inode(), exchange.request.name().ok()?);
        if !is_ordinary(name) || !self.has_service_credentials(&exchange.request.header) {
            return None;
        }

        let (caches, now) = (&mut self.caches, self.now);
        let mut entry = lasting_entry(0, Attributes::default());
        let known = caches.kernel_cache.lasting_entry(directory, name);
        if caches
            .recent(directory, now)
            .is_some_and(|parent| parent.lacks(name) || known == Some(0))
        {
            note_entry(&mut caches.kernel_cache, directory, Some(name), &mut entry, false);
            return exchange.answer(entry.as_bytes());
        }

        // This may be the check with which an exclusive creation fails, which is for home to decide.
        entry.inode = known?;
        let is_held = |inode| caches.recent(inode, now).is_some_and(|it| it.is_held());
        if !is_held(directory) && !is_held(entry.inode) {
            return None;
        }
        let may_be_lock = caches.area(directory) != Area::Files && !is_held(entry.inode);
        entry.attributes = self.known(entry.inode).filter(|it| !is_directory(it))?;
        if may_be_lock {
            match exchange.context.call {
                None => return Some(Step::Ask(Question::Call)),
                Some(CallKind::ChangesByPath) => {}
                Some(_) => return None,
            }
        }
        if entry.attributes.inode & ASSIGNED != 0 {
            match exchange.context.call {
                None => return Some(Step::Ask(Question::Call)),
                Some(CallKind::ChangesByPath) => entry.entry_valid = 0,
                Some(_) => {
                    self.spares.missed();
                    return None;
                }
            }
        }
        self.answer_lookup(exchange, &entry)
    }

    /// Answers the lookup with which the kernel rechecks a cached directory before it fails a `mkdir` of that name, as
    /// in `mkdir -p`. Other callers wait for home: the directory may be a lock, whose holder must see their earlier writes.
    pub(super) fn look_up_existing(&mut self, exchange: &mut Exchange<'_, '_>) -> Option<Step> {
        let (directory, name) = (exchange.inode(), exchange.request.name().ok()?);
        let entry = self.caches.kernel_cache.lasting_entry(directory, name);
        let holds = |(inode, caller): (u64, Caller)| self.caches.holds(inode, caller.job);
        let is_no_lock = name == BYTECODE_CACHE && entry.is_some()
            || entry.zip(self.deferring_caller(exchange)).is_some_and(holds);
        if !is_no_lock {
            self.holder(exchange)?;
        }

        let inode = self.caches.kernel_cache.cached_entry(directory, name)?;
        let attributes = self.known_or_held(inode)?;
        if !is_directory(&attributes)
            || self.is_anchored(directory, name)
            || self.caches.area(directory) != Area::Files
        {
            return None;
        }

        match exchange.context.call {
            None => Some(Step::Ask(Question::Call)),
            Some(CallKind::MakesDirectory) => self.answer_lookup(exchange, &lasting_entry(inode, attributes)),
            Some(_) => None,
        }
    }

    /// Answers the lookup and the `mkdir` with which Python tries again to cache bytecode where home has refused that.
    pub(super) fn refuse_bytecode_cache(&mut self, exchange: &mut Exchange<'_, '_>) -> Option<Step> {
        let (directory, name) = (exchange.inode(), Some(BYTECODE_CACHE));
        let errno = self.inode(directory).answer(&InodeQuery::BytecodeCache)?;
        let is_absent = self.caches.kernel_cache.lasting_entry(directory, BYTECODE_CACHE) == Some(0);
        if !is_absent
            || !reply_effect(&exchange.request).is_entry(BYTECODE_CACHE)
            || !self.has_service_credentials(&exchange.request.header)
        {
            return None;
        }

        if exchange.request.opcode == Opcode::MakeDirectory {
            return exchange.fail(errno);
        }
        let mut entry = lasting_entry(0, Attributes::default());
        note_entry(&mut self.caches.kernel_cache, directory, name, &mut entry, false);
        exchange.answer(entry.as_bytes())
    }

    pub(super) fn look_up_fixed(&mut self, exchange: &mut Exchange<'_, '_>) -> Option<Step> {
        let (directory, name) = (exchange.inode(), exchange.request.name().ok()?);
        let entry = self.caches.fixed_entries.get(directory, name);
        let entry = entry.filter(|_| !exchange.context.is_mounter)?;

        // Every path through `/proc/self` begins with this lookup, so the kernel may keep it for a second.
        let seconds = u64::from((directory, name) == (ROOT_INODE, b"proc"));
        self.repeat_entry(exchange, &entry, seconds)
    }

    /// Like [`repeat_lookup`](Self::repeat_lookup), but lets the kernel cache the name for this many `seconds`.
    pub(super) fn repeat_entry(
        &mut self,
        exchange: &Exchange<'_, '_>,
        entry: &EntryReply,
        seconds: u64,
    ) -> Option<Step> {
        let (names, name) = (&mut self.caches.kernel_cache, exchange.request.name().ok()?);
        let is_cached = seconds > 0
            && names.is_known(entry.inode)
            && names.cache_entry(exchange.inode(), name, entry.inode);
        self.answer_lookup(exchange, &repeated(entry, if is_cached { seconds } else { 0 }))
    }

    /// Builds an uncacheable reply to a lookup from `entry`, an earlier reply by home. Returns `None` if the kernel has
    /// forgotten the inode since.
    pub fn repeat_lookup(&mut self, lookup: &RequestHeader, entry: &EntryReply) -> Option<Vec<u8>> {
        self.entry_reply(lookup, &repeated(entry, 0))
    }

    fn answer_lookup(&mut self, exchange: &Exchange<'_, '_>, entry: &EntryReply) -> Option<Step> {
        self.entry_reply(&exchange.request.header, entry).map(Step::Reply)
    }

    fn entry_reply(&mut self, lookup: &RequestHeader, entry: &EntryReply) -> Option<Vec<u8>> {
        let is_known = self
            .caches
            .kernel_cache
            .count_own(entry.inode, connection_of(lookup.unique));
        is_known.then(|| data_reply(lookup.unique, &[entry.as_bytes()]))
    }

    /// The kernel itself caches the targets of links only on the root file system.
    pub(super) fn read_link(&mut self, exchange: &mut Exchange<'_, '_>) -> Option<Step> {
        exchange.answer(self.inode(exchange.inode()).target()?)
    }

    pub(super) fn answer_query(&mut self, exchange: &mut Exchange<'_, '_>) -> Option<Step> {
        let query = InodeQuery::of(&exchange.request);
        let query = query.filter(|_| self.has_service_credentials(&exchange.request.header))?;
        exchange.fail(self.inode(exchange.inode()).answer(&query)?)
    }

    pub(super) fn skip_idle_truncation(&mut self, exchange: &mut Exchange<'_, '_>) -> Option<Step> {
        let attributes = self.current(exchange.inode())?;
        let is_idle = is_idle_truncation(&attributes, &exchange.request.record().ok()?);
        is_idle.then(|| Step::Reply(basic_reply(exchange.unique(), attributes, FOREVER_SECONDS)))
    }
}
