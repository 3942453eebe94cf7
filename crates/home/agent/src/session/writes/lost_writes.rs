//! Handles writes that fail at home after the node has reported their success.
//!
//! The user is notified at once, and the writer's next synchronous write or `fsync` of the file returns the error. If
//! the writer closes the file or exits first, its job ends with status 125. Few programs check `close`, and their
//! next step may be to rename the file over the last good copy. Home sees these events in order, so nothing that
//! follows them takes effect. Lost stores to a mapping end the job at once, as `SIGBUS` would, and so does a
//! [deferred request](afield_link::deferred) that fails.
//!
//! The data is not lost: the [receipt](super::receipts) makes the node keep it.
//!
//! A writer cannot move until it has got its error. A build step of a spread job runs again instead of ending the job.
//! A first process that has moved home runs on, and exits with 125 instead of 0. If it has already exited, the next
//! `afield ps` or job without `--spread` reports the failure.

use std::io;
use std::path::Path;
use std::time::Duration;

use afield_abi::fuse::{
    Opcode, ReplyHeader, RequestHeader, SetAttributesRequest, WriteRequest, set_flag, write_flag,
};
use afield_coordination::events::Kind;
use afield_link::deferred::{Subjects, assigned_id, is_deferred, is_delegated};
use afield_linux::{Errno, Pid};
use afield_proto::text::strip_os_error_codes;
use afield_rerun::salvage::Salvage;
use zerocopy::FromBytes;

use super::Writes;
use crate::files::unlocks::Debt;
use crate::process::daemons::served_jobs;
use crate::session::error::SessionError;
use crate::session::export::delegation::named_trees;
use crate::session::guests::pending::{Outstanding, PendingRequests};
use crate::session::guests::write_errors::Target;

/// Maximum number of failed jobs whose late writes are still saved.
const SALVAGES_MAX: usize = 16;

impl Writes {
    /// Returns the write-backs in progress.
    pub(crate) fn owed_writebacks(&self) -> Vec<Debt> {
        let owed = |&(_, id): &(Pid, u64)| {
            Some(Debt {
                deputy: debtor(self.guests.pending(), id)?,
                id,
            })
        };
        self.writebacks.lock().iter().filter_map(owed).collect()
    }

    fn add_salvage(&self, job: Pid, salvage: Salvage) {
        let guests = self
            .guests
            .deputies()
            .all()
            .into_iter()
            .filter(|deputy| deputy.job == job);
        let mut all = self.salvages.lock();
        all.truncate(SALVAGES_MAX - 1);
        all.push_front((guests.map(|deputy| deputy.pid).chain([job]).collect(), salvage));
    }

    /// Saves the change in a request that home has not executed, if the writes of guest `pid` are being saved. Returns
    /// whether the node may forget it. The request `is_cause` if it has ended the job.
    fn salvage(&self, header: &RequestHeader, request: &[u8], is_cause: bool) -> bool {
        let (pid, mut all) = (header.pid, self.salvages.lock());
        // A child that was forked after the failure is in no list.
        let is_late_child =
            || self.deaths.fencing().is_fenced(pid) && self.guests.deputies().get(pid).is_none();
        // The kernel does not say whose stores it writes back.
        let index = all.iter().position(|(guests, salvage)| {
            guests.contains(&pid) || pid == Pid::NONE && salvage.has(header.inode)
        });
        // A job that is killed later has nothing to do with a failure that is over.
        let ending = || {
            all.iter()
                .position(|(guests, _)| self.deaths.fencing().is_evicting(guests))
        };
        let index = index.or_else(|| ending().filter(|_| is_late_child()));
        let Some((_, salvage)) = index.and_then(|index| all.get_mut(index)) else {
            return false;
        };

        let error = match salvage.add(self.export.files(), request, is_cause) {
            Ok(is_saved) => return is_saved,
            Err(error) => error,
        };
        drop(all);
        let text =
            format!("a write that home could not execute is not saved there: {error}; see `afield recover`");
        self.guests.ending().end_on_error(
            self.guests
                .notices()
                .notice_once(pid, strip_os_error_codes(&text)),
        );
        false
    }

    /// Records that request `id` makes a deputy of `job` write back mapped pages.
    pub(crate) fn expect_writeback(&self, job: Pid, id: u64) {
        let mut all = self.writebacks.lock();
        if all.len() == all.capacity() {
            all.retain(|&(_, id)| self.guests.pending().contains(id));
        }
        all.push((job, id));
    }

    /// Waits until the deputies of a guest's job have written back its mapped pages, or reported that they cannot.
    /// Returns `false` if the link has failed first. The watch on [debts](crate::session::deaths) bounds the wait.
    #[must_use]
    pub(crate) fn await_writebacks(&self, pid: Pid) -> bool {
        let job = self.guests.deputies().get(pid).map(|deputy| deputy.job);
        let mut owed = self.writebacks.lock().clone();
        // The daemon of another job in its container may have written for it.
        let project_of = |pid| self.guests.deputies().get(pid)?.job_record.project.get().cloned();
        let project = project_of(pid);
        owed.retain(|&(of, id)| {
            Some(of) == job
                || project.is_some() && debtor(self.guests.pending(), id).and_then(project_of) == project
        });

        let is_owed = |&(_, id): &(Pid, u64)| {
            debtor(self.guests.pending(), id).is_some_and(|pid| self.guests.deputies().get(pid).is_some())
        };
        while owed.iter().any(is_owed) {
            if self.guests.ending().is_closed() {
                return false;
            }
            std::thread::sleep(Duration::from_millis(1));
        }
        true
    }
}

impl Writes {
    /// Examines an executed FUSE request for a lost write, or a close after one. Call before sending the reply.
    pub(crate) fn check_file(&self, request: &[u8], reply: &[u8]) -> Result<(), SessionError> {
        let Some((header, opcode, _)) = afield_rerun::fence::parse(request) else {
            return Ok(());
        };

        let errno = ReplyHeader::read_from_prefix(reply)
            .map_or(Errno::SUCCESS, |(reply, _)| Errno::from_raw(-reply.error));
        let failure = self.export.files().deferral.failure(request, reply);
        let is_cause = failure.is_some() && !self.deaths.fencing().is_fenced(header.pid);
        match &failure {
            // A build step can simply run again.
            Some(text) if is_deferred(&header) && !is_delegated(&header) && !self.holds_files(header.pid) => {
                self.end_job(header.pid, text)
            }
            Some(text) => self.deferred_request_failed(header.pid, text),
            None => {}
        }
        let is_lost =
            (failure.is_some() || errno != Errno::SUCCESS) && !self.salvage(&header, request, is_cause);
        if let (Some(syncer), Errno::SUCCESS) = (&self.receipts.syncer, errno) {
            syncer.note_names(&self.export.files().tree, request);
        }
        if is_lost && let Some(inode) = answered_change(&header, opcode, request) {
            self.receipts.note_loss(inode);
        }
        if failure.is_some() {
            return Ok(());
        }

        let (target, path) = (Target::Inode(header.inode), || {
            self.export.files().tree.shown_path(header.inode, None)
        });

        match opcode {
            Opcode::Flush => self.check_close(header.pid, target),
            _ if errno == Errno::SUCCESS => {}
            // The kernel does not say whose stores it writes back.
            Opcode::Write
                if body(request)
                    .is_some_and(|write: WriteRequest| write.write_flags & write_flag::CACHE != 0) =>
            {
                for pid in self.deaths.fencing().mappers(header.inode) {
                    self.end_job(pid, &describe(&path(), errno));
                }
            }
            _ if is_behind(opcode, request) => self.record_error(header.pid, target, &path(), errno)?,
            _ => {}
        }
        Ok(())
    }

    /// Returns whether guest `pid` works for a job with own directories.
    fn holds_files(&self, pid: Pid) -> bool {
        self.guests.deputy(pid).is_some_and(|deputy| {
            let served = served_jobs(&deputy, || self.guests.all_deputies());
            let mut jobs = served.iter().flatten().chain([&deputy.job_record]);
            jobs.any(|job| named_trees(job).is_some())
        })
    }

    /// Puts back the sources that `job` has emptied and not yet written. Returns what its message must add.
    fn undo_truncations(&self, job: Pid) -> String {
        let guests = Vec::from_iter(
            self.guests
                .all_deputies()
                .iter()
                .filter(|it| it.job == job)
                .map(|it| it.pid),
        );
        let mut text = String::new();
        for undone in self.export.files().truncations.undo(|pid| guests.contains(&pid)) {
            match undone {
                // The job's later writes apply to an empty copy.
                Ok(request) => {
                    let header = afield_rerun::fence::parse(&request);
                    header.inspect(|(header, ..)| _ = self.salvage(header, &request, false));
                }
                Err((path, error)) => {
                    text += &strip_os_error_codes(&format!(". It has left {path:?} empty: {error}"))
                }
            }
        }
        text
    }

    /// Ends the job of guest `pid`, and begins to save the changes that the node has yet to send.
    pub(crate) fn deferred_request_failed(&self, pid: Pid, text: &str) {
        // The store is not encrypted.
        let may_save = !self.deaths.fencing().is_fenced(pid) && self.export.view().encrypt.is_empty();
        let deputy = self.guests.deputy(pid).filter(|_| may_save);
        let Some((job, store)) = deputy.map(|it| it.job).zip(self.store.get()) else {
            return self.end_job(pid, text);
        };

        let sizes = self.deaths.fencing().own_sizes();
        let saved = match Salvage::new(store.to_owned(), sizes, self.receipts.keeps_writes) {
            Ok(salvage) => {
                let saved = format!("is saved in {:?}", salvage.directory().unwrap_or(store));
                self.add_salvage(job, salvage);
                saved
            }
            Err(error) if self.receipts.keeps_writes => {
                tracing::debug!("the node keeps the writes of job {job}: {error}");
                "is kept: see `afield recover`".to_owned()
            }
            Err(error) => strip_os_error_codes(&format!("is lost: {error}")),
        };
        let remedy = match self.holds_files(pid) {
            true => {
                ". If both keep using that name at the same time, do not name it or its directory in `--own` or the setting `own`"
            }
            false => "",
        };
        let emptied = self.undo_truncations(job);
        let advice = format!(". What it has written since {saved}{emptied}. Run the job again{remedy}");
        self.end_job_with(pid, text, &advice);
    }

    /// Records that a write of guest `pid` has failed.
    pub(crate) fn record_error(
        &self,
        pid: Pid,
        target: Target,
        path: &Path,
        errno: Errno,
    ) -> Result<(), SessionError> {
        let text = describe(path, errno);
        if self.guests.deputy(pid).is_none() {
            return Ok(());
        }

        // Home does not see the writer's exit in a contained job.
        let stored = match self.export.view().resources.is_contained {
            true => None,
            false => self.guests.write_errors().store(pid, target, errno, &text),
        };

        if stored.is_none() {
            self.end_job(pid, &text);
        } else if stored == Some(true) && !self.deaths.fencing().is_fenced(pid) {
            self.reports.journal().record(Kind::Link, pid, text.clone());
            self.guests.notices().notice_once(pid, text)?;
        }
        Ok(())
    }

    /// Ends the job if guest `pid` closes a file whose error it has not received.
    pub(crate) fn check_close(&self, pid: Pid, target: Target) {
        if let Some(text) = self.guests.write_errors().take(pid, target) {
            self.end_job(pid, &text);
        }
    }

    /// Ends the job if guest `pid` exits without having received an error.
    pub(crate) fn check_exit(&self, pid: Pid) {
        if !self.await_writebacks(pid) {
            self.end_job(
                pid,
                "the link failed before its stores to a mapped file were confirmed",
            );
        }
        if let Some(text) = self.guests.write_errors().undelivered(pid) {
            self.end_job(pid, &text);
        }
    }

    /// Ends the job of guest `pid`, unless home has refused the write on purpose.
    pub(crate) fn end_job(&self, pid: Pid, text: &str) {
        self.end_job_with(pid, text, "");
    }

    fn end_job_with(&self, pid: Pid, text: &str, advice: &str) {
        if !self.deaths.fencing().is_fenced(pid) {
            let why = format!(
                "{}; the program was ended, because it could no longer get this error{advice}",
                strip_os_error_codes(text)
            );
            // The first deputy prints the reason. If that has left, only a supervisor can.
            let is_orphan = self
                .guests
                .deputy(pid)
                .is_some_and(|deputy| self.guests.deputy(deputy.job).is_none());
            if is_orphan {
                self.guests
                    .end_on_error(self.guests.notices().notice_once(pid, why.clone()));
            }
            self.deaths.end_job_of(pid, &why);
        }
    }
}

/// Returns whether the node has answered a FUSE request by itself, under a write-behind lease.
pub(crate) fn is_behind(opcode: Opcode, request: &[u8]) -> bool {
    match opcode {
        Opcode::Write => {
            body(request).is_some_and(|write: WriteRequest| write.write_flags & write_flag::BEHIND != 0)
        }
        Opcode::SetAttributes => {
            body(request).is_some_and(|set: SetAttributesRequest| set.valid & set_flag::BEHIND != 0)
        }
        _ => false,
    }
}

/// Returns the file whose data or name a request changes, if the node has answered that by itself.
fn answered_change(header: &RequestHeader, opcode: Opcode, request: &[u8]) -> Option<u64> {
    let resizes = || body(request).is_some_and(|set: SetAttributesRequest| set.valid & set_flag::SIZE != 0);
    let truncates = || body(request).is_some_and(|flags: i32| flags & libc::O_TRUNC != 0);
    match opcode {
        _ if !is_deferred(header) && !is_behind(opcode, request) => None,
        Opcode::Write => Some(header.inode),
        Opcode::SetAttributes => resizes().then_some(header.inode),
        Opcode::Open => truncates().then_some(header.inode),
        Opcode::Create => Some(assigned_id(header)),
        Opcode::Rename | Opcode::Rename2 => Subjects::of(header, request).map(|subjects| subjects.moved),
        _ => None,
    }
}

fn debtor(pending: &PendingRequests, id: u64) -> Option<Pid> {
    pending.with(id, |what| match what? {
        Outstanding::Handle(deputy, _) => Some(deputy.pid),
        _ => None,
    })
}

fn describe(path: &Path, errno: Errno) -> String {
    strip_os_error_codes(&format!("cannot write {path:?}: {}", io::Error::from(errno)))
}

fn body<T: FromBytes>(request: &[u8]) -> Option<T> {
    let (record, _) = T::read_from_prefix(request.get(size_of::<RequestHeader>()..)?).ok()?;
    Some(record)
}
