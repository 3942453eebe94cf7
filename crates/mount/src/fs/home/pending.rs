//! What is remembered of requests until home has answered, and what is done with the answers.

use std::sync::Arc;
use std::time::Instant;

use afield_abi::fuse::{EntryReply, FileSystemReply, IoctlReply, Opcode, OpenReply, ReplyHeader};
use afield_link::stream::LinkError;
use afield_link::wire::WireError;
use zerocopy::{FromBytes, IntoBytes};

use super::early_locks::Making;
use crate::fs::coherent::opens::Way;
use crate::fs::page_snapshots::Filling;
use crate::fs::write_behind::Settling;
use crate::fs::{OWN, contents, data_reply, dev, error_reply, lock, proc};
use crate::leases::Lease;
use crate::session::{Correction, Order, Shared};

/// A relayed request whose reply is more than passed on.
#[derive(Debug)]
pub enum Asked {
    /// A lookup may find a special file, or `/proc`.
    Lookup {
        /// The looking thread, as the world knows it.
        inner: u32,
        /// What it means for `/proc`.
        proc: Option<proc::Sought>,
        /// Where the controlling terminal's device is looked for.
        terminal: Option<u64>,
    },
    /// The reply shows owners that have to be hidden.
    Owner {
        /// What was asked.
        opcode: Opcode,
    },
    /// The reply has what a file system is natively, which the kernel does not show.
    FileSystem {
        /// The asking thread, as the world knows it.
        inner: u32,
    },
    /// The reply says how the kernel is to treat an open file.
    Open(Opening),
    /// A write that its caller waits for.
    Write {
        /// What its reply says of those before it, if they are kept account of.
        settling: Option<Settling>,
        /// Where what is written is, until home has written it.
        _data: Option<Lease>,
    },
    /// The reply tells of failed writes before it, too.
    Settle(Settling),
    /// The reply tells that writes before it are done, and nobody waits for it.
    Flushed(Settling),
    /// The reply has contents that can be kept.
    Read(contents::Reading),
    /// It has what the kernel fills pages with that may be mapped.
    Fill(Filling),
    /// The reply has contents that nobody has asked for yet.
    Readahead(contents::Flight),
    /// The reply tells half of what is true of a guest.
    Merge(proc::Reading),
    /// Home may wait long (for a lock).
    Wait {
        /// The waiting thread, as the world knows it.
        inner: u32,
        /// It has a signal.
        interrupted: bool,
        /// To the kernel it is device control of a directory.
        controls: bool,
    },
}

/// How a file is opened.
#[derive(Debug, Clone, Copy)]
pub struct Opening {
    /// What was asked.
    pub(super) opcode: Opcode,
    /// The node; that of a new file the reply tells.
    pub(super) node: u64,
    /// The file cannot be written through it.
    pub(super) read_only: bool,
    /// It can be read and written.
    pub(super) is_mappable: bool,
    /// Its contents are not for the kernel's cache, whatever home says of them.
    pub(super) uncached: bool,
    /// How it is opened, if others may share it.
    pub(super) way: Option<Way>,
    /// Who makes it, if it may be locked next.
    pub(super) making: Option<Making>,
}

impl Opening {
    pub(super) fn new(opcode: Opcode, node: u64, flags: u32, way: Option<Way>) -> Self {
        Self {
            opcode,
            node,
            read_only: opcode == Opcode::OpenDirectory
                || opcode == Opcode::Open && flags & libc::O_ACCMODE as u32 == libc::O_RDONLY as u32,
            is_mappable: is_mappable(flags),
            // Where a file ends, and so where something is appended, only home knows.
            uncached: flags & (libc::O_APPEND | libc::O_DIRECT) as u32 != 0,
            way,
            making: None,
        }
    }
}

impl Asked {
    /// The caller has a signal. True if home is to be asked to interrupt the request.
    pub fn interrupt(&mut self) -> bool {
        match self {
            Self::Wait { interrupted, .. } => !std::mem::replace(interrupted, true),
            _ => false,
        }
    }
}

/// Whether a file opened with these flags can be mapped so that stores change it.
fn is_mappable(flags: u32) -> bool {
    flags & libc::O_ACCMODE as u32 == libc::O_RDWR as u32
}

/// Makes an order of a reply.
type MakeOrder = Box<dyn FnOnce(Vec<u8>) -> Order>;

/// Home's reply to a request that was remembered. What is to be done in place of passing it on is returned. With `passing`, it has
/// overtaken other news, and what it says is for the asker alone.
pub fn replied(
    shared: &Arc<Shared>,
    asked: Asked,
    error: i32,
    reply: &mut Vec<u8>,
    passing: bool,
) -> Result<Option<MakeOrder>, LinkError> {
    let home = &shared.files.home;
    let body = &mut reply[size_of::<ReplyHeader>()..];
    match asked {
        Asked::Lookup {
            inner,
            proc,
            terminal,
        } if error == 0 => {
            let malformed = || LinkError::from(WireError::Malformed("file reply"));
            if let Some(owners) = home.owners() {
                owners.hide_in_reply(Opcode::Lookup, body);
            }
            let (mut entry, _) = EntryReply::read_from_prefix(body).map_err(|_| malformed())?;
            if entry.node & OWN != 0 {
                return Err(malformed());
            }
            if let Some(sought) = proc {
                shared.files.proc.found(sought, entry.node);
                (entry.entry_valid, entry.entry_valid_nanoseconds) = (0, 0);
                body[..size_of::<EntryReply>()].copy_from_slice(entry.as_bytes());
            }
            if dev::is_special(entry.attributes.mode) {
                if shared.files.places.is_maker(inner) {
                    lock(&home.mounted).insert(entry.node);
                } else if !lock(&home.mounted).contains(&entry.node) {
                    dev::present(shared, inner, terminal, &mut entry);
                }
                body[..size_of::<EntryReply>()].copy_from_slice(entry.as_bytes());
            }
        }
        Asked::Owner { opcode } if error == 0 => {
            if let Some(owners) = home.owners() {
                owners.hide_in_reply(opcode, body);
            }
        }
        Asked::Open(how) if error == 0 => {
            let (mut at, mut node) = (0, how.node);
            if matches!(how.opcode, Opcode::Create | Opcode::TemporaryFile) {
                node = EntryReply::read_from_prefix(body).map_or(0, |(entry, _)| entry.node);
                if let Some(contents) = &shared.files.contents {
                    contents.written(node);
                }
                if let Some(owners) = home.owners() {
                    owners.hide_in_reply(how.opcode, body);
                }
                at = size_of::<EntryReply>();
            }
            if let Some(Ok((open, _))) = body.get_mut(at..).map(OpenReply::mut_from_prefix) {
                if let Some(making) = how.making {
                    home.early_locks.made(shared, making, node, open);
                }
                home.opened(&shared.files, node, open, how);
            }
            if let (Some(contents), Opcode::Open) = (&shared.files.contents, how.opcode) {
                contents.opened(how.node, reply, how.read_only && !passing)?;
            }
        }
        Asked::FileSystem { inner } if error == 0 => {
            let Ok((figures, _)) = FileSystemReply::mut_from_prefix(body) else {
                return Ok(None);
            };
            let (kind, flags) = (
                std::mem::take(&mut figures.kind),
                std::mem::take(&mut figures.mount_flags),
            );
            if let Some((tid, _)) = shared.guests.find_inner(inner) {
                return Ok(Some(Box::new(move |reply| Order::Correct {
                    tid,
                    correction: Correction::FileSystem { kind, flags },
                    reply,
                })));
            }
        }
        Asked::Write {
            settling: Some(settling),
            ..
        } => shared
            .files
            .write_behind
            .waited(settling, error, body, Instant::now()),
        Asked::Settle(settling) => {
            if let Some(errno) = shared.files.write_behind.settled(settling, error) {
                let unique = ReplyHeader::read_from_prefix(reply).map_or(0, |(header, _)| header.unique);
                *reply = error_reply(unique, errno);
            }
        }
        Asked::Flushed(settling) => shared.files.write_behind.confirmed(settling),
        Asked::Read(reading) => {
            if let Some(contents) = &shared.files.contents {
                contents.came(reading, error, reply, passing);
            }
        }
        Asked::Fill(filling) if error == 0 => shared.files.snapshots.filled(filling, body),
        Asked::Readahead(flight) => {
            if let Some(contents) = &shared.files.contents {
                contents.came_ahead(flight, error, reply, passing);
            }
        }
        Asked::Merge(reading) if error == 0 => {
            let (head, text) = reply.split_at(size_of::<ReplyHeader>());
            let unique = ReplyHeader::read_from_bytes(head).map_or(0, |header| header.unique);
            *reply = data_reply(unique, &[&proc::merged(shared, &reading, text)]);
        }
        Asked::Wait { controls: true, .. } if error == 0 => {
            reply.extend_from_slice(IoctlReply::default().as_bytes());
            let length = (reply.len() as u32).to_ne_bytes();
            reply[..length.len()].copy_from_slice(&length);
        }
        Asked::Wait {
            inner,
            interrupted: true,
            ..
        } if error == -libc::EINTR => {
            if let Some((tid, _)) = shared.guests.find_inner(inner) {
                return Ok(Some(Box::new(move |reply| Order::ReplyInterrupted {
                    tid,
                    reply,
                })));
            }
        }
        _ => {}
    }
    Ok(None)
}
