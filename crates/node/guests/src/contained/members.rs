//! Finds the job of an untraced thread.
//!
//! The session sees neither the creation nor the end of a member. It follows a caller's parents up to a job, and remembers the
//! result briefly. It reads only `/proc/TID/status` for that, since other files there can block during an `execve`.

use std::collections::HashMap;
use std::io;
use std::os::unix::net::UnixStream;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use afield_link::deferred::Scope;
use afield_linux::Pid;
use afield_linux::proc::{self, Status};
use afield_sync::Mutex;

use super::{Job, translator};
use crate::Guests;

/// How long a record is trusted while its thread ID exists. For a mistake, the IDs would have to wrap around in that time.
const TRUSTED_TIME: Duration = Duration::from_millis(250);
/// Maximum number of parents that one search reads. It starts again when a parent exits.
const STEPS_MAX: usize = 1 << 16;

/// A thread of a contained job.
#[derive(Debug, Clone, Copy)]
pub struct Member {
    /// The pid of the job's relay.
    pub guest: Pid,
    /// The thread's ID in the pid namespaces of the node, the sandbox and the job.
    pub tids: [Pid; 3],
    /// Likewise, the ID of its process.
    pub pids: [Pid; 3],
    has_stale_rename: bool,
    checked: Instant,
}

impl Member {
    fn exists(&self) -> bool {
        rustix::process::getpgid(self.tids[0].to_rustix()) != Err(rustix::io::Errno::SRCH)
    }

    fn is_current(&self) -> bool {
        self.checked.elapsed() < TRUSTED_TIME && self.exists()
    }
}

#[derive(Debug, Default)]
pub(crate) struct Members {
    is_enabled: bool,
    /// Set once the sandbox is ready.
    translator: OnceLock<Mutex<UnixStream>>,
    /// The target of `/proc/PID/ns/user` for the sandbox's processes, once it has been needed.
    user_namespace: OnceLock<Vec<u8>>,
    table: Mutex<Table>,
}

#[derive(Debug, Default)]
struct Table {
    /// By the relay's pid.
    jobs: HashMap<Pid, Arc<Job>>,
    /// By ID on the node.
    threads: HashMap<Pid, Member>,
    /// The keys of `threads`, by ID in the sandbox.
    outer: HashMap<Pid, Pid>,
    /// The number of jobs that have passed to an heir, which outdates the searches in progress.
    transfers: u64,
}

impl Table {
    fn insert(&mut self, mut member: Member) {
        if self.outer.len() == self.outer.capacity() {
            self.threads.retain(|_, member| member.exists());
            self.outer.retain(|_, tid| self.threads.contains_key(tid));
            self.outer.reserve(self.outer.len());
        }

        let [tid, inner, _] = member.tids;
        member.has_stale_rename = self.threads.get(&tid).is_some_and(|old| old.has_stale_rename);
        self.outer.insert(inner, tid);
        self.threads.insert(tid, member);
    }

    fn guest_of(&self, process: Pid) -> Option<Pid> {
        let by_init = self
            .jobs
            .iter()
            .find_map(|(guest, job)| (job.init == process).then_some(*guest));
        by_init.or_else(|| {
            Some(
                self.threads
                    .get(&process)
                    .filter(|member| member.is_current())?
                    .guest,
            )
        })
    }
}

impl Guests {
    pub fn new(are_contained: bool) -> Self {
        let mut guests = Self::default();
        guests.members.is_enabled = are_contained;
        guests
    }

    /// Takes the channel to the sandbox's [helper](translator).
    pub fn set_translator(&self, translator: UnixStream) {
        self.members.translator.get_or_init(|| Mutex::new(translator));
    }

    /// Returns whether all guests are relays.
    pub fn are_contained(&self) -> bool {
        self.members.is_enabled
    }

    pub fn add_job(&self, relay: Pid, job: Arc<Job>) {
        self.members.table.lock().jobs.insert(relay, job);
    }

    pub fn job(&self, relay: Pid) -> Option<Arc<Job>> {
        self.are_contained()
            .then(|| self.members.table.lock().jobs.get(&relay).cloned())?
    }

    /// Returns whether `tid` is a member of the job of `relay`, and in a user namespace that a member has created.
    pub fn has_nested_user_namespace(&self, relay: Pid, tid: Pid) -> io::Result<bool> {
        let namespace_of = |pid: Pid| proc::link(&format!("{pid}/ns/user"));
        let sandbox = match (self.members.user_namespace.get(), self.job(relay)) {
            (_, None) => return Ok(false),
            (Some(known), _) => known,
            (None, Some(job)) => {
                let found = namespace_of(job.init)?;
                self.members.user_namespace.get_or_init(|| found)
            }
        };
        Ok(namespace_of(tid)? != *sandbox)
    }

    pub fn remove_job(&self, relay: Pid) {
        let mut table = self.members.table.lock();
        table.jobs.remove(&relay);
        table.threads.retain(|_, member| member.guest != relay);
    }

    /// Makes `heir` the relay of a job.
    pub fn transfer_job(&self, relay: Pid, heir: Pid) {
        let mut table = self.members.table.lock();
        table.transfers += 1;
        if let Some(job) = table.jobs.remove(&relay) {
            table.jobs.insert(heir, job);
        }
        for member in table.threads.values_mut().filter(|member| member.guest == relay) {
            member.guest = heir;
        }
    }

    /// Returns the running job whose directories the daemons of `heir` may use, which is the newest in their container. They may be
    /// working for any job there, so all must have `--own`.
    pub fn job_served_by(&self, heir: Pid) -> Option<Pid> {
        let container = self.job(heir)?.container?;
        let table = self.members.table.lock();
        let neighbours = table
            .jobs
            .iter()
            .filter(|(_, job)| job.container == Some(container));
        let mut relays = Vec::from_iter(neighbours.map(|(relay, job)| (job.started, *relay)));
        drop(table);
        relays.sort_unstable();

        let (register, mut newest) = (self.lock(), None);
        for (_, relay) in relays {
            match register.process(relay).map(|process| process.deferral) {
                Some((job, Scope::Delegation)) if job == relay => newest = Some(job),
                Some((job, _)) if job == relay => return None,
                _ => {}
            }
        }
        newest
    }

    /// Returns the node's processes whose resources count as those of guest `pid`.
    pub fn processes_of(&self, pid: Pid) -> Vec<Pid> {
        let members = self.job(pid).map(|job| job.processes()).unwrap_or_default();
        self.leader_of(pid).into_iter().chain(members).collect()
    }

    /// Returns the record of a thread whose request is being served, if it is a member.
    pub fn member(&self, tid: Pid) -> Option<Member> {
        self.are_contained()
            .then(|| self.members.table.lock().threads.get(&tid).copied())?
    }

    /// Returns the ID in the sandbox of the process whose thread `tid` acts for guest `pid`.
    pub fn process_in_sandbox(&self, tid: Pid, pid: Pid) -> Pid {
        self.member(tid).map_or(pid, |member| member.pids[1])
    }

    /// Sets whether a thread is in a `rename` that has used an outdated name, and returns the former value.
    pub fn replace_stale_rename(&self, tid: Pid, is_stale: bool) -> bool {
        if let Some(thread) = self.lock().thread_mut(tid) {
            return std::mem::replace(&mut thread.has_stale_rename, is_stale);
        }
        let mut table = self.members.table.lock();
        table
            .threads
            .get_mut(&tid)
            .is_some_and(|member| std::mem::replace(&mut member.has_stale_rename, is_stale))
    }

    /// Identifies the sender of a new request by its ID in the sandbox.
    pub(crate) fn find_inner_member(&self, inner: Pid) -> Option<Member> {
        let translator = self
            .members
            .translator
            .get()
            .filter(|_| ![Pid::NONE, Pid::INIT].contains(&inner))?;
        let known = self.members.table.lock().outer.get(&inner).copied();
        if let Some(member) = known
            .and_then(|tid| self.find_member(tid))
            .filter(|member| member.tids[1] == inner)
        {
            return Some(member);
        }

        let tid = translator::translate(&translator.lock(), inner);
        self.find_member(
            tid.inspect_err(|error| tracing::debug!("identifying thread {inner}: {error}"))
                .ok()??,
        )
    }

    /// Identifies the sender of a new request by its ID on the node.
    pub fn find_member(&self, tid: Pid) -> Option<Member> {
        if let Some(member) = self.member(tid).filter(Member::is_current) {
            return Some(member);
        }

        let transfers = self.members.table.lock().transfers;
        let status = Status::of(tid).ok()?;
        let ids = |key| status.numbers::<Pid>(key).first_chunk().copied();
        let member = Member {
            tids: ids("NSpid")?,
            pids: ids("NStgid")?,
            guest: self.guest_above(tid, status)?,
            has_stale_rename: false,
            checked: Instant::now(),
        };

        let mut table = self.members.table.lock();
        if table.transfers != transfers {
            drop(table);
            return self.find_member(tid);
        }
        table.insert(member);
        Some(member)
    }

    fn guest_above(&self, tid: Pid, mut status: Status) -> Option<Pid> {
        for _ in 0..STEPS_MAX {
            let ([process, _, _], parent) = (
                *status.numbers::<Pid>("NStgid").first_chunk()?,
                status.number("PPid")?,
            );
            let known = [process, parent]
                .into_iter()
                .find_map(|pid| self.members.table.lock().guest_of(pid));

            // While a job is being set up, its init is known only as the child of its relay.
            if let Some(guest) = known.or_else(|| Some(self.lock().thread(parent)?.pid)) {
                return Some(guest);
            }

            // A process that is being reaped shows no parent.
            let living = Status::of(parent)
                .ok()
                .filter(|parent| parent.number("PPid") != Some(Pid::NONE));
            status = living.or_else(|| Status::of(tid).ok())?;
        }
        None
    }

    /// Drops the record of a member whose ID a traced thread has got.
    pub fn forget_member(&self, tid: Pid) {
        if self.are_contained() {
            self.members.table.lock().threads.remove(&tid);
        }
    }
}
