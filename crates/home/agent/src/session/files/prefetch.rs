//! Decides when, and for which program, to prefetch files to a node. Home predicts the program's FUSE
//! requests and sends the replies in advance.

use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use afield_file_service::files::prefetch::{PrefetchBatch, Prefetcher};
use afield_link::frame::Kind;
use afield_link::piggyback::ReplyContext;
use afield_link::resources::NodeDirectory;
use afield_link::stream::{LinkError, Writer};
use afield_link::wire::Spawn;

use super::headers::requester_pid;
use crate::files::checkout;
use crate::files::program::ProgramTracker;
use crate::session::error::SessionError;
use crate::session::guests::deputy_table::DeputyTable;
use crate::session::reports::transfers::Transfers;

/// Sends one node the answers that `prefetcher` predicts.
#[derive(Debug)]
pub(crate) struct Prefetch {
    pub(crate) prefetcher: Prefetcher,
    deputies: Arc<DeputyTable>,
    transfers: Arc<Transfers>,
    writer: Writer,
}

impl Prefetch {
    pub(crate) fn new(
        prefetcher: Prefetcher,
        deputies: &Arc<DeputyTable>,
        transfers: &Arc<Transfers>,
        writer: &Writer,
    ) -> Self {
        Self {
            prefetcher,
            deputies: Arc::clone(deputies),
            transfers: Arc::clone(transfers),
            writer: writer.clone(),
        }
    }

    /// Prefetches the replies to a guest's likely next FUSE requests. The prediction is based on the current
    /// `request` and its `reply`. Called before home sends that reply to the node.
    pub(super) fn for_request(&self, request: &[u8], reply: &[u8]) -> Result<(), SessionError> {
        let deputy = self.deputies.get(requester_pid(request));
        let program = self.prefetcher.executed(request, reply);
        let asking = deputy.and_then(|deputy| {
            let mut status = deputy.status.lock();
            if let Some(program) = &program {
                status.program.tracker.open(program);
                self.transfers.set_starter(deputy.pid);
            }
            status.program.tracker.current().cloned()
        });

        let send = |answers: PrefetchBatch| self.send_batch(&answers);
        Ok(self
            .prefetcher
            .before_reply((asking.as_ref(), program.as_ref()), request, reply, send)?)
    }

    /// Records a request that home has executed in order.
    pub(super) fn note_ordered_request(&self, request: &[u8]) {
        self.prefetcher.note_removal(request);
    }

    /// Prefetches what the sandbox looks up to mount the node's `directories`, and to mount something on `points`. Call after
    /// taking the directories' [stamp](crate::session::export::node_directories::Stamp).
    pub(crate) fn for_mounts(
        &self,
        directories: &[NodeDirectory],
        points: &[PathBuf],
    ) -> Result<(), SessionError> {
        // The mount point itself is the node's.
        let parents = directories.iter().filter_map(|it| it.target().parent());
        let send = |answers: PrefetchBatch| self.send_batch(&answers);
        Ok(self
            .prefetcher
            .prefetch_mounts(parents, points.iter().map(PathBuf::as_path), send)?)
    }

    /// Prefetches the files that a node needs to start a job's program. Returns a tracker initialized with that
    /// program's path.
    pub(crate) fn for_spawn(&self, spawn: &Spawn) -> Result<ProgramTracker, SessionError> {
        self.transfers.set_starter(spawn.pid);
        let directory = Path::new(std::ffi::OsStr::from_bytes(&spawn.directory));
        self.prefetcher.note_job(directory);

        let mut executed = ProgramTracker::default();
        let send = |answers: PrefetchBatch| self.send_batch(&answers);
        self.prefetcher
            .prefetch_working_directory((spawn.pid, &spawn.directory), send)?;
        if spawn.containment.is_some() {
            self.prefetcher.prefetch_edits(send)?;
        }

        self.prefetcher
            .prefetch_worktree(|| checkout::containing(directory), send)?;

        let path = directory.join(std::ffi::OsStr::from_bytes(&spawn.program));
        if let Ok(path) = std::fs::canonicalize(path) {
            let program = path.into_os_string().into_vec().into();
            executed.open(&program);
            self.prefetcher.prefetch_program(&program, send)?;
        }
        Ok(executed)
    }

    /// Prefetches the ACLs of the other files in a file's directory. Called when the node forwards a `getxattr`
    /// for that file, since a directory listing requests every entry's ACL.
    pub(crate) fn sibling_acls(&self, node: u64) -> Result<(), SessionError> {
        let send = |answers: PrefetchBatch| self.send_batch(&answers);
        Ok(self.prefetcher.prefetch_acls(node, send)?)
    }

    fn send_batch(&self, answers: &PrefetchBatch) -> Result<(), LinkError> {
        self.transfers.count_prefetch(answers.payload.len());
        let answer = ReplyContext {
            file: None,
            trailer: &mut |payload: &mut Vec<u8>| self.prefetcher.prefetch_trailer(answers, payload),
        };
        self.writer
            .write_frame_then(Kind::Prefetch, answers.source as u64, &[&answers.payload], answer)
    }
}
