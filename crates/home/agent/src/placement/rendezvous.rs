//! Migrates a `--spread` job's guest home before it uses shared memory or IPC objects.
//!
//! The node forwards the system call that would start the sharing. The migration interrupts that call, and
//! the process restarts it at home.

use std::collections::{BTreeMap, BTreeSet};
use std::iter;
use std::sync::{Arc, Weak};

use afield_abi::filter::IPC_CALLS;
use afield_abi::syscalls::{self, nr};
use afield_home_sys::proc;
use afield_home_sys::thread::{lock, spawn};
use afield_link::migration::Refusal;
use afield_link::rendezvous::Mapped;
use afield_link::wire::CallHeader;

use super::spread::Supervisor;
use crate::Agent;
use crate::migration::{RetryPolicy, ReturnReason};
use crate::process::deputies::DeputyEntry;
use crate::session::{Outstanding, Session, SessionError};

const SEE_VERBOSE: &str = "`-v` says why";

/// Tracks the processes of a `--spread` job that take shared memory to a node, as on `afield move`. They have to
/// return when another process comes home to share memory, since it may be theirs.
#[derive(Debug, Default)]
pub(crate) struct Sharers {
    /// The pid and start time of each such process.
    departed: BTreeSet<(u32, u64)>,
    /// The processes that are on their way home to share memory, with their further calls. Each attempt to
    /// migrate restarts the call, so one thread per call would multiply the attempts.
    arriving: BTreeMap<u32, Vec<Request>>,
}

impl Sharers {
    /// Records that `pids` are about to leave home. Fails while a process that may join them is on its way.
    pub(crate) fn depart(&mut self, agent: &Agent, pids: Vec<u32>) -> Result<(), Refusal> {
        if !self.arriving.is_empty() {
            return Err(Refusal::temporary(
                "another process of its job is coming home to share memory",
            ));
        }
        self.departed
            .retain(|&process| !with_forks(agent, process).is_empty());
        self.departed.extend(
            pids.into_iter()
                .filter_map(|pid| Some((pid, proc::start_time(pid)?))),
        );
        Ok(())
    }

    /// Queues `request` if a thread is already bringing its process home. Otherwise returns it, and the caller
    /// must handle it and all that [`Self::next_request`] returns.
    fn arrive(&mut self, request: Request) -> Option<Request> {
        let Some(queue) = self.arriving.get_mut(&request.pid) else {
            self.arriving.insert(request.pid, Vec::new());
            return Some(request);
        };
        queue.retain(Request::is_pending);
        queue.push(request);
        None
    }

    fn next_request(&mut self, pid: u32) -> Option<Request> {
        let mut queue = self.arriving.remove(&pid)?;
        queue.retain(Request::is_pending);
        let request = queue.pop()?;
        self.arriving.insert(pid, queue);
        Some(request)
    }
}

/// A guest's system call that would start sharing.
#[derive(Debug)]
struct Request {
    session: Arc<Session>,
    id: u64,
    pid: u32,
    /// The call's name in messages.
    name: &'static str,
    /// Whether the call may run on the node if the guest cannot come home. Most mapped files have a single user.
    is_file: bool,
}

impl Request {
    fn is_pending(&self) -> bool {
        self.session.pending.with(self.id, |call| call.is_some())
    }

    /// Answers the call of a guest that stays on its node, and tells the user.
    fn refuse(&self, why: &str) -> Result<(), SessionError> {
        let Self { pid, name, .. } = *self;
        // With the result 0 the node makes the call.
        let (errno, outcome) = match self.is_file {
            true => (0, "its file mapping is not atomic with those on other machines"),
            false => (libc::EPERM, "the call fails"),
        };
        let text = format!(
            "process {pid} cannot come home for {name} ({why}), so {outcome}; name the program in `stay`"
        );
        self.session.notice_once(pid, text)?;
        self.session.fail_call(self.id, errno)
    }
}

/// Returns `pid`, unless it has exited, and the guests that have descended from it since it left home.
fn with_forks(agent: &Agent, (pid, start): (u32, u64)) -> Vec<u32> {
    let mut pids = match proc::start_time(pid) {
        Some(time) if time == start => vec![pid],
        Some(_) => return Vec::new(),
        None => Vec::new(),
    };
    for session in agent.sessions() {
        let forks = session
            .all_deputies()
            .into_iter()
            .filter(|guest| guest.job == pid && guest.pid != pid);
        pids.extend(forks.map(|guest| guest.pid));
    }
    pids
}

/// Migrates guest `pid` home, after the processes that may have taken its shared memory to a
/// node. Fails unless the guest was migrated on its own.
pub(super) fn gather(
    agent: &Arc<Agent>,
    supervisor: &Supervisor,
    (session, pid): (&Session, u32),
    reason: ReturnReason<'_>,
) -> Result<(), String> {
    let departed = lock(&supervisor.sharers).departed.clone();
    let bring = |pid, reason, retry| agent.bring_home(pid, reason, (retry, &mut |_| Ok(())));
    // One deadline covers all, since each member of a group meets the same obstacle.
    let retry = RetryPolicy::for_one();
    let mut tried = BTreeSet::from([pid]);
    // The second pass finds the children of a process that forked and exited during the first.
    let others = departed
        .iter()
        .chain(&departed)
        .flat_map(|&process| with_forks(agent, process));
    for other in others.filter(|&other| tried.insert(other)) {
        if let Err(why) = bring(other, ReturnReason::Sharing, retry.clone())
            && agent.find_guest(other).is_some()
        {
            let text = format!(
                "process {other} cannot come home, so its shared memory is not atomic with that of process {pid}: {why}"
            );
            // An error means that the link is gone, and the caller with it.
            let _ = session.notice_once(pid, text);
        }
    }
    let result = bring(pid, reason, RetryPolicy::for_one()).map(drop);
    let is_guest = |pid| agent.find_guest(pid).is_some();
    lock(&supervisor.sharers)
        .departed
        .retain(|&process| with_forks(agent, process).into_iter().any(is_guest));
    result
}

/// Returns whether a forwarded system call starts sharing state with other processes: a `MAP_SHARED` file
/// mapping or an IPC call.
pub(crate) fn is_sharing(header: &CallHeader) -> bool {
    match header.number.get() {
        nr::MMAP => {
            header.arguments[3].get() as i32 & (libc::MAP_SHARED | libc::MAP_ANONYMOUS) == libc::MAP_SHARED
        }
        number => IPC_CALLS.contains(&number),
    }
}

pub(crate) fn share_at_home(
    session: &Arc<Session>,
    deputy: &Arc<DeputyEntry>,
    id: u64,
    header: &CallHeader,
) -> Result<(), SessionError> {
    let (pid, number) = (deputy.pid, header.number.get());
    let name = match number {
        nr::MMAP => "shared memory",
        _ => syscalls::row(number).map_or("", |row| row.name),
    };
    let maps = |kind: Mapped| number == nr::MMAP && header.arguments[0].get() == kind as u64;
    let request = Request {
        session: Arc::clone(session),
        id,
        pid,
        name,
        is_file: maps(Mapped::File) || maps(Mapped::ChangingFile),
    };
    let Some(supervisor) = &deputy.job_record.supervisor else {
        return session.fail_call(id, 0);
    };
    // Neither a preloaded library nor another process's open file says anything about the program's next run.
    let remember = || {
        if !maps(Mapped::ChangingFile) && proc::variable(deputy.job, "LD_PRELOAD").is_none() {
            supervisor.tell_shares(deputy.job);
        }
    };
    if session.confinement.view().is_restricted() {
        // The process cannot come home, but the program's next run can start there.
        remember();
        return request.refuse("its node is restricted");
    }
    let agent = session.agent.get().and_then(Weak::upgrade);
    let Some(agent) = agent.filter(|_| !lock(&deputy.status).stays) else {
        return request.refuse(SEE_VERBOSE);
    };
    remember();
    session
        .pending
        .insert(id, Outstanding::Homeward(Arc::clone(deputy)))?;
    let mut sharers = lock(&supervisor.sharers);
    let Some(first) = sharers.arrive(request) else {
        return Ok(());
    };
    let supervisor = Arc::clone(supervisor);
    let work = move || {
        let later = iter::from_fn(|| lock(&supervisor.sharers).next_request(pid));
        for request in iter::once(first).chain(later) {
            let reason = ReturnReason::Call(request.name);
            if gather(&agent, &supervisor, (&request.session, pid), reason).is_err()
                && request.session.pending.remove(request.id).is_some()
                && let Err(error) = request.refuse(SEE_VERBOSE)
            {
                request.session.end(&error);
            }
        }
    };
    if spawn("rendezvous", work).is_err() {
        sharers.arriving.remove(&pid);
        drop(sharers);
        if session.pending.remove(id).is_some() {
            return session.fail_call(id, libc::ENOMEM);
        }
    }
    Ok(())
}
