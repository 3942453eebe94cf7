//! Lets a newcomer open lock memory that a node holds.
//!
//! The kernel blocks the newcomer's `open` until the lease ends. Before that, the guests that use the file are frozen and their
//! writes are flushed, so that to the newcomer they are merely slow. They resume if the file can soon be leased again, and
//! otherwise move home. If they can do neither, or the node does not confirm the flush in time, their jobs are fenced and ended.
//!
//! The guests move after half a second, and the node must answer within half of `fs.lease-break-time`. If the
//! node or the agent was lost, a robust mutex stays locked until the program resets it, as LMDB does.

use std::io;
use std::os::fd::AsFd;
use std::sync::Arc;
use std::time::{Duration, Instant};

use afield_file_service::files::lock_memory::{Description, Tenure};
use afield_file_service::files::ofd_lock;
use afield_home_sys::thread::spawn;
use afield_life::home::Phase;
use afield_link::migration::FRAME_BYTES_MAX;
use afield_link::sharing::{FileUser, LOCK_MEMORY_PAUSE};
use afield_linux::{Pid, proc};

use super::watchlist::{Entry, name};
use super::{PATIENCE, TICK, bring_home, second_users};
use crate::migration::waiting::Waiter;
use crate::migration::{Migrator, MoveError};
use crate::process::deputies::DeputyEntry;
use crate::session::Session;

/// The kernel's default for `fs.lease-break-time`.
const BREAK_SECONDS: u64 = 45;

/// How long guests that cannot move stay frozen for the newcomer to leave.
const FROZEN_TIME_MAX: Duration = Duration::from_secs(10);

/// Returns the time that a node has for its flush. As much remains to fence it before the kernel ends the lease.
pub(super) fn flush_time() -> Duration {
    let seconds = proc::read("sys/fs/lease-break-time")
        .ok()
        .and_then(|text| text.trim().parse().ok());
    Duration::from_secs(
        seconds
            .filter(|seconds| (1..BREAK_SECONDS).contains(seconds))
            .unwrap_or(BREAK_SECONDS),
    ) / 2
}

/// Answers the breaks of a file's lease from now on.
pub(super) fn watch(migrator: &Arc<Migrator>, entry: Entry) -> io::Result<()> {
    let shared = Arc::clone(migrator);
    migrator.mappings.locks.add(entry, "leases", move |entries| {
        for entry in entries {
            if let Err(error) = check(&shared, entry) {
                tracing::warn!("no thread for lock memory, trying again: {error}");
            }
        }
        TICK
    })
}

fn check(migrator: &Arc<Migrator>, entry: &Entry) -> io::Result<()> {
    let (Some(session), Some(description)) = (entry.session.upgrade(), entry.description()) else {
        return Ok(());
    };
    if description.tenure() == Tenure::Watched && !description.regain() {
        return second_users::watch(migrator, entry.clone());
    }
    if !description.begin_recall() {
        migrator
            .mappings
            .locks
            .retire(entry, || description.free_if_removed());
        return Ok(());
    }

    let recall = Recall {
        migrator: Arc::clone(migrator),
        path: name(&session.export, &entry.file),
        session,
        entry: entry.clone(),
        description: Arc::clone(&description),
    };
    spawn("recall", move || recall.run()).inspect_err(|_| description.end_recall())
}

/// Keeps a session's frozen guests frozen. All recalls share one pause, because a guest can have only a few.
struct Freeze<'a>(&'a Session);

impl<'a> Freeze<'a> {
    fn new(session: &'a Session) -> Self {
        *session.calls.mappings().freezes.lock() += 1;
        Self(session)
    }
}

impl Drop for Freeze<'_> {
    fn drop(&mut self) {
        let mut count = self.0.calls.mappings().freezes.lock();
        *count -= 1;
        if *count == 0 {
            self.0
                .guests
                .end_on_error(self.0.link.node().unpause(LOCK_MEMORY_PAUSE));
        }
    }
}

struct Recall {
    migrator: Arc<Migrator>,
    session: Arc<Session>,
    entry: Entry,
    description: Arc<Description>,
    path: String,
}

impl Recall {
    fn run(self) {
        let (begun, time) = (Instant::now(), flush_time());
        let (_freeze, frozen) = loop {
            let freeze = Freeze::new(&self.session);
            match self.freeze(begun + time) {
                Ok(users)
                    if begun.elapsed() < time / 4 && users.iter().any(|user| self.is_ill_timed(user)) =>
                {
                    drop(freeze)
                }
                frozen => break (freeze, frozen),
            }
            std::thread::sleep(TICK);
        };

        match frozen {
            Ok(users) => {
                let guests = self.session.guests.all_deputies();
                self.description.yield_to_others();
                if let Err(why) = self.settle(&users, &guests) {
                    self.end_all(&why);
                    self.abandon_mutexes(&users, &guests);
                }
            }
            Err(_) if !self.session.guests.is_over() && self.description.renew() => {}
            Err(why) => {
                self.end_all(&why);
                if let Err(error) = self.await_unlocks(begun + time * 7 / 4) {
                    tracing::warn!("{} stays locked: {error}", self.path);
                }
                self.description.yield_to_others();
            }
        }
        self.description.end_recall();
    }

    /// Freezes and flushes the file's users, and returns them.
    fn freeze(&self, deadline: Instant) -> Result<Vec<FileUser>, MoveError> {
        let session = &self.session;
        let check = || match Instant::now() < deadline {
            true => Ok(()),
            false => Err(MoveError::Silent(session.link.name().to_owned())),
        };

        let waiter = Waiter {
            session,
            check: &check,
        };
        waiter.capacity(FRAME_BYTES_MAX)?;
        waiter.reply(session.link.node().begin_freeze_users(self.entry.inode()))
    }

    /// Returns whether a later moment would be better: the guest could not move now, or would keep the newcomer from finishing.
    fn is_ill_timed(&self, user: &FileUser) -> bool {
        let stays = || {
            self.session
                .guests
                .deputy(user.pid)
                .is_some_and(|guest| self.session.calls.obstacle_to_home(&guest).is_some())
        };
        user.needs_thread_ids || !user.mutexes.is_empty() && stays()
    }

    /// Waits until the frozen users may resume, or until none is left on the node.
    fn settle(&self, frozen: &[FileUser], guests: &[Arc<DeputyEntry>]) -> Result<(), MoveError> {
        let (session, description, begun) = (&*self.session, &self.description, Instant::now());
        let purpose = format!("sharing the lock memory {}", self.path);
        let mut users = frozen.to_vec();

        while !users.is_empty() {
            std::thread::sleep(TICK);
            if session.guests.is_over() {
                return Err(MoveError::Silent(session.link.name().to_owned()));
            }

            if users.iter().any(|user| session.guests.deputy(user.pid).is_none()) {
                // The last stores of a killed guest must arrive while they are discarded.
                users = self.freeze(Instant::now() + flush_time())?;
                self.abandon_mutexes(frozen, guests);
            } else if description.regain() {
                break;
            } else if begun.elapsed() >= PATIENCE && !description.is_in_transit() {
                for user in &users {
                    if let Err(why) = bring_home(&self.migrator, session, user.pid, &purpose)
                        && begun.elapsed() >= FROZEN_TIME_MAX
                    {
                        self.end(
                            &[user.pid],
                            &format!("process {} cannot come home ({why})", user.pid),
                        );
                    }
                }
            }
        }

        self.entry.file.invalidate(session.export.files());
        if users.is_empty() {
            description.free();
        }
        Ok(())
    }

    /// Passes on the robust mutexes of the `frozen` users that have died. `guests` are the session's at the time of the freeze.
    fn abandon_mutexes(&self, frozen: &[FileUser], guests: &[Arc<DeputyEntry>]) {
        let has_died = |guest: &Arc<DeputyEntry>| {
            (self.session.guests.is_over() || !self.session.guests.deputies().contains(guest))
                && guest.phase() != Phase::Home
        };
        let dead = frozen.iter().filter(|user| {
            guests
                .iter()
                .any(|guest| guest.pid == user.pid && has_died(guest))
        });

        for &(offset, owner) in dead.flat_map(|user| &user.mutexes) {
            if let Err(errno) = self.description.abandon_mutex(offset, owner) {
                tracing::warn!(%owner, "its mutex in {} stays locked: {errno}", self.path);
            }
        }
    }

    /// Waits until the record locks of the fenced jobs are gone. Only then does LMDB reset its mutexes.
    fn await_unlocks(&self, deadline: Instant) -> io::Result<()> {
        let whole = |command, kind: i32| {
            let mut range = libc::flock {
                l_type: kind as i16,
                l_whence: libc::SEEK_SET as i16,
                l_start: 0,
                l_len: 0,
                l_pid: 0,
            };
            ofd_lock(self.description.as_fd(), command, &mut range).map(|()| i32::from(range.l_type))
        };

        // Those of a contained job are on the description itself.
        whole(libc::F_OFD_SETLK, libc::F_UNLCK)?;
        while whole(libc::F_OFD_GETLK, libc::F_WRLCK)? != libc::F_UNLCK {
            if Instant::now() >= deadline {
                return Err(io::ErrorKind::TimedOut.into());
            }
            std::thread::sleep(TICK);
        }
        Ok(())
    }

    /// Ends every job that has mapped the file, since the node cannot say which still do.
    fn end_all(&self, why: &MoveError) {
        let jobs: Vec<_> = self.migrator.mappings.locks.current(&self.entry).jobs().collect();
        let mut guests = self.session.guests.all_deputies();
        guests.retain(|guest| jobs.iter().any(|job| Arc::ptr_eq(job, &guest.job_record)));
        self.end(
            &Vec::from_iter(guests.iter().map(|guest| guest.pid)),
            &why.to_string(),
        );
    }

    fn end(&self, pids: &[Pid], why: &str) {
        let text = format!(
            "another machine has opened the lock memory {}, and {why}; the job's files are as after a crash; run all of its users on one machine",
            self.path
        );
        pids.iter()
            .for_each(|&pid| self.session.deaths.end_job_of(pid, &text));
    }
}
