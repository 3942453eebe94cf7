//! Receives a node's questions and reports about shared mappings and IPC objects, and sends it the rules for them.

use std::sync::Arc;

use afield_abi::mapped_files::MappedFiles;
use afield_file_service::files::lock_memory::MappedFile;
use afield_link::wire::{CallContext, CallHeader};
use afield_linux::{Errno, Pid};
use afield_proto::trips::Operation;
use afield_sync::Mutex;

use crate::process::deputies::DeputyEntry;
use crate::session::guests::events::Event;
use crate::session::{Outstanding, Session, SessionError};

/// The state that was sent to the node. Each lock is held while a change is sent.
#[derive(Debug, Default)]
pub(crate) struct MappingState {
    has_split_job: Mutex<bool>,
    /// The number of recalls that need guests to stay frozen.
    pub freezes: Mutex<usize>,
}

/// The object that a guest is about to share.
#[derive(Debug)]
pub(crate) enum Subject {
    Locks(MappedFile),
    Unknown(MappedFile),
    /// An IPC object that exists at home, named for the user.
    IpcObject(String),
}

/// A guest's use of something that another machine may use too.
#[derive(Debug)]
pub(crate) struct Sharing {
    pub guest: Arc<DeputyEntry>,
    pub subject: Subject,
    /// The call that waits for permission. Without one, the guest already has the mapping.
    pub call: Option<u64>,
}

pub(crate) fn set_table(session: &Session, table: &MappedFiles) {
    if session.files.open_files.lock_memory.set_table(table) {
        session.end_on_error(session.node.mapped_files(table.clone()));
    }
}

/// Tells the node whether any of its guests belongs to a job that is on two machines.
pub(crate) fn announce_split(session: &Session) {
    let mut announced = session.mappings.has_split_job.lock();
    let is_split = session
        .all_deputies()
        .iter()
        .any(|guest| guest.job_record.is_split());
    if std::mem::replace(&mut *announced, is_split) != is_split {
        session.end_on_error(session.node.split_jobs(is_split));
    }
}

/// Handles call `id` if it asks for permission to share something. `name` follows its header.
pub(crate) fn ask(
    session: &Session,
    guest: &Arc<DeputyEntry>,
    id: u64,
    (header, context, name): (&CallHeader, CallContext, &[u8]),
) -> Option<Result<(), SessionError>> {
    let file = |inode| MappedFile::new(&session.files, inode).map_err(Errno::from);
    // With the result 0 the node makes the call.
    let subject = match context {
        CallContext::MapsLocks(inode) => file(inode).map(Subject::Locks),
        CallContext::MapsUnknown(inode) => file(inode).map(Subject::Unknown),
        CallContext::NamesIpcObject => ipc_object(session, header, name).ok_or(Errno::SUCCESS),
        _ => return None,
    };
    guest.count_home_call(Operation::call(header.number.get()), size_of::<CallHeader>());

    Some(match subject {
        Err(errno) => session.replies.fail_call(id, errno),
        Ok(subject) => session
            .pending
            .insert(id, Outstanding::Homeward(Arc::clone(guest)))
            .and_then(|()| emit(session, Arc::clone(guest), subject, Some(id))),
    })
}

fn ipc_object(session: &Session, header: &CallHeader, name: &[u8]) -> Option<Subject> {
    let key = header.arguments[0].get() as i32;
    // A restricted node must not learn which objects exist.
    let exists = !session.confinement.view().is_restricted()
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
pub(crate) fn report(session: &Session, pid: Pid, inode: u64) -> Result<(), SessionError> {
    match (session.deputy(pid), MappedFile::new(&session.files, inode)) {
        (Some(guest), Ok(file)) => emit(session, guest, Subject::Unknown(file), None),
        _ => Ok(()),
    }
}

pub(crate) fn emit(
    session: &Session,
    guest: Arc<DeputyEntry>,
    subject: Subject,
    call: Option<u64>,
) -> Result<(), SessionError> {
    session
        .events
        .emit(Event::Shares(Sharing { guest, subject, call }))
}
