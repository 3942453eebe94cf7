//! Serves a guest's `/proc/self/fdinfo/N` for a pidfd or a similar object at home.
//!
//! The node's procfs describes only the proxy file. When a guest opens such a path, the link that would lead there
//! leads to a snapshot in the hidden directory instead, which adds the deputy's lines. A [`ChildList`] is reached in the
//! same way.

use std::collections::BTreeMap;
use std::sync::Arc;

use afield_abi::fuse::{Attributes, EntryReply, Opcode, ReadRequest};
use afield_context::children::ChildList;
use afield_file_client::request::{Request, attributes_reply, data_reply, error_reply};
use afield_fuse_device::HIDDEN;
use afield_guests::GuestThread;
use afield_guests::descriptors::{DescriptorKind, HIDDEN_DIRECTORY, descriptor_kind};
use afield_link::frame::FILE_ID;
use afield_link::wire::{HandleOp, Variant};
use afield_linux::{Errno, Pid, proc};
use afield_sync::Mutex;
use zerocopy::IntoBytes;

use crate::hidden::directory;
use crate::open::open_reply;
use crate::pending::{OperationKind, PendingOperation};
use crate::{Operation, Outcome, Proxies};

/// Starts the name of a snapshot's directory. Its number follows.
const PREFIX: &str = "fdinfo-";

/// A snapshot's inode IDs are `HIDDEN | number << NUMBER_SHIFT`, plus one of the parts below. Numbers start at 1.
const NUMBER_SHIFT: u32 = 8;
const TOP: u64 = 0;
const SUBDIRECTORY: u64 = 1;
const THREAD: u64 = 2;
const FILE: u64 = 3;

/// Beyond this, the oldest snapshot is dropped.
const SNAPSHOTS_MAX: usize = 256;
pub(super) const DETAILS_BYTES_MAX: usize = 256 << 10;

/// The snapshots, by number.
#[derive(Debug, Default)]
pub struct Snapshots(Mutex<BTreeMap<u64, Snapshot>>);

#[derive(Debug)]
struct Snapshot {
    /// The process that may open it.
    opener: Pid,
    text: Vec<u8>,
    /// If set, each read from the start renews the text.
    children: Option<ChildList>,
}

impl Snapshots {
    /// Adds a snapshot, and returns the path of its directory.
    fn add(&self, opener: Pid, text: Vec<u8>, children: Option<ChildList>) -> String {
        let mut snapshots = self.0.lock();
        let number = snapshots.last_key_value().map_or(1, |(last, _)| last + 1);
        snapshots.insert(
            number,
            Snapshot {
                opener,
                text,
                children,
            },
        );
        if snapshots.len() > SNAPSHOTS_MAX {
            snapshots.pop_first();
        }
        format!("/{HIDDEN_DIRECTORY}/{PREFIX}{number}")
    }
}

/// A FUSE `READLINK` that waits for the deputy's lines.
#[derive(Debug)]
pub(super) struct PendingLink {
    /// The node's lines.
    text: Vec<u8>,
    /// The link's usual target.
    target: String,
}

/// If `path` is the caller's `fdinfo` of an object that may have more lines at home, returns its handle and the node's lines.
fn candidate(
    proxies: &Proxies,
    GuestThread { tid, pid }: GuestThread,
    path: &[u8],
) -> Option<(u64, Vec<u8>)> {
    let (process, number) = str::from_utf8(path)
        .ok()?
        .strip_prefix("/proc/")?
        .split_once("/fdinfo/")?;
    if !matches!(process, "self" | "thread-self") && process != pid.to_string() {
        return None;
    }

    let DescriptorKind::Handle(handle) = descriptor_kind(tid, number.parse().ok()?)? else {
        return None;
    };
    proxies.handles.get(handle).filter(|known| !known.lacks_details)?;
    Some((handle, proc::bytes(&format!("{tid}/fdinfo/{number}")).ok()?))
}

impl PendingLink {
    /// Returns the link's target, given the deputy's lines.
    pub(super) fn finish(
        &self,
        proxies: &Proxies,
        request: &PendingOperation,
        details: Option<&[u8]>,
    ) -> String {
        let Some(details) = details else {
            proxies
                .handles
                .change(request.handle, |known| known.lacks_details = true);
            return self.target.clone();
        };

        proxies
            .fdinfo
            .add(request.pid, [&self.text, details].concat(), None)
    }
}

/// Returns the snapshot, if any, that a request in the hidden directory concerns.
pub(super) fn number_of(request: &Request<'_>) -> Option<u64> {
    match (request.opcode, request.header.inode) {
        (Opcode::Lookup, HIDDEN) => str::from_utf8(request.name().ok()?)
            .ok()?
            .strip_prefix(PREFIX)?
            .parse()
            .ok(),
        (_, inode) => Some((inode & !HIDDEN) >> NUMBER_SHIFT).filter(|number| *number > 0),
    }
}

pub(super) fn serve(proxies: &Arc<Proxies>, request: &Request<'_>, number: u64) -> Result<Outcome, Errno> {
    let (unique, inode) = (request.header.unique, request.header.inode);
    let (snapshots, first) = (&proxies.fdinfo.0, HIDDEN | number << NUMBER_SHIFT);
    let attributes = |inode| match inode == first | FILE {
        true => Attributes {
            mode: libc::S_IFREG | 0o444,
            links: 1,
            ..directory(inode)
        },
        false => directory(inode),
    };

    Ok(Outcome::Reply(match request.opcode {
        Opcode::Lookup => {
            let GuestThread { pid: caller, .. } = proxies
                .context
                .guests
                .find_inner(request.header.pid)
                .ok_or(Errno::ENOENT)?;
            let children = snapshots
                .lock()
                .get(&number)
                .filter(|snapshot| snapshot.opener == caller)
                .ok_or(Errno::ENOENT)?
                .children;
            let inode = match (inode, request.name()?) {
                (HIDDEN, _) => first | TOP,
                (_, b"fdinfo" | b"task") => first | SUBDIRECTORY,
                (_, name) if children.is_some() && name != b"children" => first | THREAD,
                _ => first | FILE,
            };
            let entry = EntryReply {
                inode,
                attributes: attributes(inode),
                ..EntryReply::default()
            };
            data_reply(unique, &[entry.as_bytes()])
        }
        // Only `SEEK_END` passes a handle.
        Opcode::GetAttributes if request.handle().is_some() => return Err(Errno::EINVAL),
        Opcode::GetAttributes | Opcode::Statx => attributes_reply(request, attributes(inode)),
        Opcode::Open => open_reply(unique, 0, false),
        Opcode::Read => return read(proxies, unique, request.record()?, number),
        Opcode::Flush | Opcode::Release => error_reply(unique, Errno::SUCCESS),
        Opcode::Ioctl => return Err(Errno::ENOTTY),
        _ => return Err(Errno::EACCES),
    }))
}

fn read(proxies: &Arc<Proxies>, unique: u64, read: ReadRequest, number: u64) -> Result<Outcome, Errno> {
    let reply = move |text: &[u8]| {
        let rest = text.get(read.offset as usize..).unwrap_or_default();
        data_reply(unique, &[&rest[..rest.len().min(read.size as usize)]])
    };

    let snapshots = proxies.fdinfo.0.lock();
    let snapshot = snapshots.get(&number).ok_or(Errno::ESTALE)?;
    let Some(children) = snapshot.children.filter(|_| read.offset == 0) else {
        return Ok(Outcome::Reply(reply(&snapshot.text)));
    };
    drop(snapshots);

    let own = Arc::clone(proxies);
    children.read(&proxies.context, move |text| {
        let answer = text
            .as_deref()
            .map_or_else(|errno| error_reply(unique, *errno), reply);
        if let (Ok(text), Some(snapshot)) = (text, own.fdinfo.0.lock().get_mut(&number)) {
            snapshot.text = text;
        }
        own.reply(&answer);
    });
    Ok(Outcome::Later)
}

impl Proxies {
    /// Answers the `READLINK` request `unique`, which a guest has caused by opening `path`. The answer is `target`, unless
    /// the path needs a snapshot. The link leads into the directory of process `owner`. Inspects the guest.
    pub fn follow_fdinfo(
        &self,
        unique: u64,
        GuestThread { tid, pid }: GuestThread,
        owner: Pid,
        path: &[u8],
        target: String,
    ) {
        let target = ChildList::named(&self.context, tid, owner, path)
            .map_or(target, |list| self.fdinfo.add(pid, Vec::new(), Some(list)));
        let Some((handle, text)) = candidate(self, GuestThread { tid, pid }, path) else {
            return self.reply(&data_reply(unique, &[target.as_bytes()]));
        };

        let kind = OperationKind::Details(Box::new(PendingLink { text, target }));
        self.expect(
            unique,
            PendingOperation {
                pid,
                interrupted: false,
                tid,
                handle,
                kind,
            },
        );
        let operation = Operation {
            variant: Variant::Details,
            size: DETAILS_BYTES_MAX,
            ..Operation::new(HandleOp::Name, handle)
        };
        if let Err(errno) = operation.send(self, pid, unique | FILE_ID) {
            self.take(unique);
            self.reply(&error_reply(unique, errno));
        }
    }
}
