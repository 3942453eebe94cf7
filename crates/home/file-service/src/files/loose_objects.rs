//! Stores a job's new git objects although git at home is using the same directories.
//!
//! Natively, each of these races lasts microseconds, or git handles it. A node's request is a round trip old, and may be [deferred](afield_link::deferred).
//!
//! | git at home has | the request |
//! |---|---|
//! | removed the object's directory, which was empty | makes it again, and continues in the new one, as do the lookups that follow |
//! | done so just after the job's `mkdir` | makes it again when the job looks it up |
//! | written the same object | succeeds without a link |
//! | pruned the object that the job wants to keep | fails, so that the job writes the object again |

use std::collections::{HashMap, VecDeque};
use std::ffi::{CStr, CString};
use std::time::{Duration, Instant};

use afield_abi::fuse::{CreateRequest, MakeDirectoryRequest, Opcode, RenameRequest};
use afield_link::areas::{Area, is_draft_object, is_object};
use afield_link::deferred::is_delegated;
use afield_link::invalidation::Change;
use afield_linux::Pid;
use afield_sync::Mutex;
use rustix::fs::{Mode, RenameFlags};
use rustix::io::Errno;

use super::credentials::with_umask;
use super::decode::{Reply, RequestCursor};
use super::{FileService, Outcome, Result, Tree};
use crate::chain::NewFile;

/// How often a request follows its directory. Each `git gc` removes that at most once.
const ATTEMPTS_MAX: usize = 8;

/// Maximum size of each table of [`ObjectDirectories`].
const DIRECTORIES_MAX: usize = 256;

/// How long after its `mkdir` a job is expected to store an object.
const EXPECTED_MAX: Duration = Duration::from_secs(10);

#[derive(Debug, Default)]
pub(super) struct ObjectDirectories {
    /// By parent and name, those that a job has made and not used yet, each with the time and the umask.
    unused: Mutex<HashMap<(u64, CString), (Instant, u32)>>,
    /// The latest that have replaced a removed one. The node may not know them yet, but its files there need a parent.
    successors: Mutex<VecDeque<u64>>,
}

fn has_objects(tree: &Tree, directory: u64) -> bool {
    let name = tree.inodes.get(directory).ok().and_then(|it| it.name());
    name.is_some_and(|name| Area::Objects.child(name.to_bytes()).is_some())
        && Area::of(&tree.last_path(directory, None)) == Some(Area::LooseObjects)
}

fn is_removed(tree: &Tree, inode: u64) -> bool {
    let status = tree.inodes.get(inode).and_then(|it| tree.stat(&it));
    status.map_or_else(
        |errno| matches!(errno, Errno::NOENT | Errno::STALE),
        |it| it.stx_nlink == 0,
    )
}

impl FileService {
    /// Like [`dispatch`](Self::dispatch), but handles the races for loose objects.
    pub(super) fn dispatch_beside_git(
        &self,
        opcode: Opcode,
        request: &RequestCursor<'_>,
        reply: &mut Reply<'_>,
    ) -> Result<Outcome> {
        let (tree, header) = (&*self.tree, request.header);
        self.keep_new_directory(opcode, request.clone());

        // The node's kernel still uses the removed directory until the report of that has arrived.
        if opcode == Opcode::Lookup
            && has_objects(tree, header.inode)
            && is_removed(tree, header.inode)
            && let Ok(successor) = self.successor(opcode, request.clone())
        {
            return self.dispatch_in(successor, opcode, request.clone(), reply);
        }

        let mut result = self.dispatch(opcode, &mut request.clone(), reply);
        if opcode == Opcode::SetAttributes {
            let parent = tree.inodes.get(header.inode).ok().and_then(|it| it.parent());
            let is_pruned = parent.is_some_and(|it| has_objects(tree, it)) && is_removed(tree, header.inode);
            // This makes the node's kernel look the path up again.
            return if is_pruned { Err(Errno::STALE) } else { result };
        }
        if result.is_ok() || !opcode.changes_names() || !has_objects(tree, header.inode) {
            return result;
        }

        let names = request.clone().changed_names();
        let stores = match (opcode, &names[..]) {
            (Opcode::Create | Opcode::Unlink, [(_, name)]) => is_draft_object(name.to_bytes()),
            (Opcode::Link, [(_, name)]) => is_object(name.to_bytes()),
            (Opcode::Rename, [(from, old), (to, _)]) => from == to && is_draft_object(old.to_bytes()),
            _ => false,
        };
        let mut directory = header.inode;
        for _ in 0..ATTEMPTS_MAX {
            if !stores || !matches!(result, Err(Errno::NOENT | Errno::STALE)) || !is_removed(tree, directory)
            {
                break;
            }
            result = self.successor(opcode, request.clone()).and_then(|successor| {
                directory = successor;
                self.dispatch_in(successor, opcode, request.clone(), reply)
            });
        }

        if let (Err(Errno::EXIST), Opcode::Link, [(_, name)]) = (&result, opcode, &names[..])
            && is_delegated(&header)
        {
            let descriptor = tree.descriptor(directory)?;
            result = match self
                .names
                .reply_created(directory, &descriptor, name, libc::S_IFREG, reply)
            {
                Ok(()) => Ok(Outcome::Reply),
                Err(errno) => Err(errno),
            };
        }
        if directory != header.inode {
            for (_, name) in names {
                self.report_name(directory, name);
            }
        }
        result
    }

    /// Follows a directory from a job's `mkdir` to its first use. git gives up if the directory is missing in between.
    fn keep_new_directory(&self, opcode: Opcode, mut request: RequestCursor<'_>) -> Option<()> {
        let (header, unused) = (request.header, &self.object_directories.unused);
        let entry = || {
            let name = request.clone().entry_name()?;
            Area::Objects.child(name.to_bytes())?;
            Some((header.inode, name.to_owned()))
        };

        match opcode {
            Opcode::MakeDirectory => {
                let entry = entry()
                    .filter(|_| Area::of(&self.tree.last_path(header.inode, None)) == Some(Area::Objects))?;
                let MakeDirectoryRequest { umask, .. } = request.record().ok()?;
                let mut unused = unused.lock();
                unused.retain(|_, (time, _)| time.elapsed() < EXPECTED_MAX);
                (unused.len() < DIRECTORIES_MAX).then(|| unused.insert(entry, (Instant::now(), umask)));
            }
            Opcode::Lookup => {
                let (objects, name) = entry()?;
                let (time, umask) = *unused.lock().get(&(objects, name.clone()))?;
                if time.elapsed() < EXPECTED_MAX
                    && let Err(errno) = self.make_again(header.pid, (objects, &name), umask)
                {
                    tracing::debug!("the directory {name:?} of git's objects stays removed: {errno}");
                }
            }
            Opcode::RemoveDirectory => _ = entry().map(|entry| unused.lock().remove(&entry)),
            Opcode::Create if is_draft_object(request.clone().entry_name()?.to_bytes()) => {
                let directory = self.tree.inodes.get(header.inode).ok()?;
                let entry = directory.parent().zip(directory.name())?;
                unused.lock().remove(&entry);
            }
            _ => {}
        }
        Some(())
    }

    fn make_again(&self, pid: Pid, (objects, name): (u64, &CStr), umask: u32) -> Result<()> {
        let (parent, new) = (
            self.tree.descriptor(objects)?,
            NewFile::Directory(Mode::from_raw_mode(0o777)),
        );
        match with_umask(umask, || self.tree.layers_for(pid).make(&parent.entry(name), new)) {
            Ok(()) => self.report_name(objects, name),
            Err(Errno::EXIST) => {}
            Err(errno) => return Err(errno),
        }
        Ok(())
    }

    /// Returns the directory that has the name of the request's removed one. A creation makes it.
    fn successor(&self, opcode: Opcode, mut request: RequestCursor<'_>) -> Result<u64> {
        let removed = self.tree.inodes.get(request.header.inode)?;
        let (objects, name) = removed.parent().zip(removed.name()).ok_or(Errno::NOENT)?;
        let (layers, parent) = (
            self.tree.layers_for(request.header.pid),
            self.tree.descriptor(objects)?,
        );
        if opcode == Opcode::Create {
            let CreateRequest { umask, .. } = request.record()?;
            self.make_again(request.header.pid, (objects, &name), umask)?;
        }

        let (successor, ..) = self.names.find(layers, objects, &parent, &name)?;
        let oldest = {
            let mut all = self.object_directories.successors.lock();
            all.push_back(successor.id);
            (all.len() > DIRECTORIES_MAX).then(|| all.pop_front())
        };
        oldest.flatten().inspect(|id| self.cache.forget_inode(*id, 1));
        Ok(successor.id)
    }

    fn dispatch_in(
        &self,
        directory: u64,
        opcode: Opcode,
        mut request: RequestCursor<'_>,
        reply: &mut Reply<'_>,
    ) -> Result<Outcome> {
        request.header.inode = directory;
        if opcode != Opcode::Rename {
            return self.dispatch(opcode, &mut request, reply);
        }
        request.record::<RenameRequest>()?;
        self.names
            .move_name(&mut request, directory, RenameFlags::empty())?;
        Ok(Outcome::Reply)
    }

    /// The node does not expect this change, although it is the agent's.
    fn report_name(&self, directory: u64, name: &CStr) {
        self.cache.notify_peers(directory, Some(name));
        if let Some(session) = self.cache.coherence() {
            let name = name.to_bytes();
            session.notify_other(&*self.tree.inodes, Change::Name { directory, name });
        }
    }
}
