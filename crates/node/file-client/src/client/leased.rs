//! The stages that lock and open a file under its [lease](crate::lock_leases), and the leases' beginnings and ends.

use afield_abi::fuse::{
    CreateRequest, FileLock, FileSystemReply, FlushRequest, LOCK_ASYNC, LockReply, LockRequest,
    OPEN_FOR_EXECUTION, Opcode, OpenReply, OpenRequest, ReleaseRequest, RequestHeader, SetAttributesRequest,
    release_flag, set_flag,
};
use afield_link::deferred::{DEFERRED, Delegation, Scope, assigned_id};
use afield_link::invalidation::Change;
use afield_link::lock_leases::{LOCK_LEASE, LOCK_RENEWAL, OPEN_LEASE, database_of};
use afield_link::shortcuts::Shortcut;
use afield_linux::Pid;
use zerocopy::{FromBytes, IntoBytes};

use super::stages::{Exchange, Step};
use super::{Client, HomeReply};
use crate::inodes::InodeEvent;
use crate::lock_leases::{BUSY_PAUSE, DENIED_PAUSE, Lease, Usage};
use crate::locks::flock;
use crate::table::{Entry, Forwarded, PendingOpen, Unconfirmed};

/// The flags with which an open file is not used again, or does not get one that has been used.
const SPECIAL_FLAGS: u32 = (libc::O_SYNC | libc::O_DIRECT | libc::O_NOATIME) as u32 | OPEN_FOR_EXECUTION;

impl Client {
    /// Returns the caller's job, if that may have leases.
    fn leasing_job(&self, exchange: &Exchange<'_, '_>) -> Option<Pid> {
        let caller = self.deferring_caller(exchange)?;
        (caller.scope == Scope::Delegation && self.uses(Shortcut::LockLeases)).then_some(caller.job)
    }

    /// Returns the lease of `inode` if the caller may rely on it now. A grant can overtake the invalidations for the last user's changes.
    fn usable_lease(&self, exchange: &Exchange<'_, '_>, inode: u64) -> Option<&Lease> {
        let lease = self.lock_leases.leases.get(&inode)?;
        let must_wait = self.outage.is_away || self.gate.is_invalidating() || self.gate.is_behind();
        (!must_wait && lease.is_usable(self.now) && self.leasing_job(exchange) == Some(lease.job))
            .then_some(lease)
    }

    /// Returns whether a request creates or removes a file that belongs to an SQLite database which only the caller's job has open.
    pub(super) fn is_for_journal(&self, exchange: &Exchange<'_, '_>) -> bool {
        let start = match exchange.request.opcode {
            Opcode::Create => size_of::<CreateRequest>(),
            Opcode::Unlink => 0,
            _ => return false,
        };
        let rest = exchange.request.body().get(start..);
        rest.and_then(|rest| database_of(rest.split(|byte| *byte == 0).next()?))
            .and_then(|name| self.caches.kernel_cache.lasting_entry(exchange.inode(), name))
            .and_then(|database| self.usable_lease(exchange, database))
            .is_some()
    }

    /// Follows the owners of record locks, and the changes after which an `open` may fail.
    pub(super) fn note_for_leases(&mut self, exchange: &mut Exchange<'_, '_>) -> Option<Step> {
        let (request, inode, leases) = (&exchange.request, exchange.inode(), &mut self.lock_leases);
        let is_init = request.header.pid == Pid::INIT;
        match request.opcode {
            // Init probes the open files that are about to leave the node.
            Opcode::GetLock if is_init => self.return_lease(inode),
            Opcode::GetLock | Opcode::SetLock | Opcode::SetLockWait => {
                leases.add_locker(inode, &request.record().ok()?)
            }
            Opcode::Flush
                if !is_init && (exchange.context.caller.is_some() || exchange.context.has_lock_owners) =>
            {
                let FlushRequest { lock_owner, .. } = request.record().ok()?;
                leases.remove_lockers(inode, |_, kind, owner| (kind, owner) == (0, lock_owner));
            }
            Opcode::Release => {
                let ReleaseRequest { handle, .. } = request.record().ok()?;
                leases.remove_lockers(inode, |of, _, _| of == handle);
            }
            Opcode::SetAttributes => {
                let set: SetAttributesRequest = request.record().ok()?;
                let changes_mode = set.valid & set_flag::MODE != 0 && set.mode & 0o6600 != 0o600;
                // Home's kernel treats a truncation by name like an open.
                let truncates = set.valid & (set_flag::SIZE | set_flag::HANDLE) == set_flag::SIZE;
                if changes_mode
                    || truncates
                    || set.valid & set_flag::UID != 0 && set.uid != request.header.uid
                {
                    self.return_lease(inode);
                }
            }
            Opcode::SetExtended => self.return_lease(inode),
            _ => {}
        }
        None
    }

    /// Takes or tests a lock that nothing can conflict with, and asks for the lease that shows this.
    pub(super) fn lock_leased(&mut self, exchange: &mut Exchange<'_, '_>) -> Option<Step> {
        let (inode, now) = (exchange.inode(), self.now);
        let record: LockRequest = exchange.request.record().ok()?;

        // Home may execute such a request after this one.
        let may_overlap = |other: &Forwarded| {
            use Opcode::{Flush, GetLock, Open, SetLock, SetLockWait};
            other.inode == inode && matches!(other.opcode, GetLock | SetLock | SetLockWait | Flush | Open)
        };
        let is_own = |job: &Pid| {
            let lease = self.lock_leases.leases.get(&inode);
            lease.is_none_or(|lease| (lease.job, lease.usage) == (*job, Usage::Open(record.handle)))
                && exchange.ioctl.is_none()
                && !self.lock_leases.has_rivals(inode)
                && !self.table.in_flight().any(may_overlap)
        };
        let Some(job) = self.leasing_job(exchange).filter(is_own) else {
            self.return_lease(inode);
            return None;
        };
        if record.lock.kind as i32 == libc::F_UNLCK || self.lock_leases.is_paused(inode, job, now) {
            return None;
        }

        let header = RequestHeader {
            pid: exchange.pid(),
            padding: 0,
            ..exchange.request.header
        };
        self.request_lease(header, job, record.handle);
        self.usable_lease(exchange, inode)?;
        self.count(Shortcut::LockLeases);
        if exchange.request.opcode == Opcode::GetLock {
            let kind = libc::F_UNLCK as u32;
            let lock = FileLock { kind, ..record.lock };
            return exchange.answer(LockReply { lock }.as_bytes());
        }

        let granted = LockRequest {
            flags: record.flags | LOCK_ASYNC,
            ..record
        };
        let padding = DEFERRED;
        self.send_own(
            RequestHeader { padding, ..header },
            Opcode::SetLock,
            granted.as_bytes(),
        );
        self.locks.write_locks.remove(&inode);
        self.handle_synchronization();
        // SQLite follows each transaction with a `stat`, which the node answers only for a file that it holds.
        if let [directory] = self.caches.kernel_cache.parents(inode)[..] {
            self.adopt((directory, inode), job);
        }
        exchange.answer(&[])
    }

    /// Records that `job` locks a file through `handle`, and asks for the lease or its renewal if that is due.
    fn request_lease(&mut self, header: RequestHeader, job: Pid, handle: u64) {
        let (inode, now) = (header.inode, self.now);
        let lease = self.lock_leases.leases.remove(&inode);
        let mut lease = lease.unwrap_or_else(|| Lease::new(job, handle, now));
        lease.locked_at = now;

        if lease.needs_request(now) {
            let record = LockRequest {
                flags: LOCK_LEASE | if lease.is_granted() { LOCK_RENEWAL } else { 0 },
                ..flock(handle, libc::F_WRLCK)
            };
            let unique = self.send_own(header, Opcode::SetLock, record.as_bytes());
            self.table.insert(unique, Entry::Lease(inode));
            lease.requested(unique, now);
        }
        self.lock_leases.leases.insert(inode, lease);
    }

    /// Keeps the open file of a lease for the next `open`.
    pub(super) fn release_leased(&mut self, exchange: &mut Exchange<'_, '_>) -> Option<Step> {
        let (inode, release) = (exchange.inode(), exchange.request.edit::<ReleaseRequest>()?);
        let lease = self.lock_leases.leases.get_mut(&inode);
        lease
            .filter(|lease| lease.usage == Usage::Open(release.handle))?
            .usage = Usage::Closed(release.flags);

        // The handle could return to the cache only after a round trip. This request closes it instead.
        if release.release_flags & release_flag::KEEP != 0 {
            release.release_flags &= !release_flag::KEEP;
            let _closed = self.caches.opens.take_back(inode, release.handle, false);
        }
        None
    }

    /// Gives an `open` the idle open file of a lease. Any other open at home would have to wait for the lease's return.
    pub(super) fn open_leased(&mut self, exchange: &mut Exchange<'_, '_>) -> Option<Step> {
        let (inode, OpenRequest { flags, .. }) = (exchange.inode(), exchange.request.record().ok()?);
        let fits = |lease: &Lease| match lease.usage {
            Usage::Closed(before) => {
                (before ^ flags) & libc::O_ACCMODE as u32 == 0
                    && (before | flags) & SPECIAL_FLAGS == 0
                    && flags as i32 & (libc::O_ACCMODE | libc::O_TRUNC) != libc::O_RDONLY | libc::O_TRUNC
                    && !lease.has_changed
            }
            Usage::Open(_) => false,
        };
        if self.usable_lease(exchange, inode).is_some_and(fits) {
            return self.reopen(exchange, flags);
        }

        // A cached handle needs nothing from home.
        if self.open_key(&exchange.request).is_none() {
            self.return_lease(inode);
        }
        None
    }

    fn reopen(&mut self, exchange: &mut Exchange<'_, '_>, flags: u32) -> Option<Step> {
        let (inode, now) = (exchange.inode(), self.now);
        let header = RequestHeader {
            unique: self.table.new_id(),
            pid: exchange.pid(),
            padding: DEFERRED,
            ..exchange.request.header
        };
        let handle = assigned_id(&header);
        self.lock_leases.leases.get_mut(&inode)?.usage = Usage::Open(handle);

        let known = self.known(inode);
        self.track(exchange);
        let changed: Vec<_> = exchange.forwarded.take()?.touched.inodes().collect();
        if flags as i32 & libc::O_TRUNC != 0 {
            self.apply(inode, InodeEvent::Restamped);
            self.dates.choose(None, (self.caches.changes, 0), now);
            self.announce(true);
        }

        let before = known.filter(|_| !changed.is_empty());
        let unconfirmed = Unconfirmed {
            changed,
            changes: self.caches.changes,
            ..Unconfirmed::default()
        };
        let open_flags = OPEN_LEASE;
        self.send_deferred(header, OpenRequest { flags, open_flags }.as_bytes(), unconfirmed);

        let mut reply = self.open_deferred(inode, handle, flags as i32, before);
        let how = PendingOpen::new(Opcode::Open, flags, now);
        self.opened((Opcode::Open, inode), &how, reply.as_mut_bytes());
        exchange.answer(reply.as_bytes())
    }

    /// Prepares an `open` that waits for home. One for writing asks for the lease, which saves the wait for the first lock.
    pub(super) fn open_with_lease(&mut self, exchange: &mut Exchange<'_, '_>) -> Option<Step> {
        let (inode, unique) = (exchange.inode(), exchange.unique());
        self.return_lease(inode);

        let job = self.leasing_job(exchange)?;
        let open = exchange.request.edit::<OpenRequest>()?;
        if open.flags & libc::O_ACCMODE as u32 != 0 && !self.lock_leases.is_paused(inode, job, self.now) {
            open.open_flags |= OPEN_LEASE;
            self.lock_leases.opens.insert(inode, (unique, job));
        }
        None
    }

    /// Takes what concerns leases out of home's `reply` to a request for which a guest has waited.
    pub(super) fn note_reply_for_leases(&mut self, request: &Forwarded, reply: &mut HomeReply) -> Option<()> {
        let (inode, unique, now) = (request.inode, reply.unique, self.now);
        if request.opcode == Opcode::FileSystem {
            let (figures, _) = FileSystemReply::read_from_prefix(reply.body()).ok()?;
            self.lock_leases.set_figures(inode, figures, now);
        }

        let opens = &mut self.lock_leases.opens;
        let job = opens
            .get(&inode)
            .filter(|open| open.0 == unique)
            .map(|open| open.1);
        job.inspect(|_| _ = opens.remove(&inode));
        let body = (request.opcode == Opcode::Open).then(|| reply.body())?;
        let (open, _) = OpenReply::mut_from_prefix(body).ok()?;
        if open.open_flags & OPEN_LEASE == 0 {
            return None;
        }

        open.open_flags &= !OPEN_LEASE;
        match job {
            Some(job) => {
                let mut lease = Lease::new(job, open.handle, now);
                lease.granted(now);
                self.lock_leases.leases.insert(inode, lease);
            }
            None => self.give_lease_back(inode),
        }
        Some(())
    }

    /// Handles home's reply to the request `unique` for the lease of `inode`.
    pub(super) fn lease_answered(&mut self, inode: u64, unique: u64, error: i32) {
        let lease = self.lock_leases.leases.get_mut(&inode);
        let Some(lease) = lease.filter(|lease| lease.awaits(unique)) else {
            return;
        };
        if error == 0 {
            return lease.granted(self.now);
        }

        let (job, pause) = (
            lease.job,
            if error == -libc::EPERM {
                DENIED_PAUSE
            } else {
                BUSY_PAUSE
            },
        );
        self.lock_leases.pause(inode, job, self.now + pause);
        self.return_lease(inode);
    }

    /// Answers `statfs` on an empty lock file, which cargo calls before each lock.
    pub(super) fn describe_leased(&mut self, exchange: &mut Exchange<'_, '_>) -> Option<Step> {
        let inode = exchange.inode();
        let figures = self.usable_lease(exchange, inode)?.figures(self.now)?;
        let file = self.known(inode)?;
        (file.size == 0).then(|| self.answer_figures(exchange, figures))
    }

    /// Records another process's change, which may be to a leased file's mode.
    pub(super) fn note_change_for_leases(&mut self, change: Change<'_>) {
        let inodes = match change {
            Change::Everything => 0..=u64::MAX,
            Change::Attributes { inode } | Change::Contents { inode } => inode..=inode,
            Change::Name { .. } => return,
        };
        for (_, lease) in self.lock_leases.leases.range_mut(inodes) {
            lease.has_changed = true;
        }
    }

    pub(super) fn recall_lease(&mut self, inode: u64) {
        if let Some(job) = self.lock_leases.leases.get(&inode).map(|lease| lease.job) {
            self.lock_leases.pause(inode, job, self.now + BUSY_PAUSE);
            self.return_lease(inode);
        }
    }

    /// Gives up the lease of `inode`, and any that is on its way.
    pub(super) fn return_lease(&mut self, inode: u64) {
        self.lock_leases.opens.remove(&inode);
        if self.lock_leases.leases.contains_key(&inode) {
            self.give_lease_back(inode);
        }
    }

    fn give_lease_back(&mut self, inode: u64) {
        self.lock_leases.opens.remove(&inode);
        self.lock_leases.leases.remove(&inode);
        self.give_back(Delegation::Locks(inode));
    }

    fn return_leases(&mut self, is_due: impl Fn(&Lease) -> bool) {
        let due = self.lock_leases.leases.iter().filter(|(_, lease)| is_due(lease));
        for inode in Vec::from_iter(due.map(|(inode, _)| *inode)) {
            self.give_lease_back(inode);
        }
    }

    pub(super) fn return_idle_leases(&mut self) {
        let now = self.now;
        self.lock_leases.expire_pauses(now);
        self.return_leases(|lease| lease.is_idle(now));
    }

    /// Returns whether the job with the first process `job` has any lease.
    pub fn has_leases(&self, job: Pid) -> bool {
        self.lock_leases.leases.values().any(|lease| lease.job == job)
    }

    /// Returns a job's leases. Call before its end is reported, since the user's next command may open the files with `O_NONBLOCK`.
    pub fn handle_job_end(&mut self, job: Pid) {
        self.return_leases(|lease| lease.job == job);
    }
}
