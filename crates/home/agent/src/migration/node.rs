//! Recreates migrating processes on their destination node.

use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStringExt;
use std::sync::Arc;

use afield_abi::state::process::EXITED_DIRECTORY;
use afield_home_sys::proc::Status;
use afield_image::Privileges;
use afield_link::migration::{FRAME_BYTES_MAX, MovedGuest, Refusal};
use afield_link::wire::{Inherited, plain_error};
use afield_linux::arch::cpu::Cpu;
use afield_linux::{Errno, Pid};
use afield_rpc::CallError;
use rustix::fs::{CWD, Mode, OFlags};

use super::MoveError;
use super::driver::{Failure, Sink, Snapshot, Target};
use super::mappings::moves::Arrivals;
use super::memory::MemoryWriter;
use super::removed::{GuestPath, is_replaced, path_for};
use super::waiting::{Answer, Check, Waiter, check_reachable};
use crate::process::deputies::DeputyEntry;
use crate::session::Session;

pub(super) struct Node<'a> {
    session: &'a Arc<Session>,
    /// Pids of the migrating processes that the target node has been asked to recreate but has not yet
    /// resumed.
    copies: Vec<Pid>,
    store_bytes: Option<u64>,
    mappings: Arrivals,
    /// The Python module of the processes' spread job.
    pub(super) python_module: Option<Vec<u8>>,
}

impl<'a> Node<'a> {
    pub(super) fn new(session: &'a Arc<Session>) -> Self {
        Self {
            session,
            copies: Vec::new(),
            store_bytes: None,
            mappings: Arrivals::default(),
            python_module: None,
        }
    }

    fn waiter<'b>(&'b self, check: &'b Check<'b>) -> Waiter<'b> {
        Waiter {
            session: self.session,
            check,
        }
    }

    /// Has the node store the pages, so that similar processes can follow without sending them again.
    pub(super) fn store_pages(&mut self) -> Result<(), MoveError> {
        self.store_bytes = Some(self.session.link.load()?.memory_free / 3);
        Ok(())
    }

    /// Adds state from home's kernel to `guest`, the description of a migrating process. That state is the
    /// user and group ids, working directory, clocks and CPU affinity. Returns a descriptor of the working
    /// directory if its path no longer leads to it.
    fn fill_in(&self, guest: &mut MovedGuest) -> Result<Option<OwnedFd>, MoveError> {
        let pid = guest.spawn.pid;
        self.session.export.announce_mounts()?;
        // The process may have seen newer files than the node has.
        self.session
            .export
            .files()
            .cache
            .revalidate_shared(std::time::Instant::now());

        let status = Status::of(pid).map_err(MoveError::system("its status"))?;
        for (name, ids) in [("Uid", 0..3), ("Gid", 3..6)] {
            let words = status.text(name).unwrap_or_default().split_whitespace();
            for (id, word) in guest.spawn.ids[ids].iter_mut().zip(words) {
                *id = word.parse().map_err(|_| MoveError::UnreadableIds)?;
            }
        }

        let place = format!("/proc/{pid}/cwd");
        let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
        let directory = rustix::fs::openat(CWD, place.as_str(), flags, Mode::empty());
        let directory = directory.map_err(MoveError::system("its working directory"))?;
        let GuestPath {
            path,
            is_linked: there,
        } = path_for(self.session.export.files(), &directory);
        guest.spawn.directory = strip_deleted_suffix(path.into_os_string().into_vec());
        guest.spawn.clocks_ns = afield_image::Clocks::of(pid).0;
        guest.spawn.cpus = afield_image::affinity::restriction(pid);
        guest.spawn.python_module.clone_from(&self.python_module);
        Ok((!there).then_some(directory))
    }
}

impl Target for Node<'_> {
    fn name(&self) -> &str {
        self.session.link.name()
    }

    fn session(&self) -> Option<Arc<Session>> {
        Some(Arc::clone(self.session))
    }

    fn cpu(&self) -> Cpu {
        self.session.link.welcome().cpu
    }

    fn prepare(&mut self, Snapshot { mut guest, .. }: Snapshot, check: &Check<'_>) -> Result<(), MoveError> {
        if self.fill_in(&mut guest)?.is_some() {
            return Err(MoveError::NoWorkingDirectory);
        }
        self.mappings.expect(&self.session.export, &guest)?;
        self.copies.push(guest.spawn.pid);
        self.waiter(check)
            .reply(self.session.link.node().begin_prepare(guest))
    }

    fn create(
        &mut self,
        deputy: &Arc<DeputyEntry>,
        Snapshot { mut guest, .. }: Snapshot,
        check: &Check<'_>,
    ) -> Result<(), Failure> {
        self.mappings.expect(&self.session.export, &guest)?;
        self.waiter(check).capacity(guest.image.len() + FRAME_BYTES_MAX)?;

        let (session, directory) = (self.session, self.fill_in(&mut guest)?);
        if self.copies.contains(&deputy.pid) {
            return match directory {
                None => match self.waiter(check).reply(session.link.node().begin_renew(guest)) {
                    Err(error @ MoveError::RefusedByNode(_)) => Err(Failure::Changed(error)),
                    renewed => Ok(renewed?),
                },
                Some(_) => Err(Failure::Changed(MoveError::NoWorkingDirectory)),
            };
        }

        self.copies.push(deputy.pid);
        if let Some(directory) = directory {
            let begun = session.export.files().names.starts.begin_start(
                deputy.pid,
                directory,
                &guest.spawn.directory,
            );
            begun.map_err(|errno| {
                Refusal::new(match errno {
                    Errno::ESRCH => EXITED_DIRECTORY.refusal(""),
                    _ => format!("its working directory: {}", plain_error(errno)),
                })
            })?;
        }

        let descriptors = guest.spawn.descriptors.iter().map(|open| &open.object);
        let files: Vec<_> = descriptors
            .chain(&guest.mapped)
            .filter_map(|object| match object {
                Inherited::File { path, inode, .. } => Some((path.clone(), *inode)),
                _ => None,
            })
            .collect();
        let arrived = self.waiter(check).reply(session.link.node().begin_arrive(guest));

        // The next attempt finds a replaced file under its new name, or gives it an alias.
        match arrived {
            Err(MoveError::RefusedByNode(why)) => Err(Failure::Refused(Refusal {
                may_be_temporary: files
                    .iter()
                    .any(|(path, inode)| is_replaced(session.export.files(), path, *inode)),
                ..Refusal::new(why)
            })),
            arrived => Ok(arrived?),
        }
    }

    fn write(
        &mut self,
        pid: Pid,
        check: &Check<'_>,
        read: impl FnOnce(&mut Sink<'_>) -> Result<(), MoveError>,
    ) -> Result<(), MoveError> {
        let mut places = MemoryWriter::new(self.waiter(check), pid);
        places.store = self
            .store_bytes
            .map(|bytes| self.session.link.sent_pages().sender(bytes));
        read(&mut |piece| places.put(piece))?;
        places.finish()
    }

    fn complete(&mut self, pid: Pid, check: &Check<'_>) -> Result<(), Refusal> {
        Ok(self
            .waiter(check)
            .reply(self.session.link.node().begin_complete(pid))?)
    }

    fn run(&mut self, pids: &[Pid]) -> Vec<Start> {
        std::mem::take(&mut self.mappings).register(self.session);
        self.copies.retain(|pid| !pids.contains(pid));
        let start = |&pid: &Pid| {
            adopt_privileges(self.session, pid);
            Start {
                session: Arc::clone(self.session),
                pid,
                answer: self.session.link.node().begin_run(pid),
            }
        };
        pids.iter().map(start).collect()
    }

    fn discard(&mut self) {
        for pid in self.copies.drain(..) {
            self.session.export.files().names.starts.end_start(pid);
            self.session
                .guests
                .end_on_error(self.session.link.node().kill(pid));
        }
    }
}

/// The outstanding request to run a process whose move has been committed.
pub(super) struct Start {
    session: Arc<Session>,
    pid: Pid,
    answer: Result<Answer<()>, CallError>,
}

impl Start {
    /// Fails if the node reports that the process is lost.
    pub(super) fn wait(self) -> Result<(), Refusal> {
        let waiter = Waiter {
            session: &self.session,
            check: &|| check_reachable(&self.session),
        };
        match waiter.reply(self.answer) {
            Ok(()) => {}
            Err(MoveError::RefusedByNode(why)) => {
                return Err(format!("process {} is lost: {why}", self.pid).into());
            }
            // It is that node's guest now, and its session handles the outage.
            Err(error) => tracing::debug!("the start of process {} is not acknowledged: {error}", self.pid),
        }
        Ok(())
    }
}

/// Makes home check a newly migrated guest's file accesses against the guest's own credentials. This is
/// needed only if the agent runs as root and the guest has different credentials. The effect is as if the
/// guest had changed its credentials on the node.
fn adopt_privileges(session: &Session, pid: Pid) {
    let of = |pid: Pid| Privileges::of(pid).ok();
    if rustix::process::geteuid().is_root() && of(pid).is_none_or(|its| Some(its) != of(Pid::current())) {
        session.export.files().callers.set_mixed_credentials();
        session.export.files().callers.rights_changed(pid);
        session.guests.end_on_error(session.link.node().rights_differ());
    }
}

/// Strips the ` (deleted)` suffix that the kernel appends to the path of an unlinked file.
fn strip_deleted_suffix(mut path: Vec<u8>) -> Vec<u8> {
    const MARK: &[u8] = b" (deleted)";
    if path.ends_with(MARK) {
        path.truncate(path.len() - MARK.len());
    }
    path
}
