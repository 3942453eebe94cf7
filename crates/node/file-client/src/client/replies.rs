//! Completes requests when home replies.

use afield_abi::fuse::{
    EntryReply, FileSystemReply, IoctlReply, Opcode, OpenReply, ReplyHeader, open_reply_flag,
};
use afield_abi::rendezvous::EXECUTE_AT_HOME;
use afield_fuse_device::RESERVED_BITS;
use afield_fuse_device::owners::Owners;
use afield_link::contents;
use afield_link::shortcuts::Shortcut;
use afield_link::wire::WireError;
use afield_linux::{Errno, Pid};
use zerocopy::{FromBytes, IntoBytes};

use super::file_systems::treatment_of;
use super::opens::apply_reload;
use super::{Awaited, Client, Event, HomeReply, Treatment};
use crate::inodes::Cause;
use crate::request::data_reply;
use crate::table::{Entry, Forwarded, PendingOpen, Purpose, is_from_kernel};
use crate::write_behind::WriteResult;

impl HomeReply {
    fn open_reply(&mut self) -> Result<OpenReply, Errno> {
        match (self.error, OpenReply::read_from_prefix(self.body())) {
            (0, Ok((open, _))) => Ok(open),
            (error @ ..0, _) => Err(Errno::from_raw(error.saturating_neg())),
            _ => Err(Errno::EIO),
        }
    }
}

impl Client {
    /// Describes the request `unique`, and hands its note back. Call before [`handle_reply`](Self::handle_reply).
    pub fn awaited(&mut self, unique: u64) -> Option<Awaited> {
        match self.table.get_mut(unique)? {
            Entry::Forwarded(request) => Some(Awaited {
                opcode: request.opcode,
                inode: request.inode,
                thread: request.thread,
                is_mounter: request.is_mounter,
                is_behind: false,
                note: request.note.take(),
            }),
            Entry::Open { key, .. } => Some(Awaited {
                opcode: Opcode::Open,
                inode: key.inode,
                thread: Pid::NONE,
                is_mounter: false,
                is_behind: true,
                note: None,
            }),
            _ => None,
        }
    }

    /// Handles a [`FileReply`](afield_link::frame::Kind::FileReply) frame.
    ///
    /// # Errors
    /// Fails if the reply is malformed.
    pub fn handle_reply(&mut self, mut reply: HomeReply) -> Result<(), WireError> {
        for after in reply.after.inodes.iter_mut().chain(&mut reply.after.spares) {
            self.owners.hide_in(&mut after.attributes);
        }
        let (unique, error) = (reply.unique, reply.error);
        let records = std::mem::take(&mut reply.after.file_systems);
        self.free_space.replied(unique, records.clone(), self.now);
        self.allow_opens(&reply.after.inodes);
        self.settle_waiting_write(&mut reply);
        match self.write_behind.replied(unique, error, reply.body(), self.now) {
            None => {}
            Some(WriteResult::Done) => return Ok(()),
            Some(WriteResult::Failed { inode }) => {
                self.invalidate(inode, Cause::Failed);
                self.invalidate_pages([inode]);
                return Ok(());
            }
        }

        let passing = self.gate.is_behind();
        self.caches.note_order(passing);
        match self.table.remove(unique) {
            None => {}
            Some(Entry::Parked { .. }) => return Err(WireError::Malformed("file reply")),
            Some(Entry::Forwarded(request)) => {
                self.note_reply_for_leases(&request, &mut reply);
                self.dates.confirm(request.sent_at, self.now);
                if request.opcode == Opcode::Open {
                    self.reload_contents(request.inode, reply.body());
                }
                if !passing {
                    self.keep_for_mounts(&request, &mut reply);
                }
                self.complete(*request, reply, passing)?;
            }
            Some(Entry::Deferred(request)) => self.confirm_deferred(&request, &reply, passing),
            Some(Entry::Open { handle, key }) => {
                self.opened_behind(handle, key, reply.open_reply().map(|open| open.handle));
            }
            Some(Entry::Reopen { key, sent_at }) => {
                let is_current = !passing && self.caches.is_fresh(key.inode, sent_at);
                if reply
                    .open_reply()
                    .is_ok_and(|open| self.keep_unused(key, &open, is_current))
                {
                    self.count(Shortcut::DormantFiles);
                }
            }
            Some(Entry::Lease(inode)) => self.lease_answered(inode, unique, error),
            Some(Entry::Hashes(query)) => {
                self.hashed(query, (error == 0 && !passing).then_some(&*reply.body()))
            }
            Some(Entry::Suspend(_)) if error == 0 => {}
            Some(Entry::Suspend(handle)) => {
                let unused = self.caches.opens.refused(handle, error == -libc::EAGAIN);
                self.close(unused);
            }
            Some(Entry::Fetch(fetch, sent)) => {
                self.fetched(fetch, sent, (error == 0 && !passing).then_some(reply.bytes))
            }
        }

        for record in records {
            self.lock_leases
                .set_figures(record.inode, record.figures, self.now);
        }
        Ok(())
    }

    /// Adjusts home's reply for the kernel, and updates the caches. A reply that is `passing` has overtaken an
    /// invalidation, so it may be from a later version of the file than the caches, or an earlier one.
    pub(super) fn complete(
        &mut self,
        mut request: Forwarded,
        mut reply: HomeReply,
        passing: bool,
    ) -> Result<(), WireError> {
        if reply.error == 0 {
            self.check_body(&request, reply.body())?;
        }

        // A change to a name can serve as a lock.
        if matches!(request.opcode, Opcode::SetLock | Opcode::SetLockWait)
            || request.opcode.changes_names() && request.opcode != Opcode::Create
            || matches!(&request.purpose, Purpose::Open(how) if how.is_exclusive)
        {
            self.handle_synchronization();
        }

        let (thread, error) = (request.thread, reply.error);
        if error == -libc::ESTALE {
            self.stale_at = Some(self.now);
        }
        if matches!(request.opcode, Opcode::SetLock | Opcode::SetLockWait) && error == 0 {
            self.locks.granted(request.inode, reply.unique);
        }

        let mut treatment = Treatment::Plain;
        let is_output = matches!(&request.purpose, Purpose::Open(how) if how.is_output);
        match std::mem::take(&mut request.purpose) {
            Purpose::Open(_) if error == -EXECUTE_AT_HOME.as_raw() => {
                treatment = Treatment::ExecuteAtHome(thread)
            }
            Purpose::Open(mut how) if error == 0 => {
                // A generated file's text comes only with an open. If that is dropped and the handle is reused, every read waits.
                let is_generated = |open: OpenReply| open.open_flags & open_reply_flag::DIRECT_IO != 0;
                how.is_uncached |=
                    passing && request.opcode == Opcode::Open && reply.open_reply().is_ok_and(is_generated);

                self.opened((request.opcode, request.inode), &how, reply.body());
                if request.opcode == Opcode::Open {
                    self.take_contents(request.inode, &how, &mut reply, passing)?;
                }
                apply_reload(request.opcode, reply.body());
            }
            Purpose::Confirms(point) if request.opcode == Opcode::Write => {
                self.write_behind.waited(point, error, reply.body(), self.now);
            }
            Purpose::Confirms(point) => self.write_behind.confirmed(point),
            Purpose::Fill(fill) if error == 0 => self.snapshots.filled(fill, reply.body()),
            Purpose::Zeroes(range) if error == 0 => self.snapshots.zeroed(request.inode, range),
            Purpose::Enlarged(read) if error == 0 => {
                let wanted =
                    self.read_ahead
                        .completed(&read, &reply.bytes[size_of::<ReplyHeader>()..], self.now);
                reply.bytes = data_reply(reply.unique, &[wanted]);
            }
            // Perhaps only the added part has failed.
            Purpose::Enlarged(read) => {
                self.read_ahead.released(read.read.handle);
                self.events.push(Event::Retry(read.original));
                return Ok(());
            }
            Purpose::Chunks(read) => {
                let trimmed = (error == 0).then(|| read.trim(reply.body()));
                let whole = trimmed.map(|trimmed| std::mem::replace(&mut reply.bytes, trimmed));
                self.digest(read.into_fetch(), whole.filter(|_| !passing));
            }
            Purpose::Keeps(handle) => {
                let unused = self.caches.opens.take_back(request.inode, handle, error == 0);
                self.close(unused);
            }
            Purpose::Lock { is_ioctl: true, .. } if error == 0 => {
                reply.bytes = data_reply(reply.unique, &[IoctlReply::default().as_bytes()]);
            }
            Purpose::Lock {
                is_interrupted: true, ..
            } if error == -libc::EINTR => {
                treatment = Treatment::Interrupted(thread);
            }
            _ => {}
        }
        if let (Opcode::FileSystem, Ok((figures, _))) =
            (request.opcode, FileSystemReply::mut_from_prefix(reply.body()))
        {
            treatment = treatment_of(thread, figures);
        }

        let is_renamed = request.opcode == Opcode::Lookup && self.has_lost_name(thread, reply.body());
        if request.opcode == Opcode::Lookup && (passing || request.is_contested || is_renamed) {
            treatment = Treatment::Contested {
                thread,
                stops: passing,
            };
        }

        // The thread that receives this reply holds a lock that the invalidations need.
        let invalidations = self.record(&mut request, &mut reply, passing);
        if error == 0 {
            self.forget_shown(request.opcode, &request.touched);
        }
        if error == 0 && is_output && !passing {
            self.adopt_opened(&request);
        }
        if treatment == Treatment::Plain && (passing || !invalidations.is_empty()) {
            treatment = Treatment::Stop(thread);
        }
        if let Treatment::Contested { stops, .. } = &mut treatment {
            *stops |= is_renamed && !invalidations.is_empty();
        }
        self.gate.invalidate(invalidations);
        if is_from_kernel(reply.unique) {
            let bytes = reply.bytes;
            self.events.push(Event::Reply { bytes, treatment });
        }
        Ok(())
    }

    /// Takes home's count of a file's lost names out of the reply to a lookup. Returns whether it is news to `thread`, which
    /// may then still be using such a name.
    fn has_lost_name(&mut self, thread: Pid, body: &mut [u8]) -> bool {
        /// Forgetting an entry can only repeat a `rename` between hard links once more.
        const ENTRIES_MAX: usize = 4096;

        let Ok((entry, _)) = EntryReply::mut_from_prefix(body) else {
            return false;
        };
        if self.lost_names.len() >= ENTRIES_MAX {
            self.lost_names.clear();
        }
        let lost = std::mem::take(&mut entry.generation);
        lost > 0 && self.lost_names.insert((thread, entry.inode), lost) != Some(lost)
    }

    /// Validates the body of a successful reply, and translates the owners in it.
    fn check_body(&mut self, request: &Forwarded, body: &mut [u8]) -> Result<(), WireError> {
        // The inode of a FIFO or device may have been replaced with a proxy.
        let is_valid =
            |(entry, _): (EntryReply, _)| entry.inode & RESERVED_BITS & !afield_fuse_device::SPECIAL == 0;
        if request.opcode == Opcode::Lookup && !EntryReply::read_from_prefix(body).is_ok_and(is_valid) {
            return Err(WireError::Malformed("file reply"));
        }

        if Owners::reply_has_owners(request.opcode) {
            self.owners.hide_in_reply(request.opcode, body);
        }
        Ok(())
    }

    /// Forgets the description of a file's contents if the `body` of an arriving reply to `OPEN` demands that.
    pub(super) fn reload_contents(&mut self, inode: u64, body: &[u8]) {
        if let (Some(cache), Ok((open, _))) = (&mut self.contents, OpenReply::read_from_prefix(body))
            && open.open_flags & open_reply_flag::RELOAD != 0
        {
            cache.changed(inode);
        }
    }

    /// Moves the description of the contents from the reply to an `OPEN` into the content cache.
    fn take_contents(
        &mut self,
        inode: u64,
        how: &PendingOpen,
        reply: &mut HomeReply,
        passing: bool,
    ) -> Result<(), WireError> {
        let unique = reply.unique;
        let (Some(cache), Ok((open, told))) = (&mut self.contents, OpenReply::read_from_prefix(reply.body()))
        else {
            return Ok(());
        };

        let is_described = !told.is_empty() && open.open_flags & open_reply_flag::KEEP_CACHE != 0;
        match (how.is_read_only, is_described, passing) {
            (true, true, false) => {
                let chunks = cache.opened(inode, &contents::decode(told)?, Some(how.requested_at));
                self.save(chunks);
            }
            (true, true, true) => cache.opened_unconfirmed(inode, &contents::decode(told)?, how.requested_at),
            (true, false, false) => cache.changed(inode),
            _ => {}
        }
        reply.bytes = data_reply(unique, &[open.as_bytes()]);
        Ok(())
    }
}
