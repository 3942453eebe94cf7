//! The stages for file locks.

use afield_abi::fuse::{LOCK_ASYNC, LOCK_FLOCK, LOCK_OFD, LockRequest, Opcode, RequestHeader};
use zerocopy::IntoBytes;

use super::Client;
use super::opens::local_handle;
use super::outbox::for_home;
use super::stages::{Exchange, Step};
use crate::locks::flock;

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

        self.outbox.push_back(for_home(&exchange.request, exchange.pid()));
        exchange.answer(&[])
    }
}
