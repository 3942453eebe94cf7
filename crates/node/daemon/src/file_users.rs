//! Finds the guests that use a mapped file, and freezes them before another machine gets its lock memory.

use std::io;
use std::sync::Arc;
use std::time::{Duration, Instant};

use afield_abi::mapped_files::Use;
use afield_context::Context;
use afield_fuse_server::FuseServer;
use afield_fuse_server::{drain_requests, mapped};
use afield_guests::GuestThread;
use afield_image::MappedLocks;
use afield_intercept::SupervisorState;
use afield_link::migration::Refusal;
use afield_link::sharing::{FileUser, LOCK_MEMORY_PAUSE, MappedInode};
use afield_linux::Pid;
use afield_linux::proc::{self, Census, Holders, Reference, Status, empty_if_gone};
use afield_sync::Mutex;
use afield_trace::{Order, Pause};
use afield_tree::Tree;

/// Maximum time for the threads to stop, and the interval at which they are checked.
const STOP_TIME_MAX: Duration = Duration::from_secs(20);
const STOP_INTERVAL: Duration = Duration::from_millis(1);

/// Counts the ends of the pause. After an outage, one can overtake the thread of a freeze for which home no longer waits.
#[derive(Debug, Default, Clone)]
pub struct Thaws(Arc<Mutex<u64>>);

/// The count when a freeze was requested.
pub(crate) struct Ticket(Thaws, u64);

impl Thaws {
    /// Call before ending the pause `id`.
    pub(crate) fn note(&self, id: u64) {
        *self.0.lock() += u64::from(id == LOCK_MEMORY_PAUSE);
    }

    pub(crate) fn ticket(&self) -> Ticket {
        Ticket(self.clone(), *self.0.lock())
    }
}

/// Lists the node's processes, each after the guest for which it acts.
fn processes(context: &Context) -> Vec<(Pid, Pid)> {
    let of_guest = |GuestThread { pid, .. }| {
        context
            .guests
            .processes_of(pid)
            .into_iter()
            .map(move |process| (pid, process))
    };
    context.guests.leaders().into_iter().flat_map(of_guest).collect()
}

/// Returns the guests that map `file` for writing.
pub(crate) fn mappers(context: &Context, file: MappedInode) -> io::Result<Vec<Pid>> {
    let mut found = Vec::new();
    for (pid, leader) in processes(context) {
        let writable = Census::mappings(leader, |entry| {
            (entry.is_shared && entry.is_writable() && file.has_number(entry.inode)).then_some(())
        })?;
        if !writable.is_empty() {
            found.push(pid);
        }
    }
    found.dedup();
    Ok(found)
}

/// Returns whether a process maps `file` or has it open. Home may already have permitted a mapping that does not exist yet.
fn uses(tree: &Tree, leader: Pid, file: MappedInode) -> io::Result<bool> {
    // In this order, a process that maps and closes the file meanwhile is found.
    let is_file = |open: &Reference| tree.inode_of(open.tid, &format!("fd/{}", open.number)) == Some(file.id);
    // A guest is hidden only while it exits.
    match Census::of([(leader, leader)]).find(is_file, |_| false) {
        Holders::Some(_) => return Ok(true),
        Holders::Unknown(doubt) => return Err(io::Error::other(doubt)),
        Holders::None => {}
    }

    let shared = Census::mappings(leader, |entry| {
        (entry.is_shared && file.has_number(entry.inode)).then_some(())
    })?;
    Ok(!shared.is_empty())
}

/// Pauses the users of `file`, and sends their stores and writes home.
pub(crate) fn freeze(
    supervisor: &SupervisorState,
    files: &Arc<FuseServer>,
    file: MappedInode,
    Ticket(thaws, count): &Ticket,
) -> Result<Vec<FileUser>, Refusal> {
    let (context, tree) = (&supervisor.context, &supervisor.tree);
    let deadline = Instant::now() + STOP_TIME_MAX;
    let mut frozen = Vec::new();

    // A user may fork until it is paused, and then exit.
    let mut is_settled = false;
    loop {
        let mut new = Vec::new();
        for guest in processes(context) {
            if !frozen.contains(&guest) && uses(tree, guest.1, file)? {
                new.push(guest);
            }
        }
        if std::mem::replace(&mut is_settled, new.is_empty()) && new.is_empty() {
            break;
        }

        let pids = new.iter().map(|(pid, _)| *pid).collect();
        let current = thaws.0.lock();
        if *current != *count {
            return Err("the request was cancelled".into());
        }
        supervisor
            .tracer
            .send(Order::Pause(Pause::Home(LOCK_MEMORY_PAUSE), pids));
        drop(current);

        supervisor.tracer.run(|_| ())?;
        // The init of a contained job stops its processes in its own time.
        new.iter()
            .filter_map(|(pid, _)| context.guests.job(*pid))
            .try_for_each(|job| job.await_hold(deadline))?;
        new.iter()
            .try_for_each(|(_, leader)| await_stop(*leader, deadline))?;
        frozen.extend(new);
    }

    mapped::flush(files, None);
    drain_requests(files).map_err(io::Error::from)?;

    let describe = |(pid, leader)| {
        let locks = empty_if_gone(locks_of(supervisor, leader))?;
        let mutexes = locks.robust.iter().filter(|mutex| file.has_number(mutex.inode));
        Ok(FileUser {
            pid,
            mutexes: mutexes.map(|mutex| (mutex.offset, mutex.owner)).collect(),
            needs_thread_ids: locks.obstacle.is_some(),
        })
    };
    frozen.into_iter().map(describe).collect()
}

/// Waits until no thread of an interrupted process runs. One that sleeps in the kernel stops before its next instruction. It
/// may be waiting for the very lease that home wants to give up.
fn await_stop(leader: Pid, deadline: Instant) -> io::Result<()> {
    let runs = |tid| {
        Status::of(tid).map(|status| {
            status
                .text("State")
                .is_some_and(|state| state.trim().starts_with('R'))
        })
    };
    let mut threads = empty_if_gone(proc::threads(leader))?;

    while Instant::now() < deadline {
        match threads.last() {
            None => return Ok(()),
            Some(&tid) if empty_if_gone(runs(tid))? => std::thread::sleep(STOP_INTERVAL),
            Some(_) => drop(threads.pop()),
        }
    }
    Err(io::ErrorKind::TimedOut.into())
}

fn locks_of(supervisor: &SupervisorState, leader: Pid) -> io::Result<MappedLocks> {
    MappedLocks::of(leader, |path| {
        supervisor.descriptors.mappings.classify(path) == Use::Data
    })
}

/// Returns the owner fields in mapped files that must be corrected if the threads of stopped guest `pid` get other ids.
pub(crate) fn lock_owners(supervisor: &SupervisorState, pid: Pid) -> Result<Vec<(u64, Pid)>, Refusal> {
    let leader = supervisor.context.guests.leader_of(pid).ok_or("it has ended")?;
    let locks = locks_of(supervisor, leader)?;
    match locks.obstacle {
        None => Ok(locks.owners),
        Some((thread, name)) => Err(Refusal::temporary(format!(
            "its thread {thread} holds or awaits a lock in {name}, and would get another id at home"
        ))),
    }
}
