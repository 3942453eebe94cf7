//! Edits home's replies for the files that the node presents in its own way, and passes them to the file client.

use std::sync::Arc;

use afield_abi::fuse::{EntryReply, Opcode, OpenReply};
use afield_file_client::{Awaited, HomeReply};
use afield_link::wire::WireError;
use afield_linux::cgroup::LimitFile;
use zerocopy::FromBytes;

use super::{Sending, cgroup, step};
use crate::fs::{RESERVED_BITS, Request, data_reply, dev, proc};
use crate::session::Shared;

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
    pub fn for_lookup(shared: &Shared, request: &Request<'_>) -> Option<afield_file_client::Note> {
        let note = (shared.files.proc.classify_lookup(shared, request).map(Self::Proc))
            .or_else(|| dev::tty_lookup_directory(request).map(|_| Self::Terminal))
            .or_else(|| cgroup::sought_by(request).map(|(_, file)| Self::LimitFile(file)))?;
        Some(Box::new(note))
    }
}

/// Handles home's reply to the FUSE request `unique`.
pub fn replied(shared: &Arc<Shared>, unique: u64, payload: Vec<u8>) -> Result<(), WireError> {
    let home = &shared.files.home;
    let mut reply = HomeReply::parse(unique, payload)?;
    if home.retained.replied(shared, &mut reply) {
        return Ok(());
    }

    let awaited = home.client().awaited(unique);
    if let Some(awaited) = awaited {
        edit(shared, awaited, &mut reply)?;
    }
    step(shared, Sending::Later, |client| client.handle_reply(reply))
}

fn edit(shared: &Arc<Shared>, mut awaited: Awaited, reply: &mut HomeReply) -> Result<(), WireError> {
    let limit_files = &shared.files.home.limit_files;
    let note = awaited
        .note
        .take()
        .and_then(|note| note.downcast().ok())
        .map(|note| *note);
    match (awaited.opcode, reply.error, note) {
        (Opcode::Lookup, 0, note) => {
            let entry = EntryReply::mut_from_prefix(reply.body()).ok();
            let entry = entry.filter(|(entry, _)| entry.inode & RESERVED_BITS == 0);
            edit_entry(
                shared,
                &awaited,
                note,
                entry.ok_or(WireError::Malformed("file reply"))?.0,
            );
        }
        (_, error, Some(Note::LimitFile(file))) if error == -libc::ENOENT => {
            limit_files.looked_up((awaited.inode, file), None);
        }
        (_, 0, Some(Note::Merge(read))) => {
            reply.bytes = data_reply(reply.unique, &[&proc::merged(shared, &read, reply.body())]);
        }
        (Opcode::Open, ..) => match OpenReply::mut_from_prefix(reply.body()) {
            Ok((open, _)) if !awaited.is_behind => {
                limit_files.opened(shared, (awaited.inode, awaited.thread), open)
            }
            Ok((open, _)) if open.backing != 0 => {}
            _ if awaited.is_behind => limit_files.revoke(shared, awaited.inode),
            _ => {}
        },
        _ => {}
    }
    Ok(())
}

fn edit_entry(shared: &Arc<Shared>, awaited: &Awaited, note: Option<Note>, entry: &mut EntryReply) {
    let home = &shared.files.home;
    let terminal_directory = matches!(note, Some(Note::Terminal)).then_some(awaited.inode);
    match note {
        Some(Note::LimitFile(file)) => home.limit_files.looked_up((awaited.inode, file), Some(*entry)),
        Some(Note::Proc(sought)) => {
            shared.files.proc.found(shared, sought, entry);
            (entry.entry_valid, entry.entry_valid_nanoseconds) = (0, 0);
        }
        _ => {}
    }

    if dev::is_special(entry.attributes.mode) {
        if awaited.is_mounter {
            home.mounted.lock().insert(entry.inode);
        } else if !home.mounted.lock().contains(&entry.inode) {
            dev::present(shared, awaited.thread, terminal_directory, entry);
        }
    }
}
