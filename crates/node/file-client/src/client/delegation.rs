//! Answers questions about the files that guests hold, and returns delegations.

use afield_abi::fuse::{
    AccessRequest, LinkRequest, Opcode, OpenRequest, RequestHeader, WriteRequest, write_flag,
};
use afield_link::areas::Area;
use afield_link::deferred::{Delegation, HOLDS, Scope, WANTS_DIRECTORY, WANTS_SPARES};
use afield_link::post_op::{self, HELD};
use afield_link::shortcuts::Shortcut;
use afield_link::wire::WireError;
use afield_linux::{Errno, Pid};
use zerocopy::IntoBytes;

use super::stages::{Exchange, Step};
use super::{Caller, Client};
use crate::inodes::holding::Holder;
use crate::request::Request;
use crate::table::{Forwarded, is_output};

impl Client {
    /// Returns the caller, if the node can predict the results of its changes.
    pub(super) fn deferring_caller(&self, exchange: &Exchange<'_, '_>) -> Option<Caller> {
        let caller = exchange
            .context
            .caller
            .filter(|caller| caller.scope != Scope::Nothing);
        caller.filter(|_| self.has_service_credentials(&exchange.request.header))
    }

    /// Returns the role in which the caller may defer a request, if any.
    pub(super) fn holder(&self, exchange: &Exchange<'_, '_>) -> Option<Holder> {
        let creator = self.deferring_caller(exchange)?.creator();
        match self.caches.role(exchange.inode(), creator) {
            // A database's journal is as private as a build step's files.
            Holder::Nobody => self.is_for_journal(exchange).then_some(Holder::Step(creator.job)),
            holder => Some(holder),
        }
    }

    /// Answers an `access` that the mode of a held or new file decides.
    pub(super) fn access_held(&mut self, exchange: &mut Exchange<'_, '_>) -> Option<Step> {
        self.deferring_caller(exchange)?;
        let record = self.caches.recent(exchange.inode(), self.now);
        let record = record.filter(|record| record.holder.is_some())?;
        let known = if record.executes_by_mode() { 0o7 } else { 0o6 };
        let AccessRequest { mask, .. } = exchange.request.record().ok()?;
        if known == 0o7
            && record.kind() == libc::S_IFREG
            && mask == libc::X_OK as u32
            && record.attributes.mode & 0o111 == 0
        {
            return exchange.fail(Errno::EACCES);
        }

        let is_owner = record.attributes.uid == exchange.request.header.uid;
        (is_owner && mask & !(record.attributes.mode >> 6 & known) == 0).then(|| exchange.answer(&[]))?
    }

    /// Returns the directory of the file that `request` opens for writing, and the flags.
    fn opened_for_writing(&self, request: &Request<'_>) -> Option<(u64, i32)> {
        let OpenRequest { flags, .. } = request.record().ok().filter(|_| request.opcode == Opcode::Open)?;
        let writes = flags as i32 & libc::O_ACCMODE != libc::O_RDONLY;
        match writes.then(|| self.caches.kernel_cache.parents(request.header.inode))?[..] {
            [directory] => Some((directory, flags as i32)),
            _ => None,
        }
    }

    /// Lets a job hold an older file that it opens to rewrite it or to append to it, if it holds the directory. Databases and
    /// lock files are opened for reading too, and may have a lease at home for which an `open` must be able to wait.
    pub(super) fn adopt_output(&mut self, exchange: &mut Exchange<'_, '_>) -> Option<Step> {
        let job = self.holding_job(exchange)?;
        let (directory, flags) = self.opened_for_writing(&exchange.request)?;
        if is_output(flags) {
            self.adopt((directory, exchange.inode()), job);
        }
        None
    }

    /// Like [`adopt_output`](Self::adopt_output), after an `open` that has waited. Its reply may have brought the directory.
    pub(super) fn adopt_opened(&mut self, open: &Forwarded) -> Option<()> {
        match self.caches.kernel_cache.parents(open.inode)[..] {
            [directory] => self.adopt((directory, open.inode), open.creator?.job),
            _ => None,
        }
    }

    /// Lets `job` hold an older file, if it holds the directory.
    pub(super) fn adopt(&mut self, (directory, inode): (u64, u64), job: Pid) -> Option<()> {
        let holder = Holder::Job(job);
        self.caches.own(directory, holder, self.now)?;

        // Another name may be outside the tree.
        let attributes = self.known(inode);
        let attributes = attributes.filter(|it| it.links == 1 && it.mode & libc::S_IFMT == libc::S_IFREG)?;
        if !self.caches.holds(inode, job) && !self.table.in_flight().any(|other| other.may_disturb(inode)) {
            self.caches.adopt((directory, inode), holder, &attributes);
        }
        Some(())
    }

    /// Returns the bits with which a request that waits for home asks to hold files. Any that changes a name or opens a file for
    /// writing asks for its directory. A creation may also ask for spare inodes, since further ones are likely.
    pub(super) fn holding_bits(&self, request: &Request<'_>, job: Pid) -> u16 {
        let caches = &self.caches;
        if request.opcode.changes_names() {
            let (directory, bit) = (request.header.inode, |is_set, bit| if is_set { bit } else { 0 });
            let wants_spares = matches!(request.opcode, Opcode::Create | Opcode::MakeDirectory)
                && self.uses(Shortcut::SpareInodes)
                && caches.area(directory) == Area::Files
                && self.spares.wants_first(caches.origin(directory));
            // Only a creation renews the lease by itself. Any other change does so by getting the directory again.
            let is_usable = match request.opcode {
                Opcode::Unlink | Opcode::RemoveDirectory => caches.recent(directory, self.now).is_some(),
                Opcode::Rename | Opcode::Rename2 => caches.leased(directory, self.now).is_some(),
                _ => true,
            };
            return HOLDS
                | bit(!is_usable || !caches.holds(directory, job), WANTS_DIRECTORY)
                | bit(wants_spares, WANTS_SPARES);
        }

        let is_usable =
            |directory| caches.holds(directory, job) && caches.leased(directory, self.now).is_some();
        match self.opened_for_writing(request) {
            Some((directory, _)) if !is_usable(directory) => HOLDS | WANTS_DIRECTORY,
            _ => 0,
        }
    }

    /// Returns the end of a `WRITE` that appends to a held file, if the node and its kernel agree on the size. Home still appends,
    /// and invalidates the file if another process has done so too.
    pub(super) fn end_of_append(&self, request: &Request<'_>) -> Option<u64> {
        let write: WriteRequest = request
            .record()
            .ok()
            .filter(|_| request.opcode == Opcode::Write)?;
        let inode = request.header.inode;
        let is_append =
            write.flags as i32 & libc::O_APPEND != 0 && write.write_flags & write_flag::CACHE == 0;
        if !is_append || !self.uses(Shortcut::Delegation) || self.gate.is_invalidating() {
            return None;
        }

        self.caches.job_of(inode)?;
        let size = self.known(inode)?.size;
        let is_certain = size == write.offset
            && !self
                .table
                .in_flight()
                .any(|other| other.inode == inode && other.opcode == Opcode::Write);
        is_certain.then(|| size.checked_add(write.size.into()))?
    }

    /// Fails the `rmdir` with which some programs find out that they have to empty a directory first.
    pub(super) fn refuse_full_directory(&mut self, exchange: &mut Exchange<'_, '_>) -> Option<Step> {
        let holder = self.holder(exchange).filter(|it| matches!(it, Holder::Job(_)))?;
        let (directory, name, caches) = (exchange.inode(), exchange.request.name().ok()?, &self.caches);
        let [parent, child] = [directory, caches.kernel_cache.lasting_entry(directory, name)?]
            .map(|inode| caches.own(inode, holder, self.now));

        // A mount point would get `EBUSY`.
        let is_certain = parent?.mount()? == child?.mount()?
            && !self.is_anchored(directory, name)
            && !self.gate.is_invalidating();
        (is_certain && child?.has_entries()).then(|| exchange.fail(Errno::ENOTEMPTY))?
    }

    /// Adds a `directory` that home has given to the job of the pending request `unique`.
    pub(super) fn hold_ahead(&mut self, unique: u64, directory: &[u8]) -> Result<(), WireError> {
        let mut all = post_op::decode(directory)?;
        self.allow_opens(&all.inodes);
        let given = all.inodes.last_mut().filter(|given| given.flags & HELD != 0);
        let given = given.ok_or(WireError::Malformed("held directory"))?;
        self.owners.hide_in(&mut given.attributes);
        let Some(request) = self.table.forwarded(unique) else {
            return Ok(());
        };

        // Home has executed that request and the earlier deferred ones.
        let is_current = self.caches.is_fresh(given.inode, request.sent_at)
            && !self
                .table
                .in_flight()
                .any(|other| !std::ptr::eq(other, request) && other.may_disturb(given.inode));
        if let Some(creator) = request.creator.filter(|_| is_current) {
            self.caches
                .hold_ahead(given, &all.names, creator.job, (request.sent_at, self.now));
        }
        Ok(())
    }

    /// Returns the link sources if home would otherwise have no capacity for the ones that follow this link.
    pub(super) fn make_room_for_sources(&mut self, exchange: &mut Exchange<'_, '_>) -> Option<Step> {
        let LinkRequest { old_inode } = exchange.request.record().ok()?;
        let sources = self.caches.sources.make_room(old_inode)?;
        self.give_back(sources);
        None
    }

    pub(super) fn return_files(&mut self) {
        self.caches.changes += 1;
        self.caches.recall();
        self.give_back(Delegation::Files);
    }

    /// Returns the spare inodes, the link sources and the clock if guests have stopped using them.
    pub(super) fn return_unused(&mut self) {
        if self.dates.tick() {
            self.give_back(Delegation::Readings(false));
        }
        if self.spares.expire((self.caches.changes, self.now)) {
            self.give_back(Delegation::Spares);
        }
        if let Some(sources) = self.caches.sources.expire(self.now) {
            self.give_back(sources);
        }
    }

    pub(super) fn own_header(&self) -> RequestHeader {
        let (uid, gid) = self.owner;
        RequestHeader {
            uid,
            gid,
            ..RequestHeader::default()
        }
    }

    pub(super) fn give_back(&mut self, delegation: Delegation) {
        self.send_own(
            self.own_header(),
            Opcode::NotifyReply,
            delegation.to_wire().as_bytes(),
        );
    }
}
