//! Finds and stops the processes of a checkpoint, which may be at home and on several nodes.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::sync::Arc;
use std::time::{Duration, Instant};

use afield_checkpoint::tree;
use afield_home_sys::{proc, process};
use afield_life::table::Activity;
use afield_link::migration::Refusal;
use afield_linux::Pid;
use afield_linux::proc::{ProcessTree, parent};
use afield_proto::checkpoint::SaveRequest;
use afield_streams::readers::is_afield;

use crate::migration::driver::{Sink, Source};
use crate::migration::guest::Guests;
use crate::migration::native::checkpoint::Native;
use crate::migration::{Migrator, MoveError, native};
use crate::process::lives::Claim;
use crate::session::Session;
use crate::session::peers::Located;

/// Maximum number of processes in a checkpoint.
const MEMBERS_MAX: usize = 4096;

/// Maximum time to keep retrying when a process cannot yet be stopped for a checkpoint. It may be in `fork`,
/// for example. The processes already stopped stay stopped meanwhile.
const STOP_TIME_MAX: Duration = Duration::from_secs(2);

/// Maximum time that a checkpoint waits for a process to exit. A process that could not be stopped may just
/// be exiting.
const EXIT_TIME_MAX: Duration = Duration::from_millis(500);

/// The machine on which a process being checkpointed runs: home or a node.
pub(super) enum Location<'a> {
    Home(Box<Native>),
    Node(Box<Guests<'a>>, &'a Arc<Session>),
}

/// A process that is being checkpointed, and cannot be migrated meanwhile. It resumes when this is dropped.
pub(super) struct Member<'a> {
    pub location: Location<'a>,
    /// Index of this process's first valid memory record in the checkpoint file. Earlier records of the
    /// process are stale. `None` if no memory was copied before the process stopped.
    pub first_record: Option<u64>,
    _reserved: Claim,
}

impl Member<'_> {
    pub fn read(&mut self, pid: Pid, sink: &mut Sink<'_>) -> Result<(), MoveError> {
        match &mut self.location {
            Location::Home(native) => native.read(sink),
            Location::Node(guest, _) => guest.read(pid, sink),
        }
    }

    pub fn resume(&mut self) {
        match &mut self.location {
            Location::Home(native) => native.resume(),
            Location::Node(guest, _) => guest.resume(),
        }
    }
}

impl Drop for Member<'_> {
    fn drop(&mut self) {
        self.resume();
    }
}

pub(super) struct Members<'a> {
    pub migrator: &'a Migrator,
    pub sessions: &'a [Arc<Session>],
    pub request: &'a SaveRequest,
    /// The pid of the command that requested the checkpoint. That command is left out of the checkpoint, even
    /// if it belongs to the process tree being saved.
    pub client: Pid,
    pub reserved: HashMap<Pid, Member<'a>>,
}

impl<'a> Members<'a> {
    /// Returns the state kept for checkpointing process `pid`. The first call for a pid creates that state
    /// and blocks migrations of the process.
    pub fn get(&mut self, pid: Pid) -> Result<&mut Member<'a>, Refusal> {
        let vacant = match self.reserved.entry(pid) {
            Entry::Occupied(known) => return Ok(known.into_mut()),
            Entry::Vacant(vacant) => vacant,
        };
        let _reserved = Claim::new(pid, Activity::Checkpoint, Duration::ZERO)?;
        let location = match self
            .sessions
            .iter()
            .find_map(|session| Some((session.guests.deputy(pid)?, session)))
        {
            Some((deputy, session)) => {
                Location::Node(Box::new(Guests::new(session, None, &deputy)?), check(session)?)
            }
            None => Location::Home(Box::new(Native::new(self.migrator, pid)?)),
        };

        Ok(vacant.insert(Member {
            location,
            first_record: None,
            _reserved,
        }))
    }

    /// Returns whether `pid` is the deputy of a fork that is incomplete or cancelled. The program does
    /// not know of this child.
    pub fn is_hidden(&self, pid: Pid) -> bool {
        match self.migrator.sessions.find_guest(pid) {
            Some(Located { deputy, .. }) => deputy.phase().is_hidden(),
            None => {
                is_afield(pid)
                    && parent(pid).is_some_and(|parent| self.migrator.sessions.find_guest(parent).is_some())
            }
        }
    }

    /// Returns the pids to checkpoint, sorted by tree depth and then by pid. They include the requested
    /// process, the processes in `known`, and all that share memory with them. A checkpoint of a process tree
    /// also includes their descendants and the job's orphans.
    pub fn find(&self, known: &[Pid]) -> Result<Vec<Pid>, Refusal> {
        let is_wanted = |pid: Pid| {
            self.request.tree && pid != self.client && !tree::has_exited(pid) && !self.is_hidden(pid)
        };
        let mut pids = [known, &[self.request.pid]].concat();
        let deputies = self
            .sessions
            .iter()
            .flat_map(|session| session.guests.all_deputies());
        pids.extend(
            deputies
                .filter(|deputy| deputy.job == self.request.pid && is_wanted(deputy.pid))
                .map(|deputy| deputy.pid),
        );

        let mut pids = ProcessTree::LIVE.descendants(&pids, is_wanted);
        let mut natives = pids.clone();
        for session in self.sessions {
            let guests: Vec<Pid> = natives
                .extract_if(.., |pid| session.guests.deputy(*pid).is_some())
                .collect();
            if !guests.is_empty() {
                let sharers = check(session)?
                    .link
                    .node()
                    .sharers(guests)
                    .map_err(|error| MoveError::link(session.link.name(), error))?;
                pids.extend(
                    sharers
                        .pids
                        .into_iter()
                        .filter(|pid| session.guests.deputy(*pid).is_some()),
                );
            }
        }

        if !natives.is_empty() {
            pids.extend(native::survey(self.migrator, &natives, false)?.members());
        }
        let parents: HashMap<Pid, Pid> = pids
            .iter()
            .map(|&pid| (pid, parent(pid).unwrap_or(Pid::NONE)))
            .collect();
        if parents.len() > MEMBERS_MAX {
            return Err(format!("it comprises more than {MEMBERS_MAX} processes").into());
        }

        let generation = |pid| {
            std::iter::successors(Some(pid), |pid| parents.get(pid).copied())
                .take(MEMBERS_MAX)
                .count()
        };
        pids.sort_by_cached_key(|&pid| (generation(pid), pid));
        pids.dedup();
        Ok(pids)
    }

    /// Stops all processes to be checkpointed, and returns their pids, ordered by depth in the process tree.
    /// `found` is a recent result of `find`. Parents stop first, because a parent in `vfork` cannot stop
    /// while its child is stopped.
    pub fn stop_all(&mut self, mut found: Vec<Pid>) -> Result<Vec<Pid>, Refusal> {
        let (mut stopped, mut deadline) = (Vec::new(), None);
        while found.len() > stopped.len() {
            found.retain(|pid| !stopped.contains(pid));
            for pid in found {
                let result = self.get(pid).and_then(|member| match &mut member.location {
                    Location::Home(native) => native.stop().map(Ok),
                    Location::Node(guest, _) => {
                        guest.stop(pid).map(|_| guest.settle(pid)).map_err(Refusal::from)
                    }
                });
                let refusal = match result {
                    Ok(settled) => {
                        settled.map_err(|refusal| self.blame(pid, refusal))?;
                        stopped.push(pid);
                        continue;
                    }
                    Err(refusal) => refusal,
                };

                if refusal.is_temporary
                    && Instant::now() < *deadline.get_or_insert(Instant::now() + STOP_TIME_MAX)
                {
                    std::thread::sleep(Duration::from_millis(5));
                    break;
                }

                process::await_end(pid, EXIT_TIME_MAX);
                if pid == self.request.pid || !tree::has_exited(pid) {
                    return Err(self.blame(pid, refusal));
                }
            }
            found = self.find(&stopped)?;
        }
        self.reserved.retain(|pid, _| stopped.contains(pid));
        Ok(found)
    }

    /// Prefixes a checkpoint error with the pid and name of the process that caused it. Adds nothing if `pid`
    /// is the process that the user asked to checkpoint.
    pub fn blame(&self, pid: Pid, mut refusal: Refusal) -> Refusal {
        if pid != self.request.pid {
            let name = proc::read(&format!("{pid}/comm")).unwrap_or_default();
            refusal.why = format!(
                "process {pid} ({}): {}",
                afield_link::wire::presentable(name.trim_end()),
                refusal.why
            );
        }
        refusal
    }
}

/// Checks that the guests on the session `session` can be checkpointed. Fails if the node is unreachable, or
/// if the guests have access to its devices. Also fails if they have isolation settings such as `--hide`,
/// which a restore would lose.
fn check(session: &Arc<Session>) -> Result<&Arc<Session>, Refusal> {
    if let Some(why) = session
        .export
        .device_obstacle()
        .or_else(|| session.link.page_obstacle(None))
    {
        return Err(why.into());
    }
    if !session.export.view().is_plain() {
        return Err("it runs with layers or has been on a restricted node, and a restored process would not be confined".into());
    }
    match session.outages.contact().is_connected() {
        true => Ok(session),
        false => Err(Refusal::temporary(format!(
            "no contact with node {}",
            session.link.name()
        ))),
    }
}
