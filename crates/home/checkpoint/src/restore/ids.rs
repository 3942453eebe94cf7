//! Decides whether restored processes need their original pids and thread ids.
//!
//! A single process normally does not: it takes over the pid of `afield restore`, and the thread ids stored
//! by the C library are patched. Several processes need their original pids, since they know each other by
//! pid. Runtimes such as Go's need their original thread ids, since they store them outside the C library.
//! Choosing ids requires either privilege or new namespaces.

use std::collections::BTreeMap;
use std::path::Path;

use afield_image::{Clocks, chunks};
use rustix::thread::CapabilitySet;

use super::Options;
use crate::{Checkpoint, Error, Process, State};

/// The places in a checkpointed process's memory that store its thread ids. A restore must patch them if the
/// threads get new ids.
pub(super) struct ThreadIds {
    /// True if each thread stores its id at its `clear_child_tid` address, as with glibc. A restore can then
    /// give the threads new ids and write them to those addresses.
    are_patchable: bool,
    /// The memory words of a checkpointed process that may hold a mutex owner's thread id. Maps each word's
    /// address to its value. Every word that equals one of the process's thread ids is included.
    pub lock_owners: BTreeMap<u64, u32>,
}

impl ThreadIds {
    pub fn find(checkpoint: &Checkpoint, process: &Process) -> Result<Self, Error> {
        let threads = &process.image.threads;
        let ids: Vec<u32> = threads.iter().map(|thread| thread.id).collect();
        let (mut cached, mut lock_owners) = (vec![0; ids.len()], BTreeMap::new());
        checkpoint.memory(process, |chunk| {
            chunks::read_words(
                chunk,
                threads.iter().map(|thread| thread.clear_tid).zip(&mut cached),
            );
            lock_owners.extend(afield_image::find_ids(ids.clone(), [&*chunk]));
            Ok::<(), Error>(())
        })?;
        Ok(Self {
            are_patchable: cached == ids,
            lock_owners,
        })
    }
}

/// Where a checkpoint's first process is placed in the process tree, relative to `afield restore`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Layout {
    /// `afield restore` itself becomes the restored process.
    InPlace,
    /// The restored process is a child of `afield restore`.
    Child,
    /// The restored process runs in new namespaces. `afield restore` forks an init process, which forks the
    /// restored process. The string tells the user why the namespaces are needed.
    Namespaces(&'static str),
}

impl Layout {
    pub fn choose(state: &State, ids: &[ThreadIds], options: &Options) -> Self {
        let (own, is_home) = (std::process::id(), options.nodes.is_empty());
        let is_behind =
            |process: &Process| Clocks::now().lag_behind(process.image.clocks) > Clocks::TOLERANCE;
        if is_home && state.processes.iter().any(is_behind) && !is_privileged() {
            return Self::Namespaces("keep its monotonic clock from going backwards");
        }
        let mut needed: Vec<u32> = state.zombies.iter().map(|zombie| zombie.pid).collect();
        needed.extend(state.processes.iter().map(|process| process.pid));
        if needed.len() == 1 && ids.iter().all(|ids| ids.are_patchable) && !options.keep_pids {
            return Self::InPlace;
        }
        for (process, ids) in state.processes.iter().zip(ids) {
            if is_home && !ids.are_patchable {
                needed.extend(process.image.threads.iter().map(|thread| thread.id));
            }
        }
        needed.retain(|id| (*id, state.root) != (own, own));
        let read = |name: &str| afield_home_sys::proc::read(name).ok()?.trim().parse::<u32>().ok();
        let (limit, last) = (
            read("sys/kernel/pid_max"),
            read("sys/kernel/ns_last_pid").unwrap_or(own),
        );
        // The kernel is about to hand out the ids that follow the last one.
        let is_free = |id: &u32| {
            Some(*id) < limit
                && !(last + 1..last + 256).contains(id)
                && !Path::new(&format!("/proc/{id}")).exists()
        };
        match needed.is_empty() || is_privileged() && needed.iter().all(is_free) {
            true if state.root == own => Self::InPlace,
            true => Self::Child,
            false => Self::Namespaces("give its processes and threads their former ids"),
        }
    }
}

/// Returns whether the calling process may choose pids and set up a time namespace.
pub(crate) fn is_privileged() -> bool {
    let needed = CapabilitySet::SYS_ADMIN | CapabilitySet::SYS_TIME;
    rustix::thread::capabilities(None).is_ok_and(|sets| sets.effective.contains(needed))
}
