//! Gives the changes to held files their times, so that a `stat` after them need not wait for home.

use std::time::Duration;

use afield_abi::fuse::{
    Attributes, AttributesReply, GET_HANDLE, GetAttributesRequest, Opcode, OpenRequest, RequestHeader,
    SetAttributesRequest, StatxReply, WriteRequest, set_flag, write_flag,
};
use afield_link::deferred::{ASSIGNED, DATED, Scope};
use afield_link::shortcuts::Shortcut;
use afield_linux::Pid;
use zerocopy::{FromBytes, IntoBytes};

use super::answers::answer_attributes;
use super::stages::{Exchange, Step};
use super::{Caller, Client};
use crate::caches::births::{self, basic_status};
use crate::caches::estimates::{BLOCK_BYTES, Estimate};
use crate::caches::touched::Modifications;
use crate::request::Request;
use crate::table::Forwarded;

/// The time allowed for home's threads to be scheduled, besides the predicted delay.
const SLACK: Duration = Duration::from_millis(5);

/// Maximum length of a list of jobs. One that moves away leaves no notice.
const JOBS_MAX: usize = 64;

pub(super) fn remember(jobs: &mut Vec<Pid>, job: Pid) {
    if !jobs.contains(&job) {
        jobs.truncate(JOBS_MAX - 1);
        jobs.insert(0, job);
    }
}

/// Replaces "now" in a request with `date`.
fn make_explicit(set: &mut SetAttributesRequest, date: Duration) {
    let (valid, time) = (set.valid, (date.as_secs(), date.subsec_nanos()));
    if valid & set_flag::ACCESS_TIME_NOW != 0 {
        (set.atime, set.atime_nanoseconds) = time;
        set.valid |= set_flag::ACCESS_TIME;
    }
    if valid & (set_flag::MODIFY_TIME_NOW | set_flag::SIZE) != 0 {
        (set.mtime, set.mtime_nanoseconds) = time;
        set.valid |= set_flag::MODIFY_TIME;
    }
    set.valid &= !(set_flag::ACCESS_TIME_NOW | set_flag::MODIFY_TIME_NOW);
}

/// Applies `request` to the estimate of one of its inodes. Returns `None` if only home knows the result.
fn apply(request: &Request<'_>, is_parent: bool, estimate: &mut Estimate, date: Duration) -> Option<()> {
    estimate.set_ctime(date);
    match request.opcode {
        Opcode::SetAttributes => return estimate.set(&request.record().ok()?),
        Opcode::Open => estimate.truncate(),
        Opcode::Write => {
            let write: WriteRequest = request.record().ok()?;
            (write.flags as i32 & libc::O_APPEND == 0 && write.write_flags & write_flag::CACHE == 0)
                .then(|| estimate.write(write.offset, write.size))??;
        }
        _ if !is_parent => return (!estimate.is_directory()).then_some(()),
        Opcode::MakeDirectory => estimate.add_links(1),
        Opcode::RemoveDirectory => estimate.add_links(-1),
        _ => {}
    }
    estimate.set_mtime(date);
    Some(())
}

impl Client {
    /// Sends a change that the node answers itself, and that has just [touched](Self::touch) the caches. If it is dated,
    /// returns the estimate for an inode that it creates, which has only the times.
    pub(super) fn send_change(
        &mut self,
        mut bytes: Vec<u8>,
        caller: Option<Caller>,
        touched: &Modifications,
    ) -> Option<Estimate> {
        let new = Request::parse(&mut bytes).and_then(|mut request| self.date(&mut request, caller, touched));
        self.outbox.push_back(bytes);
        new
    }

    fn date(
        &mut self,
        request: &mut Request<'_>,
        caller: Option<Caller>,
        touched: &Modifications,
    ) -> Option<Estimate> {
        let (caches, now) = (&mut self.caches, self.now);
        let (superseded, changed_at) = (caches.estimates.take_superseded(), caches.changes);
        if request.opcode == Opcode::Open
            && request.record::<OpenRequest>().ok()?.flags as i32 & libc::O_TRUNC == 0
        {
            for (inode, unchanged) in superseded {
                caches.estimates.insert(inode, unchanged);
            }
            return None;
        }

        // Only the holder may choose an inode's mtime. Linking, renaming and unlinking leave a file's own as it is.
        let parents = || touched.names().iter().map(|(directory, _)| *directory);
        let job = caller
            .filter(|caller| caller.scope == Scope::Delegation && !self.watching_jobs.contains(&caller.job))
            .map(|caller| caller.job);
        let is_holder = |job: &_| {
            parents()
                .chain([request.header.inode])
                .all(|it| caches.holdings.holds(it, *job))
        };
        let Some((date, is_new)) = job.filter(is_holder).and_then(|_| self.clock.date(now)) else {
            self.clock.skip(changed_at);
            return None;
        };

        is_new.then(|| self.send_date(date));
        match request.opcode {
            Opcode::SetAttributes => make_explicit(request.edit()?, date),
            _ => request.set_padding(request.header.padding | DATED),
        }

        let delay = self.backlog.push(changed_at, request.bytes.len(), now);
        let arrival = delay.map(|delay| {
            date.saturating_add(delay.saturating_mul(2))
                .saturating_add(self.clock.coarseness() + SLACK)
        });
        let mut new = Estimate {
            job,
            changed_at,
            is_punctual: arrival.is_some_and(|arrival| arrival.as_secs() == date.as_secs()),
            ..Estimate::default()
        };
        for (inode, Estimate { attributes, .. }) in superseded {
            let mut after = Estimate { attributes, ..new };
            if apply(request, parents().any(|parent| parent == inode), &mut after, date).is_some() {
                self.caches.estimates.insert(inode, after);
            }
        }

        new.set_atime(date);
        new.set_mtime(date);
        new.set_ctime(date);
        Some(new)
    }

    fn send_date(&mut self, date: Duration) {
        let header = RequestHeader {
            padding: DATED,
            ..self.own_header()
        };
        self.send_own(header, Opcode::NotifyReply, (date.as_nanos() as u64).as_bytes());
    }

    /// Records that home has answered a request from the logical time `sent_at`, and so has executed all changes before it.
    pub(super) fn confirm_changes(&mut self, sent_at: u64) {
        self.clock.confirm(sent_at);
        self.backlog.confirm(sent_at, self.now);
        self.caches.estimates.confirmed = self.caches.estimates.confirmed.max(sent_at);
    }

    /// Answers a `stat` from an estimate. The kernel must not cache that, because other jobs get home's attributes.
    pub(super) fn describe_dated(&mut self, exchange: &mut Exchange<'_, '_>) -> Option<Step> {
        let (inode, request) = (exchange.inode(), &exchange.request);
        // The kernel passes a file handle only when it needs the size, which a later stage has.
        let is_stat = match request.opcode {
            Opcode::Statx => births::is_plain(request),
            _ => request.record::<GetAttributesRequest>().ok()?.flags & GET_HANDLE == 0,
        };
        let estimate = *self.caches.estimates.get_mut(inode).filter(|_| is_stat)?;
        let (job, real) = (
            exchange.context.caller?.job,
            estimate.real.filter(|_| !estimate.is_doubtful),
        );

        let attributes = match estimate.job {
            Some(holder) if holder == job => self.show(inode, estimate)?,
            Some(holder) if self.dating_jobs.contains(&holder) => real?,
            _ => {
                self.caches.estimates.forget(inode);
                self.caches.attributes.learn(inode, &real?, true, self.now);
                return None;
            }
        };
        self.answer_once(
            exchange,
            Attributes {
                flags: 0,
                ..attributes
            },
        )
    }

    /// Keeps home's reply to a `GETATTR` or `STATX` from contradicting an estimate that the caller's job has seen.
    pub(super) fn uphold_estimate(&mut self, sent: &Forwarded, body: &mut [u8]) -> Option<()> {
        let estimates = &mut self.caches.estimates;
        if sent.opcode == Opcode::GetAttributes {
            let (
                AttributesReply {
                    valid, attributes, ..
                },
                _,
            ) = AttributesReply::mut_from_prefix(body).ok()?;
            let shown = estimates.review(sent.inode, &basic_status(attributes))?;
            *valid = 0;
            attributes.size = shown.shown_size.filter(|_| shown.job == sent.job)?;
            (attributes.ctime, attributes.ctime_nanoseconds) =
                (shown.attributes.ctime, shown.attributes.ctime_nanoseconds);
        } else if sent.opcode == Opcode::Statx {
            let (StatxReply { valid, statx, .. }, _) = StatxReply::mut_from_prefix(body).ok()?;
            let shown = estimates.review(sent.inode, statx)?;
            *valid = 0;
            statx.size = shown.shown_size.filter(|_| shown.job == sent.job)?;
            statx.ctime = basic_status(&shown.attributes).ctime;
        }
        Some(())
    }

    /// Records that guest `pid` has exited. If it was a job's first, its estimates end when another job looks at them.
    pub fn handle_exit(&mut self, pid: Pid) {
        self.dating_jobs.retain(|job| *job != pid);
        self.watching_jobs.retain(|job| *job != pid);
    }

    /// Completes an estimate, unless the guest has to wait for home's attributes.
    fn show(&mut self, inode: u64, estimate: Estimate) -> Option<Attributes> {
        let caches = &mut self.caches;
        if let Some(size) = estimate.shown_size {
            return (!estimate.is_doubtful).then_some(Attributes {
                size,
                ..estimate.attributes
            });
        }

        let known = match estimate.is_directory() {
            true => Attributes {
                links: estimate.attributes.links,
                ..caches.holdings.recent(inode, self.now)?.attributes
            },
            // git would take a file whose ctime has another second than its index says for modified.
            false => caches
                .attributes
                .for_page_cache(inode, self.now)
                .filter(|_| estimate.is_punctual)?,
        };
        let Attributes {
            inode: number,
            mode,
            links,
            uid,
            gid,
            block_size,
            ..
        } = known;
        let attributes = Attributes {
            inode: number,
            mode,
            links,
            uid,
            gid,
            block_size,
            ..estimate.attributes
        };

        // After the confirmation, a guest may have seen home's attributes. A file system without birth times may lack nanoseconds.
        let is_usable = estimate.changed_at > caches.estimates.confirmed
            && number & ASSIGNED == 0
            && block_size == BLOCK_BYTES
            && caches.births.reply(inode, &attributes).is_some();
        is_usable.then(|| {
            let shown_size = Some(attributes.size);
            caches.estimates.insert(
                inode,
                Estimate {
                    attributes,
                    shown_size,
                    ..estimate
                },
            );
            self.clock.hit();
            estimate.job.inspect(|job| remember(&mut self.dating_jobs, *job));
            (!estimate.is_directory()).then(|| self.spares.hit());
            attributes
        })
    }

    /// Answers a `GETATTR` or `STATX` with attributes that the kernel may not cache.
    pub(super) fn answer_once(&self, exchange: &Exchange<'_, '_>, attributes: Attributes) -> Option<Step> {
        if exchange.request.opcode == Opcode::GetAttributes {
            return answer_attributes(exchange, attributes, 0);
        }

        let reply = self.caches.births.reply(exchange.inode(), &attributes);
        let mut reply = reply.filter(|_| births::is_plain(&exchange.request))?;
        reply.valid = 0;
        exchange.answer(reply.as_bytes())
    }

    /// Records that a guest is about to wait for attributes. If its job holds the file, later ones should not have to.
    pub(super) fn note_wait(&mut self, exchange: &mut Exchange<'_, '_>) -> Option<Step> {
        // Home's reply must not be contradicted.
        let inode = exchange.inode();
        if !self.caches.estimates.is_shown(inode) {
            self.caches.estimates.forget(inode);
        }

        let caller = self.deferring_caller(exchange).filter(|caller| {
            caller.scope == Scope::Delegation && !self.watching_jobs.contains(&caller.job)
        })?;
        let record = self.caches.holdings.own(inode, caller.job, self.now)?;
        if record.kind() == libc::S_IFREG && record.attributes.inode & ASSIGNED != 0 {
            self.spares.missed();
        }
        if self.uses(Shortcut::DatedChanges) && self.clock.missed() {
            self.send_date(Duration::ZERO);
        }
        None
    }
}
