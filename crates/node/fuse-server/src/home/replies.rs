//! Edits home's replies for the files that the node presents in its own way, and passes them to the file client.

use std::sync::Arc;

use afield_abi::fuse::{EntryReply, Opcode, OpenReply};
use afield_file_client::request::{Request, data_reply};
use afield_file_client::{Awaited, HomeReply};
use afield_fuse_device::RESERVED_BITS;
use afield_link::wire::WireError;
use afield_linux::cgroup::LimitFile;
use zerocopy::FromBytes;

use super::{Sending, cgroup, step};
use crate::{FuseServer, dev, proc};

/// The node's own use for the reply to a request.
#[derive(Debug)]
pub enum Note {
    /// The lookup of `/proc`, or of a guest's entry there, whose inode must be remembered.
    Proc(proc::ProcLookup),
    /// A lookup of the name `tty`.
    Terminal,
    LimitFile(LimitFile),
    /// A read of a guest's `/proc` file. Home's text describes the deputy, so it is merged with the node's.
    Merge(proc::MergedRead),
}

impl Note {
    pub fn for_lookup(server: &FuseServer, request: &Request<'_>) -> Option<afield_file_client::Note> {
        let note = (server.proc.classify_lookup(server, request).map(Self::Proc))
            .or_else(|| dev::tty_lookup_directory(request).map(|_| Self::Terminal))
            .or_else(|| cgroup::sought_by(request).map(|(_, file)| Self::LimitFile(file)))?;
        Some(Box::new(note))
    }

    fn take_from(awaited: &mut Awaited) -> Option<Self> {
        awaited.note.take()?.downcast().ok().map(|note| *note)
    }
}

/// Handles home's reply to the FUSE request `unique`.
pub fn replied(server: &Arc<FuseServer>, unique: u64, payload: Vec<u8>) -> Result<(), WireError> {
    let home = &server.home;
    let mut reply = HomeReply::parse(unique, payload)?;
    if home.retained.replied(server, &mut reply) {
        return Ok(());
    }

    let awaited = server.tree.client().awaited(unique);
    if let Some(awaited) = awaited {
        edit(server, awaited, &mut reply)?;
    }
    step(server, Sending::Later, |client| client.handle_reply(reply))
}

fn edit(server: &Arc<FuseServer>, mut awaited: Awaited, reply: &mut HomeReply) -> Result<(), WireError> {
    let limit_files = &server.home.limit_files;
    let note = Note::take_from(&mut awaited);
    match (awaited.opcode, reply.error, note) {
        (Opcode::Lookup, 0, note) => {
            let entry = EntryReply::mut_from_prefix(reply.body()).ok();
            let entry = entry.filter(|(entry, _)| entry.inode & RESERVED_BITS == 0);
            edit_entry(
                server,
                &awaited,
                note,
                entry.ok_or(WireError::Malformed("file reply"))?.0,
            );
        }
        (_, error, Some(Note::LimitFile(file))) if error == -libc::ENOENT => {
            limit_files.looked_up(awaited.inode, file, None);
        }
        (_, 0, Some(Note::Merge(read))) => {
            reply.bytes = data_reply(reply.unique, &[&proc::merged(server, &read, reply.body())]);
        }
        (Opcode::Open, ..) => match OpenReply::mut_from_prefix(reply.body()) {
            Ok((open, _)) if !awaited.is_behind => {
                limit_files.opened(server, awaited.inode, awaited.thread, open)
            }
            Ok((open, _)) if open.backing != 0 => {}
            _ if awaited.is_behind => limit_files.revoke(server, awaited.inode),
            _ => {}
        },
        _ => {}
    }
    Ok(())
}

/// Records a prefetched entry that has answered the `lookup` for a mount.
pub(super) fn found_for_mount(server: &Arc<FuseServer>, mut lookup: Awaited, mut entry: EntryReply) {
    let note = Note::take_from(&mut lookup);
    edit_entry(server, &lookup, note, &mut entry);
}

fn edit_entry(server: &Arc<FuseServer>, awaited: &Awaited, note: Option<Note>, entry: &mut EntryReply) {
    let home = &server.home;
    let terminal_directory = matches!(note, Some(Note::Terminal)).then_some(awaited.inode);
    match note {
        Some(Note::LimitFile(file)) => home.limit_files.looked_up(awaited.inode, file, Some(*entry)),
        Some(Note::Proc(sought)) => {
            server.proc.found(server, sought, entry);
            (entry.entry_valid, entry.entry_valid_nanoseconds) = (0, 0);
        }
        _ => {}
    }

    if dev::is_special(entry.attributes.mode) {
        if awaited.is_mounter {
            home.mounted.lock().insert(entry.inode);
        } else if !home.mounted.lock().contains(&entry.inode) {
            dev::present(server, awaited.thread, terminal_directory, entry);
        }
    }
}
