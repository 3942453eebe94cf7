//! Executes a node's FUSE requests, either in order or concurrently with later frames.

use afield_abi::fuse::{Opcode, ReplyHeader, RequestHeader};
use afield_file_service::files::{DescriptorUsage, FileService, Outcome, status_reply};
use afield_link::frame::{FILE_ID, Frame};
use afield_link::wire;
use afield_linux::{Errno, Pid};
use afield_rerun::fence;
use zerocopy::{FromBytes, IntoBytes};

use super::headers::{opcode_of, requester_pid};
use super::wal_readers::Starved;
use super::{FileRequests, queued_replies};
use crate::process::daemons::served_jobs;
use crate::session::error::SessionError;
use crate::session::guests::deputy_table::DeputyTable;
use crate::session::guests::events::Event;
use crate::session::guests::notices::Notices;
use crate::session::guests::pending::{Outstanding, PendingRequests};
use crate::session::guests::pending_locks::PendingLock;
use crate::session::guests::write_errors::Target;
use crate::session::link::turn;
use crate::session::writes::lost_writes;
use crate::stats::file_trips::{FileTrip, cause_of_file};

impl FileRequests {
    /// Handles a FUSE request during the turn in which it was read. Returns it if it may run out of order, for the caller
    /// to [serve](Self::serve_concurrently) after that turn.
    pub fn receive(&self, frame: Frame) -> Result<Option<Frame>, SessionError> {
        debug_assert!(
            turn::is_held(),
            "the next frame could overtake or cancel this request"
        );

        note_lock_request(self.guests.pending(), &frame)?;
        let files = self.export.files();
        if !files.is_in_order(&frame.payload) && !files.collides(&frame.payload) {
            self.writes.spool().begin(&frame.payload);
            return Ok(Some(frame));
        }
        self.serve_in_order(&frame).map(|()| None)
    }

    fn serve_in_order(&self, frame: &Frame) -> Result<(), SessionError> {
        self.writes.settle_answered(&frame.payload)?;

        let mut reply = Vec::new();
        self.guests.serving().begin();
        let validity = self.export.files().cache.begin();
        let outcome = self
            .reports
            .reporting_denials(requester_pid(&frame.payload), || {
                self.execute(&frame.payload, &mut reply)
            })?;
        self.guests.serving().finish();

        self.writes.check_file(&frame.payload, &reply)?;
        self.wal_readers.note_lock(&outcome);
        count_file(self.guests.deputies(), self.export.files(), frame, &reply);
        self.reports
            .transfers()
            .count_file(self.export.files(), &frame.payload, &reply);

        let is_complete = match outcome {
            Outcome::Flush { pid, .. } => self
                .guests
                .deputy(pid)
                .is_none_or(|deputy| deputy.status.lock().locks.is_empty()),
            _ => matches!(outcome, Outcome::Reply),
        };
        if is_complete && reply.len() <= queued_replies::BYTES_MAX {
            self.guests.pending().remove(frame.id);
            self.queued_replies.push(frame.id, reply, validity);
        } else {
            let asker = requester_pid(&frame.payload);
            self.finish(frame.id, asker, outcome, validity, &mut reply)?;
        }
        self.prefetch.note_ordered_request(&frame.payload);
        Ok(())
    }

    /// Executes and answers a FUSE request from the node, while another thread reads the node's next frames.
    /// `reply` is a reusable buffer in which the answer is built.
    pub(crate) fn serve_concurrently(&self, request: Frame, reply: &mut Vec<u8>) -> Result<(), SessionError> {
        debug_assert!(!turn::is_held(), "a request that blocks would stop the link");

        if opcode_of(&request) == Some(Opcode::Lookup) {
            self.deaths.await_children();
        }

        reply.clear();
        let validity = self.export.files().cache.begin();
        let outcome = self
            .reports
            .reporting_denials(requester_pid(&request.payload), || {
                self.execute(&request.payload, reply)
            })?;
        let validity = self
            .export
            .files()
            .open_files
            .update_validity(&request.payload, validity);
        self.guests.serving().finish();

        // A collision must end the job before the writes that the node has spooled behind this one are executed.
        let checked = self.writes.check_file(&request.payload, reply);
        self.writes.spool().finish(&request.payload, reply);
        checked?;
        count_file(self.guests.deputies(), self.export.files(), &request, reply);
        let job = self
            .reports
            .transfers()
            .count_file(self.export.files(), &request.payload, reply);
        self.wal_readers.note_lock(&outcome);
        if let Some(Starved { pid, index }) = self.wal_readers.note_read(&request.payload, reply) {
            self.guests.events().emit(Event::Starves(pid, index))?;
        }
        report_uncacheable(self.guests.notices(), self.export.files(), &request.payload)?;
        self.prefetch.for_request(&request.payload, reply)?;

        let (id, asker) = (request.id, requester_pid(&request.payload));
        self.redirect_unusable_program(&request.payload, reply)?;
        if matches!(outcome, Outcome::Reply) && self.holds_reply(&request, reply, validity) {
            return Ok(());
        }
        drop(request);
        self.finish(id, job.unwrap_or(asker), outcome, validity, reply)
    }

    /// If `request` opens a program that cannot run on the node, has the guest come home for it, or tells the user.
    fn redirect_unusable_program(&self, request: &[u8], reply: &mut Vec<u8>) -> Result<(), SessionError> {
        let Some((program, why)) = self.export.files().open_files.unusable_program(request, reply) else {
            return Ok(());
        };

        let asker = requester_pid(request);
        let may_come = self.guests.deputy(asker).is_some_and(|deputy| {
            let status = deputy.status.lock();
            // A program of a spread job that cannot move may still start again at home.
            let is_spread = deputy.job_record.supervisor.is_some();
            deputy.phase().has_started()
                && (is_spread || !status.mobility.stays && !self.link.has_other_page_size())
                && self.export.view().is_plain()
        });
        match ReplyHeader::read_from_prefix(reply) {
            Ok((mut header, _)) if may_come => {
                header.error = -afield_abi::rendezvous::EXECUTE_AT_HOME.as_raw();
                *reply = header.as_bytes().to_vec();
            }
            _ => self.guests.notices().report_unusable(asker, &program, why)?,
        }
        Ok(())
    }

    /// Executes a node's FUSE request at home.
    ///
    /// A request to change a file fails with `EIO` if the guest is fenced. Home fences a guest that it presumes
    /// dead, or that held a distributed lock whose lease has expired.
    fn execute(&self, request: &[u8], reply: &mut Vec<u8>) -> Outcome {
        self.writes.note_request(request);

        if let Some((header, opcode, first)) = fence::parse(request) {
            let (pid, target) = (header.pid, Target::Inode(header.inode));
            let is_change = fence::is_change(opcode, first as i32);
            if is_change {
                self.deaths.fencing().note_change(pid, header.inode);
            }

            let errno = match opcode {
                _ if is_change && self.deaths.drains().is_visibly_dead(pid) => Some(Errno::EIO),
                // Mapped stores belong to no process, and may refer to writes that have been discarded.
                Opcode::Write
                    if pid == Pid::NONE && self.deaths.fencing().has_unlocked_mapper(header.inode) =>
                {
                    Some(Errno::EIO)
                }
                Opcode::Write | Opcode::Sync if !lost_writes::is_behind(opcode, request) => self
                    .guests
                    .write_errors()
                    .deliver(pid, target, opcode == Opcode::Sync),
                _ if self.locks_outdated_tree(opcode, request) => Some(Errno::ESTALE),
                // An open that the node has already acknowledged may use the reserve.
                Opcode::Open | Opcode::OpenDirectory | Opcode::Create | Opcode::TemporaryFile
                    if !self.export.files().is_in_order(request) =>
                {
                    self.guests
                        .lacks_descriptors(pid, DescriptorUsage::NoFiles)
                        .then_some(Errno::EMFILE)
                }
                _ => None,
            };
            if let Some(errno) = errno {
                reply.extend_from_slice(&status_reply(header.unique, errno));
                return Outcome::Reply;
            }
        }

        self.deaths.fencing().serve(self.export.files(), request, reply)
    }
}

/// Adds a FUSE request to the round-trip statistics of the guest that made it, if that guest waits for
/// the reply. A daemon's wait also counts for the jobs that it may be serving.
fn count_file(deputies: &DeputyTable, files: &FileService, request: &Frame, reply: &[u8]) {
    let Some(deputy) = deputies.get(requester_pid(&request.payload)) else {
        let path = || files.tree.path_of_request(&request.payload);
        return tracing::trace!(opcode = ?opcode_of(request), path = ?path(), "a request of no guest");
    };
    if let Some(FileTrip { cause, operation }) = cause_of_file(files, &request.payload, reply) {
        let bytes = request.payload.len() + reply.len();
        let path = files.tree.path_of_request(&request.payload);
        tracing::trace!(pid = %deputy.pid, ?cause, ?path, bytes, "waits: {}", operation.name());
        deputy.tally.lock().add(cause, operation, bytes);

        let mut served = served_jobs(&deputy, || deputies.all()).unwrap_or_default();
        served.retain(|job| job.pid != deputy.job);
        for job in &served {
            job.exited.lock().tally.add(cause, operation, bytes);
        }
        for job in served.iter().chain([&deputy.job_record]) {
            job.note_wait((cause, operation), Some(&path), bytes);
            job.paths.lock().add(path.clone(), operation, bytes);
        }
    }
}

/// Records `frame` as unanswered if it is a FUSE lock request. A lock request may block, and the node's
/// next frame may cancel it. Call this before reading that next frame.
fn note_lock_request(pending: &PendingRequests, frame: &Frame) -> Result<(), SessionError> {
    if frame.id & FILE_ID == 0 {
        return Err(SessionError::Violation(format!(
            "file request with id {:#x}",
            frame.id
        )));
    }

    match opcode_of(frame) {
        Some(Opcode::GetLock | Opcode::SetLock | Opcode::SetLockWait) => {
            pending.insert(frame.id, Outstanding::File(PendingLock::Beginning(false)))
        }
        _ => Ok(()),
    }
}

/// Tells the user if a guest's FUSE request concerns a tree that nodes cannot cache.
fn report_uncacheable(notices: &Notices, files: &FileService, request: &[u8]) -> Result<(), SessionError> {
    let (header, _) = RequestHeader::read_from_prefix(request).unwrap_or_default();
    // Merely listing the directory that contains the mount point is no use of the tree.
    let is_use = matches!(
        Opcode::from_wire(header.opcode),
        Some(Opcode::Lookup | Opcode::Open | Opcode::OpenDirectory)
    );
    let Some((root, why)) = is_use
        .then(|| files.cache.uncacheable_tree(header.inode))
        .flatten()
    else {
        return Ok(());
    };

    let root = wire::presentable(&root.to_string_lossy());
    let text = format!("files in {root} are not cached, so each access waits for home: {why}");
    notices.notice_once(requester_pid(request), text)
}
