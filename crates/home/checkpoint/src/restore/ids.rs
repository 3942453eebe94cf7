//! Decides how restored processes get their original pids and thread ids.
//!
//! Choosing ids requires either privilege or new namespaces. Without them, a single process can take over the
//! pid of `afield restore`, and the thread ids stored by the C library are patched. That is not possible for
//! several processes, which know each other by pid, or for runtimes such as Go's, which store ids elsewhere.

use std::collections::BTreeMap;
use std::path::Path;

use afield_image::{Clocks, chunks};
use afield_linux::Pid;
use rustix::thread::CapabilitySet;

use super::{Options, namespaces};
use crate::{Checkpoint, Error, Process, State, sys, tree};

/// The places in a checkpointed process's memory that store its thread ids. A restore must patch them if the
/// threads get new ids.
pub(super) struct ThreadIds {
    /// True if each thread stores its id where glibc does. A restore can then
    /// give the threads new ids and write them to those addresses.
    are_patchable: bool,
    /// The memory words of a checkpointed process that may hold a mutex owner's thread id. Maps each word's
    /// address to its value. Every word that equals one of the process's thread ids is included.
    pub lock_owners: BTreeMap<u64, Pid>,
}

impl ThreadIds {
    pub fn find(checkpoint: &Checkpoint, process: &Process) -> Result<Self, Error> {
        let threads = &process.image.threads;
        let ids: Vec<Pid> = threads.iter().map(|thread| thread.id).collect();
        let (mut cached, mut lock_owners) = (vec![0; ids.len()], BTreeMap::new());
        checkpoint.memory(process, |chunk| {
            chunks::read_words(
                chunk,
                threads.iter().map(|thread| thread.id_address()).zip(&mut cached),
            );
            lock_owners.extend(afield_image::find_ids(ids.clone(), [&*chunk]));
            Ok::<(), Error>(())
        })?;

        Ok(Self {
            are_patchable: cached.into_iter().map(Pid::new).eq(ids),
            lock_owners,
        })
    }
}

/// Which pids restored processes get.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Pids {
    /// The former ones if the machine allows it.
    PreferFormer,
    /// The former ones, or the restore fails.
    Former,
    /// A single process takes over the pid of the restoring command.
    New,
}

/// Where a checkpoint's first process is placed in the process tree, relative to `afield restore`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Layout {
    /// `afield restore` itself becomes the restored process.
    InPlace,
    /// `afield restore` becomes the [proxy](super::proxy) of the restored process.
    Proxy,
    /// Likewise, but the process is in a new pid namespace.
    Namespaces,
}

impl Layout {
    /// Chooses the layout, and adds a warning to `notices` if the process loses its pid.
    pub fn choose(
        state: &State,
        ids: &[ThreadIds],
        options: &Options,
        notices: &mut Vec<String>,
    ) -> Result<Self, Error> {
        let (own, is_home) = (Pid::current(), options.nodes.is_empty());
        let is_behind =
            |process: &Process| Clocks::now().lag_behind(process.image.clocks) > Clocks::TOLERANCE;
        let needs_clocks = is_home && state.processes.iter().any(is_behind) && !is_privileged();

        let mut needed: Vec<Pid> = state.zombies.iter().map(|zombie| zombie.pid).collect();
        needed.extend(state.processes.iter().map(|process| process.pid));
        let needs_ids =
            needed.len() > 1 || ids.iter().any(|ids| !ids.are_patchable) || options.pids == Pids::Former;
        for (process, ids) in state.processes.iter().zip(ids) {
            if is_home && !ids.are_patchable {
                needed.extend(process.image.threads.iter().map(|thread| thread.id));
            }
        }
        let is_resumed = options.resumption.is_some() && state.root == own;
        needed.retain(|id| !is_resumed || *id != own);

        let obstacle = if options.pids == Pids::New {
            "--new-pid was given".to_owned()
        } else if !needs_clocks
            && (needed.is_empty() || is_privileged() && sys::check_fork_as().is_ok() && are_free(&needed))
        {
            return Ok(if is_resumed { Self::InPlace } else { Self::Proxy });
        } else if let Err(error) = namespaces::probe(&needed) {
            match error.raw_os_error() {
                Some(libc::ERANGE) => "one of its pids is 1 or exceeds kernel.pid_max".to_owned(),
                _ => format!("namespaces cannot be set up: {error}; `afield doctor` shows how to allow them"),
            }
        } else {
            return Ok(Self::Namespaces);
        };

        if needs_ids || needs_clocks {
            let need = match needs_ids {
                true => "its processes and threads need their former ids",
                false => "its monotonic clock must not go backwards",
            };
            return Err(Error::Refused(format!("{need}, but {obstacle}")));
        }

        if options.pids != Pids::New {
            notices.push(format!(
                "process {} continues as {own}, and the time since the checkpoint counts against its timeouts, because {obstacle}",
                state.root
            ));
        }
        Ok(Self::InPlace)
    }
}

fn kernel_setting(name: &str) -> Option<u32> {
    afield_home_sys::proc::read(&format!("sys/kernel/{name}"))
        .ok()?
        .trim()
        .parse()
        .ok()
}

/// Returns whether new processes in the caller's pid namespace can have these ids.
pub(super) fn are_in_range(ids: &[Pid]) -> bool {
    let range = 2..kernel_setting("pid_max").unwrap_or(u32::MAX);
    ids.iter().all(|id| range.contains(&id.get()))
}

fn are_free(ids: &[Pid]) -> bool {
    // The kernel is about to hand out the ids that follow the last one.
    let last = kernel_setting("ns_last_pid").unwrap_or_else(std::process::id);
    // A process group or session keeps the pid of its leader in use.
    let leaders: Vec<Pid> = tree::all_pids()
        .into_iter()
        .flat_map(|pid| [5, 6].map(|field| tree::stat_number(pid, field)))
        .flatten()
        .map(Pid::new)
        .collect();
    are_in_range(ids)
        && ids.iter().all(|id| {
            !(last + 1..last + 256).contains(&id.get())
                && !leaders.contains(id)
                && !Path::new(&format!("/proc/{id}")).exists()
        })
}

/// Returns whether the calling process may choose pids and set up a time namespace.
pub(crate) fn is_privileged() -> bool {
    let needed = CapabilitySet::SYS_ADMIN | CapabilitySet::SYS_TIME;
    rustix::thread::capabilities(None).is_ok_and(|sets| sets.effective.contains(needed))
}
