//! Gives files the times that a node has chosen for its [dated](DATED) changes.
//!
//! A change keeps the time of its arrival instead, and the node's attributes are invalidated, if
//!
//! * it is over a second late, because make at home would miss it;
//! * an earlier change has kept a later time for that reason, because the two would change places; or
//! * another process has given the file a later time, which must not go back. That is checked just before the change, so a write
//!   to the same file within the next microseconds gets the date too.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, SystemTime};

use afield_abi::fuse::Opcode;
use afield_link::deferred::{DATED, Stamps, assigned_id};
use rustix::fs::{Timespec, Timestamps, UTIME_OMIT};
use rustix::io::Errno;

use super::changes::changes;
use super::collisions::DELAY_MAX;
use super::decode::RequestCursor;
use super::delegation::inode_named;
use super::{CachePolicy, Result, Tree};
use crate::chain::Attribute;
use crate::coherence::file_clock;

/// One node's dates, in nanoseconds since 1970. Dated requests are executed one at a time.
#[derive(Debug, Default)]
pub(super) struct Dates {
    current_ns: AtomicU64,
    /// The time at which the last change has kept the time of its arrival for being late.
    floor_ns: AtomicU64,
}

/// The times to set after one request.
#[derive(Debug)]
pub(super) struct Dating {
    date: Duration,
    is_punctual: bool,
    /// Each inode comes with whether it may get the date.
    inodes: Vec<(u64, Stamps, bool)>,
}

fn now() -> Duration {
    SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default()
}

impl Dates {
    pub(super) fn set(&self, date_ns: u64) {
        self.current_ns.store(date_ns, Ordering::Relaxed);
        file_clock::catch_up(Duration::from_nanos(date_ns));
    }

    /// Examines the files of a request if it is dated. Call before executing it.
    pub(super) fn begin(&self, tree: &Tree, opcode: Opcode, request: &RequestCursor<'_>) -> Option<Dating> {
        let header = request.header;
        let may_be_dated =
            opcode.changes_names() || matches!(opcode, Opcode::Open | Opcode::Write | Opcode::SetAttributes);
        // An honest node dates nothing under layers, some of which must know who sets a time.
        let is_dated = header.padding & DATED != 0 && may_be_dated && changes(opcode, request);
        if !is_dated || !tree.inodes.chain.is_transparent() {
            return None;
        }

        let [date, floor] =
            [&self.current_ns, &self.floor_ns].map(|time| Duration::from_nanos(time.load(Ordering::Relaxed)));
        let present = now();
        // A time in the future means that the clock has been set back.
        let is_punctual = present
            .checked_sub(date)
            .is_some_and(|age| age <= DELAY_MAX.get())
            && (floor <= date || floor > present);
        let is_undisturbed = |inode: u64| {
            let stat = tree.inodes.get(inode).and_then(|inode| tree.stat(&inode));
            stat.is_ok_and(|stat| {
                let seconds = u64::try_from(stat.stx_mtime.tv_sec).unwrap_or(0);
                let mtime = Duration::new(seconds, stat.stx_mtime.tv_nsec);
                mtime <= date || mtime > now()
            })
        };

        let stamps = match opcode {
            Opcode::SetAttributes => Stamps::of(&request.clone().record().ok()?),
            _ => Stamps::MODIFIED,
        };
        let names = request.clone().changed_names();
        let others = names.iter().map(|(to, _)| *to).filter(|to| *to != header.inode);
        let changed = others.chain([header.inode]).filter(|_| stamps != Stamps::NONE);
        let mut inodes = Vec::from_iter(changed.map(|inode| (inode, stamps, is_undisturbed(inode))));

        if let (Opcode::Create | Opcode::MakeDirectory | Opcode::SymbolicLink, &[(directory, name)]) =
            (opcode, &names[..])
        {
            // A creation may open a file that another process has just made.
            let is_new = inode_named(tree, directory, name) == Err(Errno::NOENT);
            inodes.push((assigned_id(&header), Stamps::BOTH, is_new));
        }
        Some(Dating {
            date,
            is_punctual,
            inodes,
        })
    }

    /// Sets the times, once the request has succeeded.
    pub(super) fn finish(&self, tree: &Tree, cache: &CachePolicy, dating: Dating) {
        if !dating.is_punctual {
            let floor_ns = u64::try_from(now().as_nanos()).unwrap_or(u64::MAX);
            self.floor_ns.store(floor_ns, Ordering::Relaxed);
        }

        for (inode, stamps, is_undisturbed) in dating.inodes {
            let set =
                (dating.is_punctual && is_undisturbed).then(|| set_times(tree, inode, stamps, dating.date));
            if set != Some(Ok(())) {
                tracing::debug!(
                    inode,
                    dating.is_punctual,
                    ?set,
                    "a change keeps the time of its arrival"
                );
                cache.invalidate(inode);
            }
        }
    }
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
