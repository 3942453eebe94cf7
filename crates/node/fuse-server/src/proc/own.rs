//! Lets a guest reach its own `/proc` directory without waiting for home.
//!
//! `/proc/PID` is the deputy's directory, so looking it up takes a round trip. Most paths through `/proc/self`
//! only pass it on their way to an entry of the node. For such a path, `self` points straight into the
//! sandbox's procfs. Other paths need the lookup once per process.

use afield_abi::fuse::{EntryReply, Opcode, ROOT_INODE, RequestHeader};
use afield_context::facts::FactQuery;
use afield_file_client::request::{Request, data_reply, error_reply};
use afield_fuse_device::RESERVED_BITS;
use afield_guests::GuestThread;
use afield_guests::descriptors::current_call;
use afield_guests::links::MagicLink;
use afield_guests::sys::memory;
use afield_link::shortcuts::Shortcut;
use afield_linux::arch::nr;
use afield_linux::proc::CurrentCall;
use afield_linux::{Errno, Pid};
use afield_tree::{UncertainName, unnamed_target};
use zerocopy::FromBytes;

use super::{
    Link, NODE_ENTRIES, ProcInode, SELF, THREAD_SELF, Target, hidden_path, link_target, readlink_arguments,
    reply_with_link,
};
use crate::FuseServer;

/// The entries of [`NODE_ENTRIES`] for which the node's procfs does not always have the right answer.
const INDIRECT_ENTRIES: [&str; 3] = ["cwd", "root", "io"];

/// Returns whether `request` is a `READLINK` on `/proc/self` or `/proc/thread-self`.
pub fn reads_self(request: &Request<'_>) -> bool {
    request.opcode == Opcode::ReadLink && matches!(request.header.inode, SELF | THREAD_SELF)
}

/// Answers such a request. Accesses guest memory.
pub fn follow_self(server: &FuseServer, request: &RequestHeader) {
    let Some(GuestThread { tid, pid }) = server.context.guests.find_inner(request.pid) else {
        return server.reply(&error_reply(request.unique, Errno::ENOENT));
    };
    let target = match request.inode {
        SELF => pid.to_string(),
        _ => format!("{pid}/task/{}", request.pid),
    };

    let path_of =
        |call: &CurrentCall| memory::read_string(tid, path_argument(call)?, libc::PATH_MAX as usize).ok();
    let reply = |target: String| data_reply(request.unique, &[target.as_bytes()]);
    match current_call(tid).and_then(|call| Some((path_of(&call)?, call))) {
        // The security module is home's, where the deputy stands for all threads.
        Some((path, _)) if path.starts_with(b"/proc/thread-self/attr/") => {
            server.reply(&reply(pid.to_string()))
        }
        Some((path, call)) if ends_on_node(&path) && matches!(call.number, nr::OPEN | nr::OPENAT) => {
            server.proxies.follow_fdinfo(
                request.unique,
                GuestThread { tid, pid },
                pid,
                &path,
                hidden_path(target),
            );
        }
        Some((path, call)) if ends_on_node(&path) => {
            reply_with_link(
                server,
                GuestThread { tid, pid },
                &call,
                &path,
                reply(hidden_path(target)),
            );
        }
        _ => server.reply(&reply(target)),
    }
}

/// Returns whether the node's procfs shows the blocked thread `tid` the same target of its `link` as home would. A
/// descriptor must refer to a file of home's tree, and no other thread must be able to replace it.
pub(super) fn has_right_name(
    server: &FuseServer,
    GuestThread { tid, pid }: GuestThread,
    link: MagicLink,
) -> bool {
    let entry = link.entry();
    let is_alone = (server.context.guests.lock().process(pid))
        .is_some_and(|process| process.threads == [tid] && !process.shares_descriptors);
    let is_in_tree = || {
        server
            .tree
            .inode_of(tid, &entry)
            .is_some_and(|inode| inode & RESERVED_BITS == 0)
    };
    (link == MagicLink::Program || is_alone && is_in_tree())
        && UncertainName::of(&server.tree, tid, &entry).is_none()
        && unnamed_target(tid, link).is_none()
}

/// Answers a guest's lookup of its own `/proc/PID`, if it has made one before. The directory lasts as long as
/// the process.
pub fn look_up_own(server: &FuseServer, request: &Request<'_>, pid: Pid) -> Option<Vec<u8>> {
    let sought = server.proc.classify_lookup(server, request)?;
    if !matches!(sought.target, Target::Known(ProcInode::Directory(of)) if of == pid) {
        return None;
    }

    let cached = server.context.facts.get(pid, FactQuery::ProcDirectory)?;
    let entry = EntryReply::read_from_bytes(&cached.data).ok()?;
    let reply = server.tree.try_shortcut(Shortcut::OwnProc, || {
        server.tree.client().repeat_lookup(&request.header, &entry)
    })?;
    server.proc.found(server, sought, &entry);
    Some(reply)
}

/// Returns whether thread `tid` is reading `link`, its own `cwd`, and the node's kernel knows the directory's
/// current path. Also holds for any guest in a directory of the node, where its deputy cannot follow. Inspects the guest.
pub(super) fn reads_known_directory(server: &FuseServer, tid: Pid, link: u64) -> bool {
    let is_known = || {
        let Link::Name(_, pid) = Link::of(link)? else {
            return None;
        };
        readlink_arguments(&current_call(tid)?)?;

        let leader = server.context.guests.leader_of(pid)?;
        let path = link_target(server, pid, "cwd").ok()?;
        let is_current = match server.tree.inode_of(leader, "cwd") {
            Some(inode) => {
                server.context.guests.pid_of(tid) == Some(pid) && server.tree.cached().leads_to(&path, inode)
            }
            None => !path.starts_with(hidden_path("").trim_end_matches('/').as_bytes()),
        };
        Some(is_current && server.tree.inode_of(leader, "root")? == ROOT_INODE)
    };
    is_known().unwrap_or(false)
}

/// Returns the address of the path in a call that resolves exactly one.
fn path_argument(call: &CurrentCall) -> Option<u64> {
    match call.number {
        nr::OPEN | nr::READLINK | nr::STAT | nr::LSTAT | nr::ACCESS | nr::CHMOD | nr::CHOWN | nr::EXECVE => {
            Some(call.arguments[0])
        }
        nr::OPENAT
        | nr::READLINKAT
        | nr::NEWFSTATAT
        | nr::STATX
        | nr::FACCESSAT
        | nr::FACCESSAT2
        | nr::FCHMODAT
        | nr::FCHOWNAT
        | nr::UTIMENSAT => Some(call.arguments[1]),
        _ => None,
    }
}

/// Returns whether `path` leads through `/proc/self` to an entry of the node, and ends there. A path that
/// continues could come back to `/proc/self` for one of home's entries.
fn ends_on_node(path: &[u8]) -> bool {
    if let Some((process, link, rest)) = MagicLink::split(path) {
        return process.is_none()
            && rest.is_empty()
            && matches!(link, MagicLink::Descriptor(_) | MagicLink::Program);
    }

    let Some(below) = path.strip_prefix(b"/proc/") else {
        return false;
    };
    let names: Vec<&[u8]> = below.split(|byte| *byte == b'/').collect();
    let is_in = |list: &[&str], name: &[u8]| list.iter().any(|entry| entry.as_bytes() == name);
    match names[..] {
        [b"self", entry, ref rest @ ..] => {
            is_in(&NODE_ENTRIES, entry)
                && !is_in(&INDIRECT_ENTRIES, entry)
                && rest.len() <= if entry == b"task" { 2 } else { 1 }
                && !rest.contains(&&b".."[..])
        }
        [b"thread-self", entry] | [b"thread-self", b"fdinfo", entry] => !matches!(entry, b"" | b"." | b".."),
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_paths_that_end_in_the_nodes_entries_skip_home() {
        let direct = "/proc/self/exe /proc/self/fd/3 /dev/fd/3 /dev/stdin /proc/self/maps /proc/self/fd/ \
            /proc/self/fdinfo/3 /proc/self/task/9/stat /proc/thread-self/comm";
        for path in direct.split(' ') {
            assert!(ends_on_node(path.as_bytes()), "{path}");
        }

        let others = "/proc/self /proc/self/ /proc/thread-self /proc/self/status /proc/self/cwd /proc/self/io \
            /proc/self/fd/3/name /proc/self/fd/.. /proc/self/root/proc/self/stat /proc/7/exe proc/self/exe";
        for path in others.split(' ') {
            assert!(!ends_on_node(path.as_bytes()), "{path}");
        }
    }
}
