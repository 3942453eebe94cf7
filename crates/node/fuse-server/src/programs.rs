//! Has home check the executables of running processes, which a process elsewhere may have overwritten.
//!
//! The kernel keeps the file that `execve` has opened until the last process that runs it is gone, so this covers untraced
//! processes too. New contents reach a process only through a `READ`, and only after an invalidation unless the file is uncached.
//! From then on, a check precedes each `READ` and the `RELEASE`. Nothing waits for it: the link's order lets home end the job
//! before it sees the exit.

use std::collections::{BTreeSet, HashMap};
use std::sync::atomic::{AtomicBool, Ordering};

use afield_abi::fuse::{
    OPEN_FOR_EXECUTION, Opcode, OpenReply, OpenRequest, ReleaseRequest, ReplyHeader, open_reply_flag,
};
use afield_file_client::request::Request;
use afield_fuse_device::RESERVED_BITS;
use afield_guests::GuestThread;
use afield_link::invalidation::Change;
use afield_linux::Pid;
use afield_sync::Mutex;
use tracing::debug;
use zerocopy::FromBytes;

use crate::FuseServer;

/// The files that are open for `execve`.
#[derive(Debug, Default)]
pub(super) struct Programs {
    state: Mutex<State>,
    /// Whether `opening` has entries. This saves most replies the lock.
    is_opening: AtomicBool,
}

#[derive(Debug, Default)]
struct State {
    /// The inodes and handles that each arriving guest has opened.
    arriving: HashMap<Pid, Vec<(u64, u64)>>,
    /// The guest whose files a helper process is opening.
    helped: Option<Pid>,
    /// The inodes and uses of the unanswered opens, by request ID.
    opening: HashMap<u64, (u64, Use)>,
    /// By inode and handle.
    running: HashMap<u64, HashMap<u64, Use>>,
}

#[derive(Debug, Clone, Copy)]
struct Use {
    job: Pid,
    may_have_changed: bool,
}

/// Runs `start`, in which the arriving guest `pid` opens its executable as descriptor `number`, without `execve`.
pub fn adopt<T>(server: &FuseServer, pid: Pid, number: Option<i32>, start: impl FnOnce() -> T) -> T {
    let programs = &server.programs;
    programs.state.lock().arriving.insert(pid, Vec::new());
    let result = start();

    let descriptor = server.context.guests.leader_of(pid).zip(number);
    let program =
        descriptor.and_then(|(leader, number)| server.tree.inode_of(leader, &format!("fd/{number}")));
    let mut state = programs.state.lock();
    let opened = state.arriving.remove(&pid).unwrap_or_default();
    // The process's own descriptors precede those of its mappings.
    if let Some((inode, handle)) = opened.into_iter().rfind(|(inode, _)| Some(*inode) == program) {
        state.running.entry(inode).or_default().insert(
            handle,
            Use {
                job: pid,
                may_have_changed: true,
            },
        );
        drop(state);
        // The first check makes home record the version.
        programs.check(server, inode);
    }
    result
}

/// Runs `open`, in which a process that is no guest opens files for guest `pid`. Only one thread may call this.
pub fn open_for<T>(server: &FuseServer, pid: Pid, open: impl FnOnce() -> T) -> T {
    server.programs.state.lock().helped = Some(pid);
    let result = open();
    server.programs.state.lock().helped = None;
    result
}

impl Programs {
    /// Call before a request is served.
    pub fn note_request(&self, server: &FuseServer, request: &Request<'_>) -> Option<()> {
        let inode = Some(request.header.inode).filter(|inode| inode & RESERVED_BITS == 0)?;
        match request.opcode {
            Opcode::Open => {
                let caller = request.header.pid;
                let job = if request.record::<OpenRequest>().ok()?.flags & OPEN_FOR_EXECUTION != 0 {
                    let GuestThread { pid, .. } = server.context.guests.find_inner(caller)?;
                    let job = server.context.guests.lock().process(pid)?.deferral.0;
                    if job == Pid::NONE { pid } else { job }
                } else {
                    let state = self.state.lock();
                    let pid = [Some(caller), state.helped]
                        .into_iter()
                        .flatten()
                        .find(|pid| state.arriving.contains_key(pid))?;
                    drop(state);
                    (pid == caller || server.context.guests.find_inner(caller).is_none()).then_some(pid)?
                };

                let mut state = self.state.lock();
                state.opening.insert(
                    request.header.unique,
                    (
                        inode,
                        Use {
                            job,
                            may_have_changed: false,
                        },
                    ),
                );
                self.is_opening.store(true, Ordering::SeqCst);
            }
            Opcode::Read => self.check(server, inode),
            Opcode::Release => {
                let release = request.record::<ReleaseRequest>().ok()?;
                self.state.lock().running.get(&inode)?.get(&release.handle)?;
                self.check(server, inode);

                let mut state = self.state.lock();
                let uses = state.running.get_mut(&inode)?;
                uses.remove(&release.handle);
                if uses.is_empty() {
                    state.running.remove(&inode);
                }
            }
            _ => {}
        }
        Some(())
    }

    /// Call before the kernel gets a reply.
    pub fn note_reply(&self, reply: &[u8]) -> Option<()> {
        let mut state = self
            .is_opening
            .load(Ordering::SeqCst)
            .then(|| self.state.lock())?;
        let (header, body) = ReplyHeader::read_from_prefix(reply).ok()?;
        let (inode, mut new) = state.opening.remove(&header.unique)?;
        self.is_opening.store(!state.opening.is_empty(), Ordering::SeqCst);

        let (open, _) = OpenReply::read_from_prefix(body).ok()?;
        if let Some(opened) = state.arriving.get_mut(&new.job) {
            opened.push((inode, open.handle));
            return None;
        }
        new.may_have_changed |= open.open_flags & open_reply_flag::KEEP_CACHE == 0;
        state.running.entry(inode).or_default().insert(open.handle, new);
        Some(())
    }

    /// Call after the client has dropped its handles of the changed files, and before the kernel drops its pages.
    pub fn note_changes(&self, server: &FuseServer, changes: &[Change<'_>]) {
        let concerns =
            |inode| changes.contains(&Change::Contents { inode }) || changes.contains(&Change::Everything);
        let mut state = self.state.lock();
        for (inode, new) in state.opening.values_mut() {
            new.may_have_changed |= concerns(*inode);
        }

        let mut changed = Vec::new();
        for (&inode, uses) in state.running.iter_mut().filter(|(inode, _)| concerns(**inode)) {
            uses.values_mut().for_each(|it| it.may_have_changed = true);
            changed.push(inode);
        }
        drop(state);

        // A sleeping process could otherwise move before it reads. The calling thread must not write to home.
        for inode in changed {
            server.with_memory(Box::new(move |server| server.programs.check(server, inode)));
        }
    }

    fn check(&self, server: &FuseServer, inode: u64) {
        let state = self.state.lock();
        let uses = state.running.get(&inode).into_iter().flatten();
        let doubted = Vec::from_iter(
            uses.filter(|(_, it)| it.may_have_changed)
                .map(|(handle, it)| (it.job, *handle)),
        );
        drop(state);

        let at_home = |(job, handle)| Some((job, server.tree.cached().handle_at_home(handle)?));
        for (job, handle) in BTreeSet::from_iter(doubted.into_iter().filter_map(at_home)) {
            // A process that has moved here may have left only its children.
            let registry = server.context.guests.lock();
            let is_member = |pid: &Pid| registry.process(*pid).is_some_and(|it| it.deferral.0 == job);
            let heir = registry
                .process(job)
                .is_none()
                .then(|| registry.pids().into_iter().find(is_member));
            drop(registry);

            if let Err(error) =
                server
                    .context
                    .home
                    .check_program(heir.flatten().unwrap_or(job), inode, handle)
            {
                debug!("asking home to check a program of {job}: {error}");
            }
        }
    }
}
