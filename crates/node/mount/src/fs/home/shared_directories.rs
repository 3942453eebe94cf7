//! Directories whose [open file stays at home](INHERITED_DIRECTORY).

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::sync::Mutex;

use afield_abi::fuse::{Opcode, ReadRequest, ReleaseRequest};
use afield_link::wire::{HandleOp, INHERITED_DIRECTORY};
use afield_linux::{Errno, Pid, lock};
use tracing::debug;

use crate::fs::{Request, handles};
use crate::session::Shared;

/// The directories that guests have received through sockets, by inode id.
#[derive(Debug, Default)]
pub struct SharedDirectories(Mutex<HashMap<u64, Originals>>);

/// A release does not tell which original it stands for, so all stay open until the last.
#[derive(Debug, Default)]
struct Originals {
    handles: Vec<u64>,
    releases: usize,
}

impl SharedDirectories {
    /// Keeps a deputy's `handle` open for as long as the guests' own open file of `inode`.
    pub fn keep(&self, inode: u64, handle: u64) {
        lock(&self.0).entry(inode).or_default().handles.push(handle);
    }

    /// Follows releases, and refuses the listings that no tracer has turned into a move.
    pub(super) fn check(
        &self,
        shared: &Shared,
        request: &Request<'_>,
        caller: Option<Pid>,
    ) -> Result<(), Errno> {
        match (request.opcode, caller) {
            (Opcode::ReleaseDirectory, _)
                if request.record::<ReleaseRequest>()?.flags & INHERITED_DIRECTORY != 0 =>
            {
                self.release(shared, request.header.inode);
                Ok(())
            }
            (Opcode::ReadDirectory | Opcode::ReadDirectoryPlus, Some(pid))
                if request.record::<ReadRequest>()?.flags & INHERITED_DIRECTORY != 0 =>
            {
                let text = "a process cannot come home to use a directory that it shares with a process there; open it in the job, or use `--on home`";
                shared.home.notice(pid, text.to_owned()).map_err(|_| Errno::EIO)?;
                Err(Errno::EOPNOTSUPP)
            }
            _ => Ok(()),
        }
    }

    fn release(&self, shared: &Shared, inode: u64) {
        let originals = match lock(&self.0).entry(inode) {
            Entry::Occupied(known) if known.get().releases + 1 == known.get().handles.len() => known.remove(),
            Entry::Occupied(known) => return known.into_mut().releases += 1,
            Entry::Vacant(_) => return,
        };

        // Forked deputies have the handles too. Those of guests that have moved away must keep them.
        let registry = shared.guests.lock();
        let mut pids = registry.pids();
        pids.retain(|pid| registry.process(*pid).is_some_and(|process| !process.has_left));
        drop(registry);

        for pid in pids {
            for &handle in &originals.handles {
                if let Err(errno) =
                    handles::send_operation(shared, 0, pid, HandleOp::Close, handle, (0, 0, 0))
                {
                    debug!("closing directory {handle} of {pid}: {errno}");
                }
            }
        }
    }
}
