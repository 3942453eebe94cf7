//! Gives files the times that a node has chosen for its [dated](DATED) changes, and keeps its other changes in order with those.
//!
//! A dated change gets a later time instead, and the node's attributes are invalidated, if
//!
//! * it is over a second late, because make at home would miss it;
//! * an earlier change has got a later time for that reason, because the two would change places; or
//! * another process has given the file a later time, which must not go back. That is checked just before the change, so a write
//!   to the same file within the next microseconds gets the date too.
//!
//! Any other change has the time of its arrival. Its mtime is raised to the latest date if the [clock](file_clock) is behind that,
//! unless the file is another user's.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, SystemTime};

use afield_abi::fuse::{Attributes, AttributesReply, CopyRangeRequest, EntryReply, Opcode, OpenRequest};
use afield_link::deferred::{DATED, Stamps, assigned_id};
use afield_link::file_clock;
use afield_link::wall_clock::LEAD_MAX;
use rustix::fs::{FileType, Statx, Timespec, Timestamps, UTIME_OMIT};
use rustix::io::Errno;
use zerocopy::FromBytes;

use super::changes::changes;
use super::collisions::DELAY_MAX;
use super::decode::{Reply, RequestCursor};
use super::delegation::inode_named;
use super::{CachePolicy, Result, Tree};
use crate::chain::Attribute;

/// One node's dates, in nanoseconds since 1970. Dated requests are executed one at a time.
#[derive(Debug, Default)]
pub(super) struct Dates {
    current_ns: AtomicU64,
    /// The least time for the changes that follow a late one. Each new date adds a nanosecond, since make takes equal times for
    /// a finished build.
    floor_ns: AtomicU64,
    /// A reading of the clock after the last change.
    changed_ns: AtomicU64,
}

/// The times to set after one request.
#[derive(Debug, Default)]
pub(super) struct Dating {
    /// Set for a dated request.
    date: Option<Duration>,
    is_late: bool,
    /// The least time that the change may get.
    least: Duration,
    /// Each inode comes with whether it may get exactly that time.
    inodes: Vec<(u64, Stamps, bool)>,
    /// Set if the request has no date, and the kernel will cache the attributes in its reply.
    described: Option<Described>,
}

/// The file that a reply describes.
#[derive(Debug, Clone, Copy)]
enum Described {
    Created,
    Changed(u64),
}

fn now() -> Duration {
    SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default()
}

/// Returns zero for a time in the far future, which means that one of the clocks has been set.
fn load(time_ns: &AtomicU64) -> Duration {
    let time = Duration::from_nanos(time_ns.load(Ordering::SeqCst));
    match time.is_zero() || time <= now() + LEAD_MAX {
        true => time,
        false => Duration::ZERO,
    }
}

impl Dates {
    pub(super) fn set(&self, date_ns: u64) {
        self.current_ns.store(date_ns, Ordering::SeqCst);
        self.floor_ns.fetch_add(1, Ordering::SeqCst);
        // Other processes' changes then follow the date too. If it is in the future, the job's exit waits for it.
        file_clock::reach(self.latest());
    }

    /// Ensures that the next change gets a later time than the last. That takes at most a timer tick.
    pub(super) fn pause(&self) {
        self.floor_ns.fetch_add(1, Ordering::SeqCst);
        let changed = Duration::from_nanos(self.changed_ns.load(Ordering::SeqCst));
        if changed <= now() {
            file_clock::wait_for(changed + Duration::from_nanos(1));
        }
    }

    pub(super) fn latest(&self) -> Duration {
        load(&self.current_ns).max(load(&self.floor_ns))
    }

    /// Examines the files of a request if it is a change. Call before executing it.
    pub(super) fn begin(&self, tree: &Tree, opcode: Opcode, request: &RequestCursor<'_>) -> Option<Dating> {
        changes(opcode, request).then(|| self.examine(tree, opcode, request).unwrap_or_default())
    }

    /// Returns `None` if the kernel's times are right.
    fn examine(&self, tree: &Tree, opcode: Opcode, request: &RequestCursor<'_>) -> Option<Dating> {
        let (header, least) = (request.header, self.latest());
        let is_dated = header.padding & DATED != 0;
        // An honest node dates nothing under layers, some of which must know who sets a time.
        if !is_dated && file_clock::reach(least) || !tree.inodes.chain.is_transparent() {
            return None;
        }

        let (target, stamps) = stamped_by(opcode, request.clone())?;
        let may_date = |inode: u64| {
            let is_undisturbed = |stat: Statx| mtime_of(&stat) <= least || mtime_of(&stat) > now();
            is_dated && stat(tree, inode).is_ok_and(is_undisturbed)
        };
        let names = request.clone().changed_names();
        let others = names.iter().map(|(to, _)| *to).filter(|to| *to != target);
        let changed = others.chain([target]).filter(|_| stamps != Stamps::NONE);
        let mut inodes = Vec::from_iter(changed.map(|inode| (inode, stamps, may_date(inode))));

        let mut described = (opcode == Opcode::SetAttributes).then_some(Described::Changed(target));
        if let (Opcode::Create | Opcode::MakeDirectory | Opcode::SymbolicLink, &[(directory, name)]) =
            (opcode, &names[..])
        {
            // A creation may open a file that another process has just made.
            let is_new = inode_named(tree, directory, name) == Err(Errno::NOENT);
            inodes.extend(is_dated.then(|| (assigned_id(&header), Stamps::BOTH, is_new)));
            described = is_new.then_some(Described::Created);
        }

        let date = is_dated.then(|| load(&self.current_ns));
        Some(Dating {
            date,
            is_late: date.is_some_and(|date| now().saturating_sub(date) > DELAY_MAX.get()),
            least,
            inodes,
            described: described.filter(|_| !is_dated),
        })
    }

    /// Sets the times, once the request has succeeded.
    pub(super) fn finish(&self, tree: &Tree, cache: &CachePolicy, dating: Dating, reply: &mut Reply<'_>) {
        let mut time = dating.least;
        if dating.is_late {
            time = time.max(now());
            let floor_ns = u64::try_from(time.as_nanos()).unwrap_or(u64::MAX);
            self.floor_ns.store(floor_ns, Ordering::SeqCst);
            file_clock::reach(time);
        }

        for (inode, stamps, may_date) in dating.inodes {
            let set = match may_date {
                true => set_times(tree, inode, stamps, time),
                false if stamps.mtime => raise_mtime(tree, inode, time),
                false => Ok(()),
            };
            if let Err(errno) = set {
                tracing::debug!(inode, "a change keeps the time of its arrival: {errno}");
            }
            if dating
                .date
                .is_some_and(|date| date != time || !may_date || set.is_err())
            {
                tracing::debug!(inode, dating.is_late, may_date, "a change does not get its date");
                cache.invalidate(inode);
            }
        }
        if let Some(Err(errno)) = dating.described.map(|it| amend_reply(tree, it, time, reply)) {
            tracing::debug!("a reply keeps the time of its arrival: {errno}");
        }
        self.changed_ns
            .store(file_clock::read().time_ns, Ordering::SeqCst);
    }
}

/// Returns the inode whose times a request sets to the present, apart from a rename's second directory and a new file.
fn stamped_by(opcode: Opcode, mut request: RequestCursor<'_>) -> Option<(u64, Stamps)> {
    let inode = request.header.inode;
    Some(match opcode {
        Opcode::SetAttributes => (inode, Stamps::of(&request.record().ok()?)),
        Opcode::Open => {
            let OpenRequest { flags, .. } = request.record().ok()?;
            (flags as i32 & libc::O_TRUNC != 0).then_some((inode, Stamps::MODIFIED))?
        }
        Opcode::CopyRange | Opcode::CopyRange64 => {
            let CopyRangeRequest { inode_out, .. } = request.record().ok()?;
            (inode_out, Stamps::MODIFIED)
        }
        Opcode::Write | Opcode::Allocate => (inode, Stamps::MODIFIED),
        _ => opcode.changes_names().then_some((inode, Stamps::MODIFIED))?,
    })
}

fn stat(tree: &Tree, inode: u64) -> Result<Statx> {
    tree.stat(&tree.inodes.get(inode)?)
}

fn mtime_of(stat: &Statx) -> Duration {
    let seconds = u64::try_from(stat.stx_mtime.tv_sec).unwrap_or(0);
    Duration::new(seconds, stat.stx_mtime.tv_nsec)
}

fn raise_mtime(tree: &Tree, inode: u64, least: Duration) -> Result<()> {
    let stat = stat(tree, inode)?;
    let kind = FileType::from_raw_mode(stat.stx_mode.into());
    let is_stored = matches!(
        kind,
        FileType::RegularFile | FileType::Directory | FileType::Symlink
    );
    match is_stored && mtime_of(&stat) < least {
        true => set_times(tree, inode, Stamps::MODIFIED, least),
        false => Ok(()),
    }
}

/// Raises the mtime of a new file to `least`, and puts the times of the described file into `reply`.
fn amend_reply(tree: &Tree, described: Described, least: Duration, reply: &mut Reply<'_>) -> Result<()> {
    let start = reply.buffer().len() - reply.body_bytes();
    let body = &mut reply.buffer()[start..];
    let (inode, attributes): (u64, &mut Attributes) = match described {
        Described::Created => {
            let (entry, _) = EntryReply::mut_from_prefix(body).map_err(|_| Errno::INVAL)?;
            raise_mtime(tree, entry.inode, least)?;
            (entry.inode, &mut entry.attributes)
        }
        Described::Changed(inode) => match AttributesReply::mut_from_prefix(body) {
            Ok((reply, _)) => (inode, &mut reply.attributes),
            // A request that is sent like a write gets no reply.
            Err(_) => return Ok(()),
        },
    };

    let Statx {
        stx_mtime, stx_ctime, ..
    } = stat(tree, inode)?;
    (attributes.mtime, attributes.mtime_nanoseconds) = (stx_mtime.tv_sec as u64, stx_mtime.tv_nsec);
    (attributes.ctime, attributes.ctime_nanoseconds) = (stx_ctime.tv_sec as u64, stx_ctime.tv_nsec);
    Ok(())
}

fn set_times(tree: &Tree, inode: u64, stamps: Stamps, date: Duration) -> Result<()> {
    let time = |is_set: bool| Timespec {
        tv_sec: date.as_secs() as i64,
        tv_nsec: if is_set {
            date.subsec_nanos().into()
        } else {
            UTIME_OMIT
        },
    };
    let times = Timestamps {
        last_access: time(stamps.atime),
        last_modification: time(stamps.mtime),
    };
    tree.layers()
        .set_attribute(&tree.descriptor(inode)?.file, Attribute::Times(&times))
}
