//! Finds the processes that must migrate together because they share memory, and stops them, at home or on a
//! node.

use std::time::Duration;

use afield_home_sys::proc::{self, ProcessTree};
use afield_life::table::Activity;
use afield_link::migration::Refusal;
use afield_linux::Pid;
use afield_linux::proc::parent;

use super::driver::{Failure, Sharers, Source};
use crate::process::lives::{Claim, YIELD_TIME_MAX};

/// Maximum number of memory-sharing processes that one migration tries to stop.
const MEMBERS_MAX: usize = 4096;

/// Returns the pids in `seeds`, plus all processes that share memory with them. These processes must migrate
/// together.
///
/// If any of them uses a named semaphore or shared memory object, their descendants are included too. A
/// descendant may be about to open the object: for example, a worker that is still starting, or a fork
/// server's next child.
pub(super) fn members(source: &mut impl Source, seeds: &[Pid]) -> Result<Vec<Pid>, Refusal> {
    let Sharers { mut pids, has_names } = source.sharers(seeds)?;
    if has_names {
        pids = source
            .sharers(&ProcessTree::snapshot()?.descendants(&pids, |_| true))?
            .pids;
    }

    pids.extend(seeds);
    pids.sort_unstable();
    pids.dedup();
    Ok(pids)
}

/// Stops `pid` and all processes that share memory with it. Returns their pids in the order stopped.
///
/// `found` is the initial list of these processes. The list is refreshed along the way, because running
/// processes may fork or exit. For each process but `pid`, `reserved` receives a guard that prevents a
/// concurrent migration.
///
/// Parents are stopped first, because a parent in `vfork` cannot stop while its child is stopped.
pub(super) fn stop(
    source: &mut impl Source,
    pid: Pid,
    mut found: Vec<Pid>,
    reserved: &mut Vec<Claim>,
) -> Result<Vec<Pid>, Failure> {
    let (mut tried, mut stopped) = (Vec::new(), Vec::new());
    loop {
        let is_alone = found == [pid];
        found.retain(|other| !tried.contains(other));
        if tried.len() + found.len() > MEMBERS_MAX {
            return Err(
                Refusal::new(format!("it shares memory with more than {MEMBERS_MAX} processes")).into(),
            );
        }
        let is_eldest = |other: &Pid| parent(*other).is_none_or(|parent| !found.contains(&parent));
        let generation: Vec<Pid> = found.iter().copied().filter(is_eldest).collect();
        if generation.is_empty() {
            return Ok(stopped);
        }

        for other in generation {
            if other != pid {
                // Of two moves of one group, the one that has the eldest member proceeds.
                let timeout = if tried.is_empty() {
                    Duration::ZERO
                } else {
                    YIELD_TIME_MAX
                };
                let reservation = Claim::new(other, Activity::Move, timeout);
                reserved.push(reservation.map_err(|refusal| blame(pid, other, refusal))?);
            }
            tried.push(other);
            match source.stop(other) {
                Ok(false) if is_alone => return Ok(tried),
                Ok(_) => stopped.push(other),
                Err(failure) if is_alone => return Err(failure),
                // It has ended.
                Err(_) if other != pid && !source.sharers(&[other])?.pids.contains(&other) => {}
                Err(failure) => return Err(blame(pid, other, failure).into()),
            }
        }
        found = members(source, &[&tried[..], &[pid]].concat())?;
    }
}

/// Prefixes a migration error with the pid and name of `member`, which caused it. The message explains that
/// `pid` cannot migrate because it shares memory with `member`. Adds nothing if the two are the same process.
pub(super) fn blame(pid: Pid, member: Pid, refusal: impl Into<Refusal>) -> Refusal {
    let mut refusal = refusal.into();
    if member != pid {
        let name = proc::read(&format!("{member}/comm")).unwrap_or_default();
        let name = afield_link::wire::presentable(name.trim_end());
        refusal.why = format!(
            "process {member} ({name}), with which it shares memory: {}",
            refusal.why
        );
    }
    refusal
}

/// Fails if a process at home shares its address space with another.
pub(super) fn check_address_space(pid: Pid) -> Result<(), Refusal> {
    let all = proc::processes()?.into_iter();
    afield_sharing::check_address_space(pid, all.map(|pid| (pid, pid)))?;
    Ok(())
}
