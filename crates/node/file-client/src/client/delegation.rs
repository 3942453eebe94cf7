//! Answers questions about the files that guests hold, and returns delegations.

use afield_abi::fuse::{AccessRequest, LinkRequest, Opcode, RequestHeader};
use afield_link::deferred::{ASSIGNED, Delegation, Scope};
use afield_link::post_op::{self, HELD};
use afield_link::wire::WireError;
use afield_linux::Errno;
use zerocopy::IntoBytes;

use super::answers::answer_attributes;
use super::stages::{Exchange, Step};
use super::{Caller, Client};
use crate::caches::births;
use crate::caches::holdings::Holder;
use crate::table::Forwarded;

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
        Some(self.caches.holdings.role(exchange.inode(), creator)).filter(|holder| *holder != Holder::Nobody)
    }

    /// Answers an `access` that the mode of a held or new file allows its owner.
    pub(super) fn access_held(&mut self, exchange: &mut Exchange<'_, '_>) -> Option<Step> {
        self.deferring_caller(exchange)?;
        let record = self.caches.holdings.recent(exchange.inode(), self.now);
        let record = record.filter(|record| record.holder.is_some())?;
        // The mount may forbid executing a file.
        let known = if record.kind() == libc::S_IFDIR { 0o7 } else { 0o6 };
        let AccessRequest { mask, .. } = exchange.request.record().ok()?;
        let is_owner = record.attributes.uid == exchange.request.header.uid;
        (is_owner && mask & !(record.attributes.mode >> 6 & known) == 0).then(|| exchange.answer(&[]))?
    }

    /// Fails the `rmdir` with which some programs find out that they have to empty a directory first.
    pub(super) fn refuse_full_directory(&mut self, exchange: &mut Exchange<'_, '_>) -> Option<Step> {
        let holder = self.holder(exchange).filter(|it| matches!(it, Holder::Job(_)))?;
        let (directory, name, caches) = (exchange.inode(), exchange.request.name().ok()?, &self.caches);
        let [parent, child] = [directory, caches.kernel_cache.lasting_entry(directory, name)?]
            .map(|inode| caches.holdings.own(inode, holder, self.now));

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
        self.owners
            .iter_mut()
            .for_each(|owners| owners.hide_in(&mut given.attributes));
        let Some(request) = self.table.forwarded(unique) else {
            return Ok(());
        };

        // Home has executed that request and the earlier deferred ones. Any other may change the directory, or move it out of the tree.
        let may_change = |other: &Forwarded| {
            let touched = &other.touched;
            touched.is_all()
                || touched.names().len() == 2
                || touched.inodes().any(|inode| inode == given.inode)
        };
        let is_current = self.caches.is_fresh(given.inode, request.sent_at)
            && !self
                .table
                .in_flight()
                .any(|other| !std::ptr::eq(other, request) && may_change(other));
        if let Some(creator) = request.creator.filter(|_| is_current) {
            (self.caches.holdings).hold_ahead(given, &all.names, creator.job, (request.sent_at, self.now));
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

    /// Answers the `fstat` with which many libraries follow a creation. The times are lower bounds, and the first write
    /// replaces them anyway.
    pub(super) fn describe_new(&mut self, exchange: &mut Exchange<'_, '_>) -> Option<Step> {
        let inode = exchange.inode();
        let attributes = self.caches.attributes.provisional(inode);
        let attributes = attributes.filter(|_| self.write_behind.knows(inode, inode))?;

        self.spares.hit();
        if exchange.request.opcode == Opcode::GetAttributes {
            return answer_attributes(exchange, attributes, 0);
        }

        let reply = self.caches.births.reply(inode, &attributes);
        let mut reply = reply.filter(|_| births::is_plain(&exchange.request))?;
        reply.valid = 0;
        exchange.answer(reply.as_bytes())
    }

    /// Records that a guest is about to wait for attributes, which a spare inode may avoid next time.
    pub(super) fn note_wait(&mut self, exchange: &mut Exchange<'_, '_>) -> Option<Step> {
        let known = self
            .caches
            .attributes
            .for_page_cache(exchange.inode(), self.now)?;
        if known.mode & libc::S_IFMT == libc::S_IFREG && known.inode & ASSIGNED != 0 && known.size == 0 {
            self.spares.missed();
        }
        None
    }

    pub(super) fn return_files(&mut self) {
        self.caches.changes += 1;
        self.caches.holdings.recall(self.caches.changes);
        self.give_back(Delegation::Files);
    }

    /// Returns the spare inodes and link sources if guests have stopped using them.
    pub(super) fn return_unused(&mut self) {
        if self.spares.expire(self.now) {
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
