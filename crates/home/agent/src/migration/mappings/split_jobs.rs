//! Keeps the unknown mapped files of a job at home while one of its processes is there.
//!
//! Nothing reports a mapping at home, and only lock memory may be leased. So, as in a spread job, the guests that map such a file
//! come home before it can have a second user. A file without a name gets none by `open`, and moves nothing in advance.
//!
//! In these cases, a job's processes come home only once two machines are seen to map the file:
//!
//! * The file has been removed, or a parent mapped it before its `vfork` child moved home.
//! * The processes are on two nodes, or the one that moved home has exited and left children there.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use afield_linux::Pid;
use afield_linux::proc::{self, Stat};

use super::second_users::mappers;
use crate::migration::Migrator;
use crate::process::deputies::DeputyEntry;
use crate::process::job::Job;
use crate::session::Session;

/// Counts a guest as being at home while it moves there, so that no new mapping of its job escapes.
pub(in crate::migration) struct Homecoming<'a> {
    migrator: &'a Migrator,
    source: &'a Session,
    guest: &'a DeputyEntry,
}

impl<'a> Homecoming<'a> {
    /// Returns `None` in a spread job, which has its own rules, and for a guest that only comes to dump core.
    pub fn begin(migrator: &'a Migrator, source: &'a Session, guest: &'a DeputyEntry) -> Option<Self> {
        if guest.job_record.supervisor.is_some() || guest.status.lock().mobility.crashes {
            return None;
        }

        guest.job_record.homecomings.fetch_add(1, Ordering::SeqCst);
        source.calls.announce_split();
        Some(Self {
            migrator,
            source,
            guest,
        })
    }

    /// Returns the guests that must come along.
    pub fn companions(&self) -> Vec<Pid> {
        let is_ours = |job: &Arc<Job>| Arc::ptr_eq(job, &self.guest.job_record);
        let mut candidates = self.source.guests.all_deputies();
        candidates.retain(|it| {
            it.pid != self.guest.pid
                && is_ours(&it.job_record)
                && self.source.calls.obstacle_to_home(it).is_none()
        });

        let mut found = Vec::new();
        for entry in self.migrator.mappings.unleased.entries() {
            if candidates.is_empty()
                || !entry.is_in(&self.source.link)
                || !entry.jobs().any(|job| is_ours(&job))
                || !entry.file.has_name()
            {
                continue;
            }

            // The node groups the users of the guest's own files. It leaves out a parent in `vfork`, which cannot stop.
            let users = Vec::from_iter(mappers(self.source, &entry).iter().map(|user| user.pid));
            if !users.contains(&self.guest.pid) {
                found.extend(
                    candidates
                        .extract_if(.., |it| users.contains(&it.pid))
                        .map(|it| it.pid),
                );
            }
        }
        found
    }
}

impl Drop for Homecoming<'_> {
    fn drop(&mut self) {
        self.guest.job_record.homecomings.fetch_sub(1, Ordering::SeqCst);
        self.source.calls.announce_split();
    }
}

/// Returns whether a process of `job` runs at home, or is on its way there.
pub(super) fn is_partly_at_home(migrator: &Migrator, job: &Job) -> bool {
    let is_native = |&pid: &Pid| {
        migrator.sessions.find_guest(pid).is_none() && Stat::of(pid).is_ok_and(|stat| !stat.is_in("ZX"))
    };
    // In this order, a move that ends meanwhile is not missed.
    let is_coming = job.homecomings.load(Ordering::SeqCst) > 0;
    let departed = job.departed.lock().clone();
    is_coming || departed.iter().any(is_native)
}

/// Records that `moved` has left `source`, and has nodes guard the mappings of its job if that is now on two machines.
pub(in crate::migration) fn note_departure(
    source: &Session,
    target: Option<&Arc<Session>>,
    moved: &DeputyEntry,
) {
    let job = &moved.job_record;
    if job.supervisor.is_some() {
        return;
    }

    let leaves_others = source
        .guests
        .all_deputies()
        .iter()
        .any(|guest| guest.job == moved.job);
    let mut departed = job.departed.lock();
    if leaves_others || !departed.is_empty() {
        departed.retain(|&pid| pid != moved.pid && proc::start_time(pid).is_some());
        departed.push(moved.pid);
    }
    drop(departed);

    target
        .map(|target| &**target)
        .into_iter()
        .chain([source])
        .for_each(|session| session.calls.announce_split());
}
