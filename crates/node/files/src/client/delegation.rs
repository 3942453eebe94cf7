//! Answers questions about the files that jobs hold, grants leased locks, and returns delegations.

use afield_abi::fuse::{
    AccessRequest, FileLock, LOCK_ASYNC, LOCK_LEASE, LockReply, LockRequest, Opcode, RequestHeader,
    SetAttributesRequest, set_flag,
};
use afield_link::deferred::{DEFERRED, Delegation, Scope};
use afield_link::shortcuts::Shortcut;
use zerocopy::IntoBytes;

use super::opens::local_handle;
use super::outbox::for_home;
use super::stages::{Exchange, Step};
use super::{Caller, Client};
use crate::lock_leases::Decision;
use crate::table::Entry;

impl Client {
    /// Returns the caller, if it may defer anything.
    pub(super) fn deferring_caller(&self, exchange: &Exchange<'_, '_>) -> Option<Caller> {
        let caller = exchange.context.caller?;
        // Users switch delegation off because others change the job's directories, which fails any deferred request.
        let may_defer = match caller.scope {
            Scope::Nothing => false,
            Scope::Delegation => self.uses(Shortcut::Delegation),
            Scope::Files | Scope::OwnNames => true,
        };
        (may_defer && self.has_service_credentials(&exchange.request.header)).then_some(caller)
    }

    /// Answers an `access` that the mode of a held file allows its owner.
    pub(super) fn access_held(&mut self, exchange: &mut Exchange<'_, '_>) -> Option<Step> {
        let job = self.deferring_caller(exchange)?.job;
        let record = self.caches.holdings.own(exchange.inode(), job, self.now)?;
        // The mount may forbid executing a file.
        let known = if record.kind() == libc::S_IFDIR { 0o7 } else { 0o6 };
        let AccessRequest { mask, .. } = exchange.request.record().ok()?;
        let is_owner = record.attributes.uid == exchange.request.header.uid;
        (is_owner && mask & !(record.attributes.mode >> 6 & known) == 0).then(|| exchange.answer(&[]))?
    }

    /// Answers the `fstat` with which many libraries follow a creation. The times are lower bounds, and the first write
    /// replaces them anyway.
    pub(super) fn describe_new(&mut self, exchange: &mut Exchange<'_, '_>) -> Option<Step> {
        let inode = exchange.inode();
        let attributes = self.caches.attributes.provisional(inode);
        let attributes = attributes.filter(|_| self.write_behind.knows(inode, inode))?;

        self.spares.hit();
        self.answer_once(exchange, attributes)
    }

    /// Grants or tests a lock under a lease, or asks for one.
    pub(super) fn grant_lock(&mut self, exchange: &mut Exchange<'_, '_>) -> Option<Step> {
        let (inode, record) = (exchange.inode(), exchange.request.record::<LockRequest>().ok()?);
        if exchange.ioctl.is_some()
            || local_handle(&exchange.request).is_some()
            || record.lock.kind as i32 == libc::F_UNLCK
        {
            return None;
        }

        let caller = self
            .deferring_caller(exchange)
            .filter(|caller| caller.scope == Scope::Delegation);
        match self.lock_leases.decide(inode, &record, self.now) {
            Decision::Return => self.give_back(Delegation::Locks(inode)),
            _ if caller.is_none() => {}
            Decision::Forward => {}
            Decision::Ask => {
                let (file, flags, pid) = ((inode, record.handle), LOCK_LEASE, exchange.pid());
                let header = RequestHeader {
                    pid,
                    ..exchange.request.header
                };
                let unique = self.send_own(
                    header,
                    Opcode::SetLock,
                    LockRequest { flags, ..record }.as_bytes(),
                );
                self.table.insert(unique, Entry::Lease(file));
                self.lock_leases.asked(file, unique);
            }
            Decision::Grant if exchange.request.opcode == Opcode::GetLock => {
                let kind = libc::F_UNLCK as u32;
                return exchange.answer(
                    LockReply {
                        lock: FileLock { kind, ..record.lock },
                    }
                    .as_bytes(),
                );
            }
            Decision::Grant => {
                exchange.request.edit::<LockRequest>()?.flags |= LOCK_ASYNC;
                (exchange.request.header.opcode, exchange.request.header.padding) =
                    (Opcode::SetLock as u32, DEFERRED);
                self.outbox.push_back(for_home(&exchange.request, exchange.pid()));
                self.handle_synchronization();
                return exchange.answer(&[]);
            }
        }
        None
    }

    /// Handles home's reply to a request for a lease. One that is `passing` may precede the last holder's changes.
    pub(super) fn lease_answered(&mut self, file: (u64, u64), unique: u64, is_given: bool, passing: bool) {
        self.lock_leases.answered(file, unique, is_given);
        if passing {
            self.end_lock_lease(file.0);
        }
    }

    /// Returns the lease of a file's locks before a request that would break it at home, or that closes the file.
    pub(super) fn return_lock_lease(&mut self, exchange: &mut Exchange<'_, '_>) -> Option<Step> {
        let (inode, request) = (exchange.inode(), &exchange.request);
        let by_path =
            |set: SetAttributesRequest| set.valid & (set_flag::SIZE | set_flag::HANDLE) == set_flag::SIZE;
        match request.opcode {
            Opcode::Release if self.lock_leases.released((inode, request.handle()?)) => {
                self.give_back(Delegation::Locks(inode));
            }
            Opcode::SetAttributes if request.record().is_ok_and(by_path) => self.end_lock_lease(inode),
            Opcode::Open => self.end_lock_lease(inode),
            _ => {}
        }
        None
    }

    pub(super) fn end_lock_lease(&mut self, inode: u64) {
        if self.lock_leases.end(inode) {
            self.give_back(Delegation::Locks(inode));
        }
    }

    pub(super) fn handle_recall(&mut self, delegation: Delegation) {
        match delegation {
            Delegation::Files => {
                self.caches.changes += 1;
                self.caches.holdings.recall(self.caches.changes);
            }
            Delegation::Locks(inode) => drop(self.lock_leases.end(inode)),
            Delegation::Spares | Delegation::Clock => return,
        }
        self.give_back(delegation);
    }

    /// Returns the leases, the spare inodes and the clock that guests have stopped using.
    pub(super) fn return_unused(&mut self) {
        for inode in self.lock_leases.trim(self.now) {
            self.give_back(Delegation::Locks(inode));
        }
        if self.spares.expire(self.now) {
            self.give_back(Delegation::Spares);
        }
        self.backlog.tick();
        if self.clock.tick() {
            self.give_back(Delegation::Clock);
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

    fn give_back(&mut self, delegation: Delegation) {
        self.send_own(
            self.own_header(),
            Opcode::NotifyReply,
            delegation.to_wire().as_bytes(),
        );
    }
}
