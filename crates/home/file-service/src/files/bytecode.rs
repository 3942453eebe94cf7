//! Drops the bytecode that a job has written to a `__pycache__` which another process has just emptied or removed, as `git clean` does.
//!
//! Python ignores such a failure, so it is no reason to end the job. In any other directory, the file may be a result.

use std::os::fd::OwnedFd;

use afield_abi::fuse::{CreateRequest, Opcode};
use afield_link::deferred::is_delegated;
use afield_link::invalidation::Change;
use rustix::fs::{CWD, MemfdFlags, Mode, OFlags};
use rustix::io::Errno;

use super::decode::{Reply, RequestCursor};
use super::inodes::stat_descriptor;
use super::open::OPEN_FLAGS;
use super::{FileService, Result, Tree, deferred, proc_path};
use crate::chain::host_file;

pub(super) fn is_cache(tree: &Tree, directory: u64) -> bool {
    let name = tree.inodes.get(directory).ok().and_then(|it| it.name());
    name.is_some_and(|name| *name == *c"__pycache__")
}

/// Lets a request that has failed with `errno` succeed without an effect, if it only stores bytecode. Returns `errno` otherwise.
pub(super) fn excuse(
    files: &FileService,
    (opcode, mut request): (Opcode, RequestCursor<'_>),
    errno: Errno,
    reply: &mut Reply<'_>,
) -> Result<()> {
    let (header, names) = (request.header, request.clone().changed_names());
    let is_gone = matches!(errno, Errno::NOENT | Errno::STALE);
    let is_cached = !names.is_empty() && names.iter().all(|(it, _)| is_cache(&files.tree, *it));
    let Some(session) = (files.cache.coherence()).filter(|_| is_gone && is_cached && is_delegated(&header))
    else {
        return Err(errno);
    };

    match opcode {
        Opcode::Create => {
            let flags = OFlags::from_bits_retain(request.record::<CreateRequest>()?.flags) & OPEN_FLAGS;
            let memory = rustix::fs::memfd_create(c"bytecode", MemfdFlags::CLOEXEC)?;
            let reopen = |flags| -> Result<OwnedFd> {
                rustix::fs::openat(CWD, &*proc_path(&memory), flags | OFlags::CLOEXEC, Mode::empty())
            };
            let file = (host_file(reopen(OFlags::PATH)?), Box::new(reopen(flags)?) as _);
            deferred::assign_inode(&files.tree, &header, || stat_descriptor(&memory));
            files.open_files.created(file, flags, None, reply)?;
        }
        Opcode::Rename | Opcode::Rename2 | Opcode::Unlink => {}
        _ => return Err(errno),
    }

    for (directory, name) in names {
        let name = name.to_bytes();
        session.notify_other(&*files.tree.inodes, Change::Name { directory, name });
    }
    Ok(())
}
