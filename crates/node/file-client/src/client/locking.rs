//! The stages for file locks.

use afield_abi::fuse::{FlushRequest, LOCK_ASYNC, LOCK_FLOCK, LOCK_OFD, LockRequest, Opcode, RequestHeader};
use zerocopy::IntoBytes;

use super::Client;
use super::opens::local_handle;
use super::outbox::for_home;
use super::stages::{Exchange, Step};
use crate::locks::{WriteLock, flock};
use crate::table::Forwarded;
use crate::write_behind::CloseMode;

impl Client {
    pub(super) fn answer_probe(&mut self, exchange: &mut Exchange<'_, '_>) -> Option<Step> {
        self.locks.answer_probe(&exchange.request).map(Step::Reply)
    }

    pub(super) fn note_lock(&mut self, exchange: &Exchange<'_, '_>) {
        match exchange.request.record() {
            Ok(LockRequest { flags, .. }) if flags & LOCK_FLOCK != 0 => {
                self.locks.add(exchange.inode(), None)
            }
            Ok(LockRequest { flags: 0, owner, .. }) if exchange.context.has_lock_owners => {
                self.locks.add(exchange.inode(), Some(owner))
            }
            _ => self.locks.add_inode(exchange.inode()),
        }
        if let (Ok(record), Some(_), None) = (
            exchange.request.record(),
            exchange.context.caller,
            &exchange.ioctl,
        ) {
            self.locks.requested(&record);
            if record.flags & (LOCK_FLOCK | LOCK_OFD) == 0 && local_handle(&exchange.request).is_some() {
                let holders = self.locks.unflushed.entry(record.handle).or_default();
                holders.insert((exchange.pid(), record.owner));
            }
        }
    }

    /// Releases the record locks that were taken through a file that is now released without any `FLUSH`.
    pub(super) fn unlock_unflushed(&mut self, release: RequestHeader, handle: u64) -> Option<()> {
        let holders = self.locks.unflushed.remove(&handle)?;
        let whole = flock(self.caches.opens.home(handle)?, libc::F_UNLCK);
        for (pid, owner) in holders {
            let record = LockRequest {
                owner,
                flags: LOCK_ASYNC,
                ..whole
            };
            self.send_own(
                RequestHeader { pid, ..release },
                Opcode::SetLock,
                record.as_bytes(),
            );
        }
        Some(())
    }

    /// Completes an unlock at once. It cannot fail, and home executes it before any later request.
    pub(super) fn unlock_behind(&mut self, exchange: &mut Exchange<'_, '_>) -> Option<Step> {
        let record = exchange
            .request
            .edit::<LockRequest>()
            .filter(|_| exchange.ioctl.is_none());
        record
            .filter(|record| record.lock.kind as i32 == libc::F_UNLCK)?
            .flags |= LOCK_ASYNC;

        self.locks.write_locks.remove(&exchange.inode());
        self.outbox.push_back(for_home(&exchange.request, exchange.pid()));
        exchange.answer(&[])
    }

    /// Treats a request for a read lock like an unlock if its owner has just locked that range for writing, as SQLite has at
    /// each commit. No other process can hold a lock there.
    pub(super) fn downgrade_behind(&mut self, exchange: &mut Exchange<'_, '_>) -> Option<Step> {
        let (inode, unique) = (exchange.inode(), exchange.unique());
        let held = self.locks.write_locks.remove(&inode);
        let record: LockRequest = exchange.request.record().ok()?;
        if record.flags != 0 || !exchange.context.has_lock_owners {
            return None;
        }

        // Home may execute such a request after this one.
        let may_overlap = |other: &Forwarded| {
            other.inode == inode
                && matches!(
                    other.opcode,
                    Opcode::SetLock | Opcode::SetLockWait | Opcode::Flush
                )
        };
        match record.lock.kind as i32 {
            libc::F_WRLCK if !self.table.in_flight().any(may_overlap) => {
                let lock = WriteLock {
                    unique,
                    record,
                    is_granted: false,
                };
                self.locks.write_locks.insert(inode, lock);
                None
            }
            libc::F_RDLCK if held.is_some_and(|held| held.covers(&record)) => {
                exchange.request.edit::<LockRequest>()?.flags |= LOCK_ASYNC;
                self.outbox.push_back(for_home(&exchange.request, exchange.pid()));
                exchange.answer(&[])
            }
            _ => None,
        }
    }

    /// Treats a `close` like an unlock if it would wait only to release record locks. A deputy would release those of other jobs
    /// out of order.
    pub(super) fn unlock_by_close(&mut self, exchange: &mut Exchange<'_, '_>) -> Option<Step> {
        let (inode, flush) = (exchange.inode(), exchange.request.record::<FlushRequest>().ok()?);
        let unlocks = exchange.context.has_lock_owners && self.locks.has_records(inode, flush.lock_owner);
        let may_fail = self.write_behind.knows(flush.handle, inode)
            && self.write_behind.closing(flush.handle, self.now) == CloseMode::Waits;
        (unlocks && !may_fail).then(|| self.flush_behind(exchange, flush.handle))?
    }
}
