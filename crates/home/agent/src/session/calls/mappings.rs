//! Receives a node's questions and reports about shared mappings and IPC objects, and sends it the rules for them.

use std::sync::Arc;

use afield_file_service::files::lock_memory::MappedFile;
use afield_link::wire::{CallContext, CallHeader};
use afield_linux::{Errno, Pid};
use afield_proto::trips::Operation;
use afield_sync::{Mutex, rank};

use super::Calls;
use super::system_calls::Call;
use crate::process::deputies::DeputyEntry;
use crate::session::error::SessionError;
use crate::session::guests::events::{Event, Sharing, Subject};
use crate::session::guests::pending::Outstanding;

/// The state that was sent to the node. Each lock is held while a change is sent.
#[derive(Debug, Default)]
pub(crate) struct MappingState {
    has_split_job: Mutex<bool, rank::SessionTask>,
    /// The number of recalls that need guests to stay frozen.
    pub freezes: Mutex<usize, rank::MappingFreezes>,
}

impl Calls {
    /// Tells the node whether any of its guests belongs to a job that is on two machines.
    pub(crate) fn announce_split(&self) {
        let mut announced = self.mappings.has_split_job.lock();
        let is_split = self
            .guests
            .all_deputies()
            .iter()
            .any(|guest| guest.job_record.is_split());
        if std::mem::replace(&mut *announced, is_split) != is_split {
            self.guests.end_on_error(self.link.node().split_jobs(is_split));
        }
    }

    /// Handles a call if it asks for permission to share something.
    pub(super) fn ask_to_share(
        &self,
        guest: &Arc<DeputyEntry>,
        call: &Call<'_>,
    ) -> Option<Result<(), SessionError>> {
        let Call {
            id,
            header,
            context,
            data: name,
        } = *call;
        let file = |inode| MappedFile::new(self.export.files(), inode).map_err(Errno::from);
        // With the result 0 the node makes the call.
        let subject = match context {
            CallContext::MapsLocks(inode) => file(inode).map(Subject::Locks),
            CallContext::MapsUnknown(inode) => file(inode).map(Subject::Unknown),
            CallContext::NamesIpcObject => self.ipc_object(header, name).ok_or(Errno::SUCCESS),
            _ => return None,
        };
        guest.count_home_call(Operation::call(header.number.get()), size_of::<CallHeader>());

        Some(match subject {
            Err(errno) => self.guests.replies().fail_call(id, errno),
            Ok(subject) => self
                .guests
                .pending()
                .insert(id, Outstanding::Homeward(Arc::clone(guest)))
                .and_then(|()| self.emit_sharing(Arc::clone(guest), subject, Some(id))),
        })
    }

    fn ipc_object(&self, header: &CallHeader, name: &[u8]) -> Option<Subject> {
        let key = header.arguments[0].get() as i32;
        // A restricted node must not learn which objects exist.
        let exists = !self.export.view().is_restricted()
            && afield_home_sys::ipc::may_exist(header.number.get(), key, name);
        exists.then(|| {
            Subject::IpcObject(match name {
                [] => format!("the System V key {key:#x}"),
                name => format!(
                    "the message queue /{}",
                    afield_link::wire::presentable(&String::from_utf8_lossy(name))
                ),
            })
        })
    }

    /// Handles the report that guest `pid` maps the unknown file `inode`. Either may be gone already.
    pub(crate) fn report_mapping(&self, pid: Pid, inode: u64) -> Result<(), SessionError> {
        match (
            self.guests.deputy(pid),
            MappedFile::new(self.export.files(), inode),
        ) {
            (Some(guest), Ok(file)) => self.emit_sharing(guest, Subject::Unknown(file), None),
            _ => Ok(()),
        }
    }

    pub(crate) fn emit_sharing(
        &self,
        guest: Arc<DeputyEntry>,
        subject: Subject,
        call: Option<u64>,
    ) -> Result<(), SessionError> {
        self.guests
            .events()
            .emit(Event::Shares(Sharing { guest, subject, call }))
    }
}
