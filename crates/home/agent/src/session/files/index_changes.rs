//! Holds git and Jujutsu back in a job until home and the volumes [agree on the tracked files](crate::session::export).
//!
//! Both tools take a lock before they compare their list with the files, and rename a new list into place once they have changed
//! those. The reply to either request waits, so a checkout's files are at home before the command ends, even in a shell.

use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;

use afield_abi::fuse::Opcode;
use afield_file_service::files::Validity;
use afield_link::frame::Frame;

use super::FileRequests;
use super::headers::{opcode_of, requester_pid};
use crate::process::tracked::Occasion;
use crate::threads::small_thread;

/// Maximum number of one job's replies that wait. Its exit makes up for the others.
const WAITING_MAX: usize = 8;

/// A request ends with the name that it creates. Other files with these names only cause an examination.
fn occasion_of(opcode: Opcode, request: &[u8]) -> Option<Occasion> {
    let ends_with = |names: [&[u8]; 2]| names.iter().any(|name| request.ends_with(name));
    match opcode {
        Opcode::Create if ends_with([b"index.lock\0", b"working_copy.lock\0"]) => Some(Occasion::Lock),
        Opcode::Rename | Opcode::Rename2 if ends_with([b"\0index\0", b"\0tree_state\0"]) => {
            Some(Occasion::Update)
        }
        _ => None,
    }
}

impl FileRequests {
    /// Returns whether a request locks the index for a job that cannot see some of the tracked files.
    pub(super) fn locks_outdated_tree(&self, opcode: Opcode, request: &[u8]) -> bool {
        occasion_of(opcode, request) == Some(Occasion::Lock)
            && (self.guests.deputy(requester_pid(request)))
                .is_some_and(|it| it.job_record.fail_if_outdated().is_some())
    }

    /// Returns whether another thread sends the `reply` to an executed `request`. This one may be needed to read the node's answers.
    pub(super) fn holds_reply(&self, request: &Frame, reply: &[u8], validity: Option<Validity>) -> bool {
        let (id, asker) = (request.id, requester_pid(&request.payload));
        let Some((occasion, deputy)) = opcode_of(request)
            .and_then(|opcode| occasion_of(opcode, &request.payload))
            .and_then(|it| Some((it, self.guests.deputy(asker)?)))
        else {
            return false;
        };
        let Some(files) = deputy.job_record.tracked.get() else {
            return false;
        };

        let (job, reply) = (Arc::clone(&deputy.job_record), reply.to_vec());
        let (export, guests) = (Arc::clone(&self.export), Arc::clone(&self.guests));
        let follow = move || {
            for text in export.follow_tracked(&job, occasion, &|request| export.ask_for_copy(request)) {
                guests.end_on_error(guests.notices().notice_once(asker, text));
            }
            job.tracked
                .get()
                .inspect(|files| _ = files.waiting.fetch_sub(1, SeqCst));
            guests.end_on_error(
                guests
                    .replies()
                    .reply_then(export.files(), id, job.pid, &reply, validity),
            );
        };
        let spawn = || {
            let spawned = small_thread("tracked").spawn(follow);
            spawned.inspect_err(|error| tracing::warn!("cannot examine the tracked files: {error}"))
        };

        let is_held = files.waiting.fetch_add(1, SeqCst) < WAITING_MAX && spawn().is_ok();
        if !is_held {
            files.waiting.fetch_sub(1, SeqCst);
        }
        is_held
    }
}
