//! Gives files the times that a node has chosen for its [dated](afield_link::deferred::DATED) changes.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use afield_abi::fuse::Opcode;
use afield_link::deferred::assigned_id;
use rustix::fs::{Timespec, Timestamps, UTIME_OMIT};

use super::decode::Request;
use super::{CachePolicy, Result, Tree};
use crate::chain::Attribute;
use crate::coherence::file_clock;

const UNCHANGED: Timespec = Timespec {
    tv_sec: 0,
    tv_nsec: UTIME_OMIT,
};

/// The date that a node has sent last, in nanoseconds.
#[derive(Debug, Default)]
pub(super) struct Date(AtomicU64);

impl Date {
    pub(super) fn set(&self, cache: &CachePolicy, request: &mut Request<'_>) -> Result<()> {
        self.0.store(request.record()?, Ordering::Relaxed);
        cache.coherence().inspect(|session| session.holder.lend_clock());
        file_clock::catch_up();
        Ok(())
    }

    /// Dates the inodes that `request` has just changed.
    pub(super) fn apply(&self, tree: &Tree, cache: &CachePolicy, opcode: Opcode, mut request: Request<'_>) {
        let (header, date) = (
            request.header,
            Duration::from_nanos(self.0.load(Ordering::Relaxed)),
        );
        let date = Timespec {
            tv_sec: date.as_secs() as i64,
            tv_nsec: date.subsec_nanos().into(),
        };
        let other = match opcode {
            Opcode::Create | Opcode::MakeDirectory | Opcode::SymbolicLink => {
                Some((assigned_id(&header), date))
            }
            // Both records begin with the new directory.
            Opcode::Rename | Opcode::Rename2 => {
                let to = request.record().ok().filter(|to| *to != header.inode);
                to.map(|to| (to, UNCHANGED))
            }
            Opcode::Write | Opcode::Open | Opcode::Link | Opcode::Unlink | Opcode::RemoveDirectory => None,
            _ => return,
        };

        for (inode, last_access) in other.into_iter().chain([(header.inode, UNCHANGED)]) {
            let times = Timestamps {
                last_access,
                last_modification: date,
            };
            let set = tree.descriptor(inode).and_then(|descriptor| {
                tree.layers_for(header.pid)
                    .set_attribute(&descriptor.file, Attribute::Times(&times))
            });
            if let Err(errno) = set {
                tracing::debug!(inode, "a change keeps the time of its arrival: {errno}");
                cache.invalidate(inode);
            }
        }
    }
}
