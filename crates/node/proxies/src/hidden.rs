//! A hidden FUSE directory in which the sockets, pipes and files that are open at home appear as files.

use afield_abi::fuse::{Attributes, EntryReply, Opcode, OpenReply};
use afield_file_client::request::{Request, attributes_reply, data_reply, error_reply};
use afield_fuse_device::{HANDLE, HIDDEN, HIDDEN_PROC, HIDDEN_ROOTS};
use afield_link::invalidation::FOREVER_SECONDS;
use afield_linux::{Errno, Pid};
use zerocopy::IntoBytes;

use crate::{Outcome, Proxies, fdinfo, terminal_choice};

const HIDDEN_PROC_INODE: u64 = HIDDEN | 1;
const HIDDEN_ROOTS_INODE: u64 = HIDDEN | 2;

/// Returns the attributes of one of afield's internal directories in the sandbox. Such a directory can be
/// searched but not listed.
pub(super) fn directory(inode: u64) -> Attributes {
    Attributes {
        inode,
        mode: libc::S_IFDIR | 0o711,
        links: 2,
        block_size: 4096,
        ..Attributes::default()
    }
}

/// Builds the FUSE lookup reply for afield's hidden directory in the sandbox's root. That directory has an
/// entry for each socket, pipe or file open at home.
pub fn hidden_entry(unique: u64) -> Vec<u8> {
    directory_entry(unique, HIDDEN)
}

pub(super) fn directory_entry(unique: u64, inode: u64) -> Vec<u8> {
    let entry = EntryReply {
        inode,
        entry_valid: FOREVER_SECONDS,
        attributes: directory(inode),
        ..EntryReply::default()
    };
    data_reply(unique, &[entry.as_bytes()])
}

/// Serves FUSE requests on afield's hidden directory in the sandbox's root. Also serves its two
/// subdirectories, where the sandbox's own procfs and the FUSE connections are mounted.
pub(super) fn hidden(proxies: &std::sync::Arc<Proxies>, request: &Request<'_>) -> Result<Outcome, Errno> {
    if let Some(number) = fdinfo::number_of(request) {
        return fdinfo::serve(proxies, request, number);
    }
    if let Some(reply) = terminal_choice::serve(proxies, request) {
        return reply.map(Outcome::Reply);
    }

    let Request { opcode, header, .. } = request;
    let reply = match opcode {
        Opcode::GetAttributes | Opcode::Statx => attributes_reply(request, directory(header.inode)),
        Opcode::Lookup if header.inode == HIDDEN => {
            let name = request.name()?;
            if name == HIDDEN_PROC.as_bytes() {
                directory_entry(header.unique, HIDDEN_PROC_INODE)
            } else if name == HIDDEN_ROOTS.as_bytes() {
                directory_entry(header.unique, HIDDEN_ROOTS_INODE)
            } else {
                let handle: u64 = std::str::from_utf8(name)
                    .ok()
                    .and_then(|name| name.parse().ok())
                    .ok_or(Errno::ENOENT)?;
                // Only init and the processes that it is setting up may look objects up. Running guests
                // already have their descriptors.
                let stranger = proxies
                    .context
                    .guests
                    .process(header.pid)
                    .is_none_or(|executed| !executed);
                if proxies.handles.get(handle).is_none() || !stranger {
                    return Err(Errno::ENOENT);
                }
                let inode = HANDLE | handle;
                let entry = EntryReply {
                    inode,
                    attributes: proxies.handles.placeholder_attributes(inode),
                    ..EntryReply::default()
                };
                data_reply(header.unique, &[entry.as_bytes()])
            }
        }
        Opcode::Access => error_reply(header.unique, Errno::SUCCESS),
        // Init needs an open file on the mount in order to flush dirty mapped pages.
        Opcode::OpenDirectory if header.pid == Pid::INIT && header.inode == HIDDEN => {
            data_reply(header.unique, &[OpenReply::default().as_bytes()])
        }
        _ => return Err(Errno::EACCES),
    };
    Ok(Outcome::Reply(reply))
}
