//! Decides when, and for which program, to prefetch files to a node. Home predicts the program's FUSE
//! requests and sends the replies in advance.

use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::Path;

use afield_export::files::prefetch::{PrefetchBatch, Program};
use afield_home_sys::thread::lock;
use afield_link::frame::Kind;
use afield_link::piggyback::ReplyContext;
use afield_link::stream::LinkError;
use afield_link::wire::Spawn;

use crate::session::requests::requester_pid;
use crate::session::{Session, SessionError};

/// Maximum number of files (scripts and interpreters) opened for one `execve`.
const OPENED_MAX: usize = 16;

/// Tracks which program a guest runs, so that home can send that program's files to the node in advance. Home
/// infers the program from the files that the node opens for `execve`, and so misses programs that the node
/// has fully cached.
#[derive(Debug, Clone, Default)]
pub struct ProgramTracker {
    /// The program that the guest is running, if home knows it.
    now: Option<Program>,
    /// The program that the guest's current `execve` is loading. Home assumes that this is the first file
    /// opened for execution since the last completed `execve`.
    opened: Option<Program>,
    count: usize,
}

impl ProgramTracker {
    /// Records that the node opened a file for the guest's `execve`. The first such file is the new program;
    /// later ones are its interpreters.
    fn open(&mut self, program: &Program) {
        self.count += 1;
        if self.count > OPENED_MAX {
            // The earlier `execve` failed or never happened.
            (self.opened, self.count) = (None, 1);
        }
        self.opened.get_or_insert_with(|| Program::clone(program));
    }

    /// Updates the guest's current program after a completed `execve`. Home infers the program from the
    /// node's file requests. If the node had all the files cached, the program is recorded as unknown.
    pub fn executed(&mut self) {
        (self.now, self.count) = (self.opened.take(), 0);
    }

    /// Returns the program to which home attributes the guest's file requests. This is the new program during
    /// an `execve`, and the running program otherwise.
    fn current(&self) -> Option<&Program> {
        self.opened.as_ref().or(self.now.as_ref())
    }
}

/// Prefetches the replies to a guest's likely next FUSE requests. The prediction is based on the current
/// `request` and its `reply`. Called before home sends that reply to the node.
pub(crate) fn for_request(session: &Session, request: &[u8], reply: &[u8]) -> Result<(), SessionError> {
    let deputy = session.deputy(requester_pid(request));
    let program = session.files.executed(request, reply);
    let asking = deputy.and_then(|deputy| {
        let mut status = lock(&deputy.status);
        if let Some(program) = &program {
            status.program.open(program);
        }
        status.program.current().cloned()
    });
    session.files.record_request(asking.as_ref(), request, reply);
    if let Some(program) = program {
        return for_program(session, &program);
    }
    let send = |answers: PrefetchBatch| send_batch(session, &answers);
    session.files.prefetch_siblings(request, send)?;
    session
        .files
        .prefetch_sequential(asking.as_ref(), request, reply, send)?;
    Ok(session
        .files
        .prefetch_listings(asking.as_ref(), request, reply, send)?)
}

/// Prefetches the files that a node needs to start a job's program. Returns a tracker initialized with that
/// program's path.
pub(crate) fn for_spawn(session: &Session, spawn: &Spawn) -> Result<ProgramTracker, SessionError> {
    let mut executed = ProgramTracker::default();
    let send = |answers: PrefetchBatch| send_batch(session, &answers);
    session
        .files
        .prefetch_working_directory((spawn.pid, &spawn.directory), send)?;
    let directory = Path::new(std::ffi::OsStr::from_bytes(&spawn.directory));
    let path = directory.join(std::ffi::OsStr::from_bytes(&spawn.program));
    if let Ok(path) = std::fs::canonicalize(path) {
        let program = path.into_os_string().into_vec().into();
        executed.open(&program);
        for_program(session, &program)?;
    }
    Ok(executed)
}

/// Prefetches the ACLs of the other files in a file's directory. Called when the node forwards a `getxattr`
/// for that file, since a directory listing requests every entry's ACL.
pub(crate) fn sibling_acls(session: &Session, node: u64) -> Result<(), SessionError> {
    let send = |answers: PrefetchBatch| send_batch(session, &answers);
    Ok(session.files.prefetch_acls(node, send)?)
}

fn for_program(session: &Session, program: &Program) -> Result<(), SessionError> {
    let send = |answers: PrefetchBatch| send_batch(session, &answers);
    Ok(session.files.prefetch_program(program, send)?)
}

fn send_batch(session: &Session, answers: &PrefetchBatch) -> Result<(), LinkError> {
    let answer = ReplyContext {
        file: None,
        trailer: &mut |payload: &mut Vec<u8>| session.files.prefetch_trailer(answers, payload),
    };
    session
        .writer
        .write_frame_then(Kind::Prefetch, 0, &[&answers.payload], answer)
}
