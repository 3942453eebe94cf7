//! Leads `/dev/tty` of a contained job either to home's terminal or to the node's device.
//!
//! The kernel caches the target of a link, so there are two links. Their common name is looked up each time.

use afield_abi::fuse::{Attributes, EntryReply, Opcode};
use afield_file_client::request::{Request, attributes_reply, data_reply};
use afield_fuse_device::HIDDEN;
use afield_guests::contained::{HOME_TERMINAL, NODE_TERMINAL, TERMINAL_CHOICE};
use afield_linux::{Errno, Pid};
use zerocopy::IntoBytes;

use crate::Proxies;
use crate::hidden::directory_entry;

const DIRECTORY: u64 = HIDDEN | 3;
const TO_HOME: u64 = HIDDEN | 4;
const TO_NODE: u64 = HIDDEN | 5;

/// Returns `None` for a request that is none of this module's.
pub(super) fn serve(proxies: &Proxies, request: &Request<'_>) -> Option<Result<Vec<u8>, Errno>> {
    let header = &request.header;
    let is_sought = || {
        proxies.context.guests.are_contained()
            && request
                .name()
                .is_ok_and(|name| name == TERMINAL_CHOICE.as_bytes())
    };

    Some(Ok(match (request.opcode, header.inode) {
        (Opcode::Lookup, HIDDEN) if is_sought() => directory_entry(header.unique, DIRECTORY),
        (Opcode::Lookup, DIRECTORY) if is_sought() => {
            let inode = match has_own_session(proxies, header.pid) {
                Some(true) => TO_NODE,
                Some(false) => TO_HOME,
                None => return Some(Err(Errno::ENXIO)),
            };
            let entry = EntryReply {
                inode,
                attributes: attributes(inode),
                ..EntryReply::default()
            };
            data_reply(header.unique, &[entry.as_bytes()])
        }
        (Opcode::GetAttributes | Opcode::Statx, TO_HOME | TO_NODE) => {
            attributes_reply(request, attributes(header.inode))
        }
        (Opcode::ReadLink, TO_HOME | TO_NODE) => {
            data_reply(header.unique, &[target(header.inode).as_bytes()])
        }
        _ => return None,
    }))
}

fn has_own_session(proxies: &Proxies, caller: Pid) -> Option<bool> {
    let thread = proxies.context.guests.find_inner(caller)?;
    let session = rustix::process::getsid(Some(thread.tid.to_rustix()?)).ok()?;
    Some(Pid::from(session) != proxies.context.guests.job(thread.pid)?.init)
}

fn target(link: u64) -> String {
    format!(
        "../{}",
        if link == TO_HOME {
            HOME_TERMINAL
        } else {
            NODE_TERMINAL
        }
    )
}

fn attributes(link: u64) -> Attributes {
    Attributes {
        inode: link,
        mode: libc::S_IFLNK | 0o777,
        size: target(link).len() as u64,
        links: 1,
        block_size: 4096,
        ..Attributes::default()
    }
}
