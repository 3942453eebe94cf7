//! The FUSE server's special cases in home's tree for contained jobs.
//!
//! **Owners.** A sandbox without subordinate IDs presents every file as the user's. Other guests have each `stat` intercepted to correct
//! that, which without a tracer could fail with `EINTR`. Here the kernel may not cache the attributes of other users' files instead. Each
//! `stat` of one then makes a request, whose caller is stopped for the correction.

use std::collections::HashMap;

use afield_abi::fuse::{
    AttributesReply, CreateRequest, EntryReply, GET_HANDLE, GetAttributesRequest, LinkRequest, Opcode,
    Rename2Request, RenameRequest, ReplyHeader, StatxReply, edit_entries,
};
use afield_file_client::request::Request;
use afield_fuse_device::connections::connection_of;
use afield_fuse_device::owners::Owners;
use afield_linux::{Errno, Pid};
use afield_proxies::{Outcome, poll_reply};
use afield_sync::Mutex;
use zerocopy::FromBytes;

use crate::{FuseServer, receipts};

/// The prefixes and suffixes of lock files that hold only a pid. A program that finds that pid dead removes the file and continues.
const PID_FILES: [(&str, &str); 4] = [
    ("postmaster.pid", ""),
    (".s.PGSQL.", ".lock"),
    (".X", "-lock"),
    ("mysqld.sock.lock", ""),
];

/// Answers a request of a contained job that must not go to home.
pub(super) fn answer(
    server: &FuseServer,
    request: &Request<'_>,
    tid: Pid,
    pid: Pid,
) -> Result<Option<Outcome>, Errno> {
    let names_at = match request.opcode {
        Opcode::Poll if server.proxies.refuse_epoll(request, tid)? => return Ok(Some(Outcome::Later)),
        Opcode::Poll => {
            let events = libc::POLLIN | libc::POLLOUT | libc::POLLRDNORM | libc::POLLWRNORM;
            return Ok(Some(Outcome::Reply(poll_reply(request, events))));
        }
        Opcode::Flush => {
            receipts::note_member_close(server, request.header.inode, tid);
            return Ok(None);
        }
        Opcode::Unlink => 0,
        Opcode::Create => size_of::<CreateRequest>(),
        Opcode::Link => size_of::<LinkRequest>(),
        Opcode::Rename => size_of::<RenameRequest>(),
        Opcode::Rename2 => size_of::<Rename2Request>(),
        _ => return Ok(None),
    };

    let mut names = request
        .body()
        .get(names_at..)
        .unwrap_or_default()
        .split(|byte| *byte == 0);
    let Some(name) = names.find(|name| is_pid_file(name)) else {
        return Ok(None);
    };

    let text = format!(
        "a contained job may not create or remove the lock file {} among home's files, because its pids are not home's: \
         use $TMPDIR or a volume; for /tmp, add `private_tmp = true` to afield.toml, or outside a project --private-tmp",
        String::from_utf8_lossy(name)
    );
    server.context.home.notice(pid, text).map_err(|_| Errno::EIO)?;
    Err(Errno::EPERM)
}

fn is_pid_file(name: &[u8]) -> bool {
    let number = |(prefix, suffix): &(&str, &str)| {
        name.strip_prefix(prefix.as_bytes())?
            .strip_suffix(suffix.as_bytes())
    };
    PID_FILES
        .iter()
        .filter_map(number)
        .any(|number| number.iter().all(u8::is_ascii_digit))
}

/// Returns whether the callers of `stat` are stopped to correct owners.
pub fn corrects_owners(server: &FuseServer) -> bool {
    server.context.guests.are_contained() && server.context.owners().is_some_and(|ids| ids.needs_correction())
}

/// Returns whether the caller of `request` may see the owners in the reply.
pub fn is_stat(request: &Request<'_>) -> bool {
    match request.opcode {
        // The kernel passes a handle when it only needs the size for a read.
        Opcode::GetAttributes => request
            .record()
            .is_ok_and(|record: GetAttributesRequest| record.flags & GET_HANDLE == 0),
        opcode => opcode == Opcode::Statx,
    }
}

/// Returns the reply to a request for the cached attributes of another user's file. Such a request needs no turn.
pub fn describe_foreign(server: &FuseServer, request: &Request<'_>) -> Option<Vec<u8>> {
    let applies = matches!(request.opcode, Opcode::GetAttributes | Opcode::Statx) && corrects_owners(server);
    applies.then(|| server.tree.cached().describe_foreign(request))?
}

/// The unanswered requests whose replies have owners, each with the thread whose `stat` it serves.
#[derive(Debug, Default)]
pub(super) struct OwnerRequests(Mutex<HashMap<u64, (Opcode, Option<Pid>)>>);

impl OwnerRequests {
    pub fn note(&self, server: &FuseServer, request: &Request<'_>, tid: Option<Pid>) {
        if !corrects_owners(server) || !Owners::reply_has_owners(request.opcode) {
            return;
        }

        self.0.lock().insert(
            request.header.unique,
            (request.opcode, tid.filter(|_| is_stat(request))),
        );
    }

    /// Makes the attributes of other users' files in a reply uncacheable. Returns the thread whose `stat` must be corrected.
    pub fn edit(&self, server: &FuseServer, reply: &mut [u8]) -> Option<Pid> {
        let (header, body) = ReplyHeader::mut_from_prefix(reply)
            .ok()
            .filter(|_| corrects_owners(server))?;
        let (opcode, caller) = self.0.lock().remove(&header.unique)?;

        let (client, connection) = (server.tree.cached(), connection_of(header.unique));
        let expire = |inode, seconds: &mut u64, nanoseconds: &mut u32| {
            client
                .real_owner(connection, inode)
                .map(|_| (*seconds, *nanoseconds) = (0, 0))
        };
        let expire_entry = |it: &mut EntryReply| {
            expire(
                it.attributes.inode,
                &mut it.attributes_valid,
                &mut it.attributes_valid_nanoseconds,
            )
        };
        match opcode {
            Opcode::GetAttributes | Opcode::SetAttributes => {
                let (it, _) = AttributesReply::mut_from_prefix(body).ok()?;
                expire(it.attributes.inode, &mut it.valid, &mut it.valid_nanoseconds)?;
            }
            Opcode::Statx => {
                let (it, _) = StatxReply::mut_from_prefix(body).ok()?;
                expire(it.statx.inode, &mut it.valid, &mut it.valid_nanoseconds)?;
            }
            Opcode::ReadDirectoryPlus => edit_entries(body, |entry, _| _ = expire_entry(entry)),
            _ => expire_entry(EntryReply::mut_from_prefix(body).ok()?.0)?,
        }
        caller
    }
}
