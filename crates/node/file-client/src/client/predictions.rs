//! Predicts the attributes of a held file whose changes are still on their way home.
//!
//! The node applies each [dated](crate::dates) change to its cached attributes, which then stay complete. A `stat` waits
//!
//! * after a change without a date, or whose ctime is in doubt;
//! * for a new inode whose number is unknown, and the first time for a new directory or symbolic link;
//! * if only home knows the result: the blocks of a large file with holes, the set-ID bits, the links after renaming a directory, and
//!   times that a file system may not store.

use std::time::Duration;

use afield_abi::fuse::{Attributes, Opcode, WriteRequest};
use afield_link::deferred::{ASSIGNED, DATED, Delegation, Scope, Stamps};
use afield_link::shortcuts::Shortcut;
use afield_link::wall_clock::ClockUse;
use afield_linux::Pid;

use super::Client;
use super::stages::{Exchange, Step};
use crate::caches::touched::{DataChange, Modifications};
use crate::dates::{Date, Times};
use crate::inodes::holding::Holder;
use crate::inodes::{InodeEvent, Validity};
use crate::request::Request;

/// The only block size for which the number of blocks is predicted.
const BLOCK_BYTES: u32 = 4096;

/// Every file system stores times up to this one.
const SECONDS_MAX: u64 = i32::MAX as u64;

/// The complete attributes that inodes have had before a change.
pub type Bases = Vec<(u64, Attributes)>;

fn stamped(mut attributes: Attributes, stamps: Stamps, times: Times) -> Attributes {
    let [time, ctime] = [times.date, times.ctime].map(|it| (it.as_secs(), it.subsec_nanos()));
    if stamps.atime {
        (attributes.atime, attributes.atime_nanoseconds) = time;
    }
    if stamps.mtime {
        (attributes.mtime, attributes.mtime_nanoseconds) = time;
    }
    (attributes.ctime, attributes.ctime_nanoseconds) = ctime;
    attributes
}

/// Returns the attributes of a directory in which `opcode` has changed a name.
fn directory_after(opcode: Opcode, before: Attributes, times: Times) -> Attributes {
    // Some file systems always report one link.
    let links = match opcode {
        Opcode::MakeDirectory if before.links > 1 => before.links.saturating_add(1),
        Opcode::RemoveDirectory if before.links > 1 => before.links - 1,
        _ => before.links,
    };
    stamped(Attributes { links, ..before }, Stamps::MODIFIED, times)
}

/// Returns the 512-byte blocks of a file that `write` leaves with `size`, and updates its `holes`. Assemblers and linkers write out of order.
fn blocks_after(write: &WriteRequest, before: &Attributes, size: u64, holes: &mut u64) -> Option<u64> {
    const UNITS: u64 = BLOCK_BYTES as u64 / 512;
    let count = |bytes: u64| bytes.div_ceil(BLOCK_BYTES.into());
    let below = |block: u64| if block < 64 { (1 << block) - 1 } else { u64::MAX };

    let (old, first) = (count(before.size), write.offset / u64::from(BLOCK_BYTES));
    let are_holes_known =
        before.blocks / UNITS + u64::from(holes.count_ones()) >= old && first <= old.max(64);
    let written = below(count(write.offset.checked_add(write.size.into())?)) & !below(first);
    *holes = (*holes | below(first) & !below(old)) & !written & below(count(size));
    are_holes_known.then(|| {
        before
            .blocks
            .max((count(size) - u64::from(holes.count_ones())) * UNITS)
    })
}

/// Completes `after`, which has what `request` has made of a file's size, mode, links and explicit times.
fn file_after(
    request: &Request<'_>,
    [before, after]: [Attributes; 2],
    holes: &mut u64,
    times: Times,
) -> Option<Attributes> {
    let stamps = match request.opcode {
        Opcode::Create => Stamps::BOTH,
        Opcode::Open | Opcode::Write => Stamps::MODIFIED,
        Opcode::SetAttributes => Stamps::of(&request.record().ok()?),
        _ => Stamps::NONE,
    };
    let blocks = match request.opcode {
        Opcode::Write => blocks_after(&request.record().ok()?, &before, after.size, holes)?,
        _ if after.size == before.size => before.blocks,
        _ => (after.size == 0).then_some(0)?,
    };

    let after = stamped(Attributes { blocks, ..after }, stamps, times);
    let is_plain = after.mode & (libc::S_IFMT | 0o7000) == libc::S_IFREG && before.mode & 0o7000 == 0;
    (is_plain && after.block_size == BLOCK_BYTES && after.atime.max(after.mtime) <= SECONDS_MAX)
        .then_some(after)
}

impl Client {
    /// Takes dates from home's readings alone, for a simulation whose time is not home's.
    pub fn simulate_dates(&mut self) {
        self.dates.is_simulated = true;
    }

    /// Sets the part that the node's clock has in dates. `read` returns a time between those of all earlier and all later changes
    /// to the node's own files.
    pub fn set_clock_use(&mut self, clock_use: ClockUse, read: fn() -> Duration) {
        self.dates.set_clock_use(clock_use, read);
    }

    /// Asks home for the readings that dates need, ahead of the request that is being tracked.
    fn start_dates(&mut self) -> bool {
        let starts = self.uses(Shortcut::DatedChanges) && self.dates.start(self.caches.changes + 1);
        if starts {
            self.give_back(Delegation::Readings(true));
            // No earlier request may pass for a confirmation of that.
            self.caches.changes += 1;
        }
        starts
    }

    /// Starts dating before a job with a volume can come to hold anything.
    pub(super) fn prepare_dates(&mut self, exchange: &mut Exchange<'_, '_>) -> Option<Step> {
        if self.dates.is_compared() && self.holding_job(exchange).is_some() {
            self.start_dates();
        }
        None
    }

    /// Keeps the next change, which has no date, in order with the earlier ones. The node `answers` it itself or not.
    pub(super) fn announce(&mut self, answers: bool) {
        for message in self.dates.announce(answers, self.now).into_iter().flatten() {
            self.give_back(message);
        }
    }

    /// Lets jobs see the new ctimes that a successful request causes.
    pub(super) fn forget_shown(&mut self, opcode: Opcode, touched: &Modifications) {
        for inode in touched.inodes() {
            if opcode != Opcode::Open || touched.data != DataChange::None {
                self.apply(inode, InodeEvent::Restamped);
            }
        }
    }

    /// Returns the caller's job, if that may hold files.
    pub(super) fn holding_job(&self, exchange: &Exchange<'_, '_>) -> Option<Pid> {
        let caller = self.deferring_caller(exchange)?;
        (caller.scope == Scope::Delegation).then_some(caller.job)
    }

    /// Returns what a change starts from. Call before it [touches](Self::touch) the caches.
    pub(super) fn bases(&self, touched: &Modifications) -> Bases {
        let base = |inode| {
            Some((
                inode,
                self.caches
                    .inodes
                    .attributes(inode, Validity::Predicted, self.now)?,
            ))
        };
        touched
            .inodes()
            .filter(|_| self.dates.is_running())
            .filter_map(base)
            .collect()
    }

    /// Chooses the date of a change that the node answers itself, and that has just touched the caches. If there is one, the
    /// request must be sent next, as [`DATED`].
    pub(super) fn date(
        &mut self,
        request: &Request<'_>,
        job: Option<Pid>,
        (touched, bases): (&Modifications, &Bases),
    ) -> Option<Date> {
        self.forget_shown(request.opcode, touched);
        self.dates
            .set_written((request.opcode == Opcode::Write).then_some(request.header.inode));

        // Only the holder may choose an inode's mtime. Linking, renaming and unlinking leave a file's own as it is.
        let directories = || touched.names().iter().map(|(directory, _)| *directory);
        let may_date = |inode: u64, job: Pid| {
            let record = self.caches.own(inode, Holder::Job(job), self.now);
            record.is_some_and(|it| it.keeps_dates && it.attributes.uid == request.header.uid)
                && !self.table.in_flight().any(|other| other.may_disturb(inode))
        };
        // A guest may have set a time in the future, which home would take for another process's.
        let is_ahead = |(_, before): &(u64, Attributes)| {
            self.dates
                .is_ahead(before.mtime, before.mtime_nanoseconds, self.now)
        };
        let job = job
            .filter(|_| self.dates.is_running())
            .filter(|job| {
                directories()
                    .chain([request.header.inode])
                    .all(|it| may_date(it, *job))
            })
            .filter(|_| !bases.iter().any(is_ahead));

        let size = (self.caches.changes, request.bytes.len());
        let Some(mut date) = self.dates.choose(job, size, self.now) else {
            self.announce(true);
            return None;
        };
        date.news.inspect(|news| self.give_back(*news));
        date.is_predictable &= !self.gate.is_invalidating() && !self.gate.is_behind() && !self.outage.is_away;
        Some(date)
    }

    /// Completes the attributes of the inodes that a dated request has changed. The caches must have its other effects.
    pub(super) fn predict(
        &mut self,
        request: &Request<'_>,
        (touched, bases): (&Modifications, &Bases),
        created: Option<u64>,
        date: Date,
    ) {
        let moves_file = |inode| {
            self.known_or_held(inode)
                .is_some_and(|it| it.mode & libc::S_IFMT != libc::S_IFDIR)
        };
        let moves_directory = touched.names().len() == 2 && !touched.targets().next().is_some_and(moves_file);
        if !date.is_predictable || moves_directory {
            return;
        }

        let new = created.and_then(|inode| Some((inode, self.known(inode)?)));
        for &(inode, before) in bases.iter().chain(&new) {
            let mut holes = self.inode(inode).holes();
            let after = match touched.names().iter().any(|(directory, _)| *directory == inode) {
                true => Some(directory_after(request.opcode, before, date.times)),
                false => self
                    .known(inode)
                    .and_then(|after| file_after(request, [before, after], &mut holes, date.times)),
            };
            if let Some(after) = after {
                self.assume(inode, &after, Validity::Predicted);
                self.apply(inode, InodeEvent::Holes(holes));
            }
        }
    }

    /// Sends a change to an open file that the node answers itself. The caches must have its effects, apart from the times.
    pub(super) fn send_behind(&mut self, exchange: &mut Exchange<'_, '_>, change: (&Modifications, &Bases)) {
        // Nobody can compare the times of a file whose data stays on the node.
        if !exchange.context.is_retained
            && let Some(date) = self.date(&exchange.request, self.holding_job(exchange), change)
        {
            exchange.request.header.padding |= DATED;
            self.predict(&exchange.request, change, None, date);
        }
        self.outbox.push_back(exchange.for_home());
    }

    /// Returns whether `inode` is a new file that is still open and empty. Many libraries call `fstat` then, without an interest in the times.
    pub(super) fn is_just_created(&self, inode: u64) -> bool {
        self.write_behind.knows(inode, inode) && self.known(inode).is_some_and(|it| it.size == 0)
    }

    /// Records that a guest waits for attributes. If its job holds the file, spare inodes and dates avoid the next waits.
    pub(super) fn note_wait(&mut self, exchange: &mut Exchange<'_, '_>) -> Option<Step> {
        let inode = exchange.inode();
        self.apply(inode, InodeEvent::Awaited);

        let known = self.known(inode);
        if known.is_some_and(|it| {
            it.mode & libc::S_IFMT == libc::S_IFREG && it.inode & ASSIGNED != 0 && it.size == 0
        }) {
            self.spares.missed();
        }

        let job = self
            .holding_job(exchange)
            .filter(|_| self.uses(Shortcut::DatedChanges))?;
        let record = self.caches.own(inode, Holder::Job(job), self.now)?;
        if record.keeps_dates && !self.is_just_created(inode) && self.dates.missed(job) && self.start_dates()
        {
            exchange.forwarded.as_mut()?.sent_at = self.caches.changes;
        }
        None
    }
}
