//! Answers an executed FUSE request, or passes what remains of it to a deputy or a thread.

use std::sync::Arc;

use afield_abi::fuse::ReplyHeader;
use afield_file_service::files::{LockKind, Outcome, Validity, status_reply};
use afield_linux::{Errno, Pid};
use afield_proto::messages::{LockRecord, ToDeputy};
use zerocopy::FromBytes;

use super::FileRequests;
use crate::process::status::WorkingDirectory;
use crate::session::error::SessionError;
use crate::session::guests::pending::Outstanding;
use crate::session::guests::pending_locks::PendingLock;

impl FileRequests {
    /// Completes a node's FUSE request according to the file server's `outcome`. Either replies at once, or
    /// starts acquiring or releasing a file lock and leaves the reply for later.
    pub(crate) fn finish(
        &self,
        id: u64,
        job: Pid,
        outcome: Outcome,
        validity: Option<Validity>,
        reply: &mut Vec<u8>,
    ) -> Result<(), SessionError> {
        match outcome {
            Outcome::NoReply => {
                self.guests.pending().remove(id);
                Ok(())
            }
            Outcome::Reply => self
                .guests
                .replies()
                .reply_then(self.export.files(), id, job, reply, validity),
            Outcome::RecordLock {
                unique,
                pid,
                inode,
                descriptor,
                kind,
                lock: record,
                owner: _,
            } => {
                let Some(deputy) = self.guests.deputy(pid) else {
                    self.guests.pending().remove(id);
                    return match kind {
                        LockKind::Unlock => Ok(()),
                        LockKind::Granted => {
                            self.deaths.drains().note_missed_lock(pid);
                            Ok(())
                        }
                        _ => self.guests.replies().answer_file(id, unique, Errno::ENOLCK),
                    };
                };
                let record = LockRecord::from_kernel(&record);
                self.locks
                    .begin_record_lock(id, &deputy, unique, inode, descriptor, kind, record)
            }
            Outcome::Flush { pid, inode, owner: _ } => {
                let Some(deputy) = self
                    .guests
                    .deputy(pid)
                    .filter(|it| it.status.lock().locks.remove(inode))
                else {
                    return self
                        .guests
                        .replies()
                        .reply_then(self.export.files(), id, job, reply, validity);
                };
                self.guests.pending().remove(id);
                let waiting = PendingLock::Flush {
                    deputy: Arc::clone(&deputy),
                    // The file state appended to the reply may be stale by the time the deputy answers.
                    reply: without_trailer(std::mem::take(reply)),
                };
                self.guests.pending().insert(id, Outstanding::File(waiting))?;
                self.guests
                    .channels()
                    .send_message(&deputy, id, &ToDeputy::Unlock { node: inode }, None)
            }
            Outcome::Directory {
                pid,
                descriptor,
                occupied,
            } => {
                if let Some(deputy) = self.guests.deputy(pid) {
                    // Without its own descriptor, the agent would resolve paths against the former directory.
                    let entered = (!self.export.view().is_plain()).then(|| descriptor.try_clone());
                    let Ok(entered) = entered.transpose() else {
                        let unique =
                            ReplyHeader::read_from_prefix(reply).map_or(0, |(header, _)| header.unique);
                        return self
                            .guests
                            .replies()
                            .reply_file(id, &status_reply(unique, Errno::EMFILE));
                    };
                    deputy.status.lock().directory = WorkingDirectory {
                        pins: vec![occupied],
                        entered: entered.map(Arc::new),
                    };

                    // A deputy that is still starting is already in this directory.
                    if deputy.phase().has_started() {
                        self.guests.channels().send_message(
                            &deputy,
                            0,
                            &ToDeputy::Directory,
                            Some(descriptor),
                        )?;
                    }
                }
                self.guests.replies().reply_file(id, reply)
            }
            Outcome::JobStart { pid, occupied } => {
                if let Some(deputy) = self.guests.deputy(pid) {
                    deputy.status.lock().directory.pins = vec![occupied];
                }
                self.guests.pending().remove(id);
                Ok(())
            }
            Outcome::Wait(wait) => self.locks.begin_wait(id, wait),
        }
    }
}

fn without_trailer(mut reply: Vec<u8>) -> Vec<u8> {
    let length = ReplyHeader::read_from_prefix(&reply).map_or(0, |(header, _)| header.length);
    reply.truncate(length as usize);
    reply
}
