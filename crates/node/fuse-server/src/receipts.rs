//! Tells the [receipts] which files guests change, and which of them are still open.

use std::collections::BTreeSet;
use std::sync::Arc;

use afield_abi::fuse::write_flag::RANGES;
use afield_abi::fuse::{
    CreateRequest, LinkRequest, Opcode, OpenRequest, ROOT_INODE, Rename2Request, RenameRequest,
    RequestHeader, SetAttributesRequest, WriteRequest, set_flag,
};
use afield_context::receipts::{self, Change};
use afield_file_client::request::Request;
use afield_link::deferred::{Subjects, assigned_id, is_deferred, is_delegated};
use afield_link::undelivered::Target;
use afield_linux::Pid;
use afield_linux::proc::{Stat, Status};
use afield_undelivered::format::{Naming, Outcome, Position, Renamed};
use afield_undelivered::ledger::NameChange;
use afield_undelivered::now_ms;
use zerocopy::FromBytes;

use crate::FuseServer;

pub fn name_file(server: &FuseServer, handle: u64, path: Vec<u8>) {
    server
        .context
        .receipts
        .name_file(handle, path, || server.proxies.handles().seekable());
}

/// Tells the ledger which files are still open.
pub fn note_closes(server: &FuseServer) {
    let mut open = BTreeSet::new();
    // The kernel releases the files of the last guest a moment after its exit.
    if !server.context.guests.lock().pids().is_empty() {
        open.extend(server.tree.cached().writable_inodes().map(Target::Inode));
        open.extend(server.proxies.handles().seekable().into_iter().map(Target::File));
    }
    server
        .context
        .receipts
        .ledger()
        .note_closes(|target| open.contains(&target), now_ms());
}

/// Call before killing a guest, or the job with this pid. Its exit may have to wait for home.
pub fn note_kill(server: &FuseServer, pid: Pid) {
    if server.context.receipts.is_enabled() {
        note_closes(server);
        server.context.receipts.ledger().note_kill(pid);
        receipts::note_outcome(&server.context, pid, Outcome::Killed(libc::SIGKILL));
    }
}

/// Handles a close by thread `tid` of a contained job, which is all that the session sees of a member's death.
pub(super) fn note_member_close(server: &FuseServer, inode: u64, tid: Pid) {
    const FLAGS_FIELD: usize = 9;

    // Reading `stat` could block during `execve`. A thread that is exiting has no memory.
    let is_killed = server.context.spool.is_open()
        && Status::of(tid).is_ok_and(|status| status.text("VmSize").is_none())
        && Stat::of(tid)
            .is_ok_and(|stat| stat.field::<u32>(FLAGS_FIELD).unwrap_or(0) & libc::PF_SIGNALED as u32 != 0);
    if is_killed {
        server
            .context
            .receipts
            .ledger()
            .note_dying_close(Target::Inode(inode));
    }
}

/// Returns how a FUSE request for home changes a file's data, or its names in an own directory.
pub(super) fn change_of(server: &FuseServer, request: &[u8]) -> Option<Change> {
    let (header, body) = RequestHeader::read_from_prefix(request)
        .ok()
        .filter(|_| server.context.receipts.is_enabled())?;
    let truncation = |size| vec![(Position::Truncate(size), Arc::default())];

    let mut is_resize = is_deferred(&header);
    let (inode, parts) = match Opcode::from_wire(header.opcode)? {
        Opcode::Write if !server.home.retained.has(header.inode) => {
            let (write, data) = WriteRequest::read_from_prefix(body).ok()?;
            let position = match write.flags & libc::O_APPEND as u32 {
                _ if write.write_flags & RANGES != 0 => Position::Ranges(write.offset),
                0 => Position::At(write.offset),
                _ => Position::Next(None),
            };
            let part = (!data.is_empty()).then(|| (position, data.into()));
            is_resize = false;
            (header.inode, Vec::from_iter(part))
        }
        Opcode::SetAttributes => {
            let (set, _) = SetAttributesRequest::read_from_prefix(body).ok()?;
            is_resize |= set.valid & set_flag::BEHIND != 0;
            (set.valid & set_flag::SIZE != 0).then(|| (header.inode, truncation(set.size)))?
        }
        Opcode::Open => {
            let (open, _) = OpenRequest::read_from_prefix(body).ok()?;
            (open.flags & libc::O_TRUNC as u32 != 0).then(|| (header.inode, truncation(0)))?
        }
        Opcode::Create if is_deferred(&header) => {
            // A build step's empty file is not worth saving.
            is_resize = is_delegated(&header);
            (assigned_id(&header), truncation(0))
        }
        Opcode::Rename | Opcode::Rename2 => {
            server.context.receipts.note_rename();
            return change_of_names(server, request);
        }
        Opcode::Link | Opcode::Unlink | Opcode::RemoveDirectory => return change_of_names(server, request),
        _ => return None,
    };

    let target = Target::Inode(inode);
    let mut change = Change {
        is_resize,
        ..Change::new(target, header.pid, parts)
    };
    if header.opcode == Opcode::Create as u32 {
        let path = entry_path(
            server,
            header.inode,
            names(body, size_of::<CreateRequest>()).next()?,
        );
        match is_delegated(&header) {
            true => change
                .names
                .push((target, NameChange::Named(path, Naming::Created))),
            false => change.path = Some(path),
        }
    } else if server.context.receipts.ledger().lacks_path(target) {
        change.path = Some(server.tree.cached().path_of(inode));
    }
    Some(change)
}

/// Returns the names that follow a request's record.
fn names(body: &[u8], record_bytes: usize) -> impl Iterator<Item = &[u8]> {
    body.get(record_bytes..)
        .unwrap_or_default()
        .split(|byte| *byte == 0)
}

/// Only a complete path is absolute.
fn entry_path(server: &FuseServer, directory: u64, name: &[u8]) -> Vec<u8> {
    match server.tree.cached().path_of(directory) {
        above if above.is_empty() && directory != ROOT_INODE => name.to_vec(),
        above => [&above[..], b"/", name].concat(),
    }
}

/// Describes a link, removal or rename in an own directory.
fn change_of_names(server: &FuseServer, request: &[u8]) -> Option<Change> {
    let (header, body) = RequestHeader::read_from_prefix(request).ok()?;
    let opcode = Opcode::from_wire(header.opcode).filter(|_| is_delegated(&header))?;
    // The records begin with the linked inode, or the new directory.
    let (first, _) = u64::read_from_prefix(body).ok()?;
    let (directory, name) = match opcode {
        Opcode::Link => (header.inode, names(body, size_of::<LinkRequest>()).next()?),
        Opcode::Rename => (first, names(body, size_of::<RenameRequest>()).nth(1)?),
        Opcode::Rename2 => (first, names(body, size_of::<Rename2Request>()).nth(1)?),
        _ => (header.inode, names(body, 0).next()?),
    };
    let path = entry_path(server, directory, name);

    let mut changes = Vec::new();
    match Subjects::of(&header, body) {
        None => changes.push((Target::Inode(first), NameChange::Linked(path))),
        Some(Subjects {
            moved,
            unlinked,
            links,
        }) => {
            if unlinked != 0 {
                let (path, is_last) = (path.clone(), links <= 1 || opcode == Opcode::RemoveDirectory);
                changes.push((Target::Inode(unlinked), NameChange::Unlinked { path, is_last }));
            }
            if let Some((inode, renamed)) = (moved != 0).then(|| describe_rename(server, request)).flatten() {
                changes.push((
                    Target::Inode(inode),
                    NameChange::Named(path, Naming::Renamed(renamed)),
                ));
            }
        }
    }
    let target = changes.last()?.0;
    Some(Change {
        names: changes,
        ..Change::new(target, header.pid, Vec::new())
    })
}

/// Returns the inode that a deferred request has renamed, unless that has lost its new name already.
fn describe_rename(server: &FuseServer, request: &[u8]) -> Option<(u64, Renamed)> {
    let (inode, attributes, from) = server
        .tree
        .cached()
        .renamed_by(&Request::parse(&mut request.to_vec())?)?;
    let renamed = Renamed {
        from,
        inode_number: attributes.inode,
        is_directory: attributes.mode & libc::S_IFMT == libc::S_IFDIR,
    };
    Some((inode, renamed))
}

/// Like [`receipts::ask`], unless a request is on its way. Also covers targets that are only open. Call periodically.
pub fn refresh(server: &FuseServer) {
    if !server.context.receipts.is_enabled() {
        return;
    }

    let mut open: BTreeSet<Target> = server
        .tree
        .cached()
        .writable_inodes()
        .map(Target::Inode)
        .collect();
    open.extend(server.proxies.streams().spoolable().into_iter().map(|handle| {
        match server.proxies.handles().is_seekable(handle) {
            true => Target::File(handle),
            false => Target::Stream(handle),
        }
    }));
    receipts::refresh(&server.context, &open);
}
