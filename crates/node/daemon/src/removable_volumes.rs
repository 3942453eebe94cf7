//! Lets contained jobs remove a volume's directory, and make it again.
//!
//! | call | how it gets here | result |
//! |---|---|---|
//! | `rmdir` | The filter reports it, since the kernel refuses it for a mount point. | Dropping the entry detaches the volume in every job. |
//! | `rmdir` above it | likewise | The job's init reports success, and the directory stays. |
//! | `mkdir` | FUSE | The volume is [mounted again](Sandbox::remount). |
//! | `rename` of a directory | FUSE | It fails while a tracer holds the caller. The job's init then moves the files, and the tracer replaces the result. |
//!
//! The filter leaves the last two alone, because an intercepted call can fail with `EINTR`.
//!
//! # Differences from Linux
//!
//! A process that is still in a removed volume can create files there, and they reappear with the directory. Other processes can see
//! a `rename` in progress. It separates hard links, and fails with `EXDEV` under a debugger.

use std::ffi::OsStr;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use afield_abi::fuse::RequestHeader;
use afield_abi::syscalls::nr;
use afield_context::threads;
use afield_devices::LentVolume;
use afield_fuse_device::grafts::{Creation, Presence};
use afield_fuse_server::{FuseServer, RemovedVolumes};
use afield_guests::contained::{Channel, MemberCall, ToInit};
use afield_intercept::SupervisorState;
use afield_intercept::members::RemovableVolumes;
use afield_link::contain::{DirectoryIdentity, ProjectRoot};
use afield_link::wire::{Spawn, plain_error};
use afield_linux::proc::{self, Call};
use afield_linux::{Errno, Pid, ptrace};
use afield_sync::Mutex;
use afield_text::shown_path;
use tracing::debug;

use crate::sandbox::Sandbox;

/// How long a mount waits for a sign that the kernel has the new entry. Without that, its lookup would need the parent's lock, which a
/// process that waits for the mount may hold.
const ENTRY_TIME_MAX: Duration = Duration::from_millis(50);
/// How long a thread whose request has arrived may take to fall asleep.
const SLEEP_TIME_MAX: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_micros(500);

/// The volumes of a session.
#[derive(Debug)]
pub(crate) struct Volumes {
    sandbox: Arc<Sandbox>,
    supervisor: Arc<SupervisorState>,
    files: Arc<FuseServer>,
    /// The session's mark, and home's directories at the volumes' paths, as of the latest job's start.
    latest: Mutex<(u64, Vec<ProjectRoot>)>,
}

impl Volumes {
    pub fn new(
        sandbox: &Arc<Sandbox>,
        supervisor: &Arc<SupervisorState>,
        files: &Arc<FuseServer>,
    ) -> Arc<Self> {
        let volumes = Arc::new(Self {
            sandbox: Arc::clone(sandbox),
            supervisor: Arc::clone(supervisor),
            files: Arc::clone(files),
            latest: Mutex::default(),
        });
        files.set_removed_volumes(Box::new(Requests(Arc::downgrade(&volumes))));
        volumes
    }

    /// Gives a starting job the volumes as the last job of any session has left them. One that is not contained cannot remove a
    /// volume, so it always has them.
    pub fn prepare(&self, spawn: &Spawn) -> io::Result<()> {
        if let Some(containment) = &spawn.containment {
            *self.latest.lock() = (containment.marks.own, containment.directories_at_home.clone());
        }

        for volume in self.sandbox.loan().volumes() {
            let (path, presence) = (volume.target(), self.settled(volume.target()));
            let is_removed = spawn.containment.is_some()
                && !Path::new(OsStr::from_bytes(&spawn.directory)).starts_with(path)
                && volume.is_removed(self.at_home(path))?;

            match (presence, is_removed) {
                (Some(Presence::Mounted), true) => _ = self.unmount(volume)?,
                (Some(Presence::Absent), false) => self.sandbox.make_directory(path)?,
                (_, false) if spawn.containment.is_none() || presence == Some(Presence::Mounted) => {
                    volume.forget_removal()?;
                }
                _ => {}
            }
        }
        Ok(())
    }

    /// Returns whether no volume is being removed or mounted.
    pub fn are_settled(&self) -> bool {
        let loan = self.sandbox.loan();
        loan.volumes()
            .all(|volume| !is_changing(self.presence(volume.target())))
    }

    fn presence(&self, path: &Path) -> Option<Presence> {
        self.supervisor.tree.grafts.presence(path)
    }

    /// Waits for a removal or a mount that is in progress.
    fn settled(&self, path: &Path) -> Option<Presence> {
        loop {
            match self.presence(path) {
                presence if is_changing(presence) => std::thread::sleep(POLL_INTERVAL),
                presence => return presence,
            }
        }
    }

    fn at_home(&self, path: &Path) -> Option<DirectoryIdentity> {
        let (_, directories) = &*self.latest.lock();
        directories.iter().find(|it| it.path == path)?.identity
    }

    /// Returns false if the volume is not mounted.
    fn unmount(&self, volume: LentVolume<'_>) -> io::Result<bool> {
        let (grafts, path) = (&self.supervisor.tree.grafts, volume.target());
        let Some((directory, name)) = grafts.begin_removal(path) else {
            return Ok(false);
        };

        // A full disk must not keep a job from cleaning.
        if let Err(error) = volume.record_removal(self.at_home(path)) {
            tracing::warn!("recording the removal of {}: {error}", path.display());
        }
        let detached = self.files.change_tree(|client| {
            client.uncover(directory, &name);
            client.cover(directory, &name);
        });
        grafts.finish_removal(path);
        detached.map(|()| true)
    }

    fn create(&self, header: RequestHeader, path: &Path, creation: Creation) {
        let guest = self.supervisor.context.guests.find_inner(header.pid);
        let answer = |reply| self.files.answer(header.unique, reply);
        let problem = match creation {
            Creation::Directory { mode, reply, wanted } => {
                let loan = self.sandbox.loan();
                let volume = loan.volume(path).ok_or_else(|| io::Error::from(Errno::ESTALE));
                let forgotten = volume.and_then(|volume| volume.forget_removal().map(|()| volume));
                answer(Ok(reply));

                // Either way, it is time.
                let _ = wanted.recv_timeout(ENTRY_TIME_MAX);
                let tree = &self.supervisor.tree;
                let mounted = forgotten.and_then(|volume| self.sandbox.remount(volume, mode, tree));
                for (unique, reply) in tree.grafts.finish_mounting(path) {
                    self.files.answer(unique, reply);
                }

                let Err(error) = mounted else { return };
                let why = plain_error(Errno::from(&error));
                format!(
                    "is read-only, because its volume cannot be mounted again: {why}; remove it, and make it again"
                )
            }
            Creation::Rename => {
                let mut answer = Some(answer);
                let mut refuse = || answer.take().map_or((), |answer| answer(Err(Errno::EXDEV)));
                if let Some(thread) = &guest {
                    let renamed = self.rename(thread.tid, path, &mut refuse);
                    ptrace::log_failure(thread.tid, "renaming a directory to a volume", renamed);
                }
                return refuse();
            }
            Creation::Other => {
                answer(Err(Errno::EISDIR));
                "is the place of a volume, so only a directory can have that name".to_owned()
            }
        };

        match guest {
            Some(thread) => self.tell(thread.pid, path, &problem),
            None => tracing::warn!("{} {problem}", path.display()),
        }
    }

    /// Completes the `rename` in which thread `tid` waits for `refuse`. The current thread must end afterwards, which detaches it after
    /// a failure.
    fn rename(&self, tid: Pid, path: &Path, refuse: impl FnOnce()) -> io::Result<()> {
        let guests = &self.supervisor.context.guests;
        let member = guests.find_member(tid).ok_or(Errno::ESRCH)?;
        let job = guests.job(member.guest).ok_or(Errno::ESRCH)?;
        let current = sleeping_call(tid)?;
        let call = MemberCall {
            id: 0,
            outer_tid: tid,
            tid: member.tids[2],
            pid: member.pids[2],
            is_held: true,
            has_other_user: job.has_other_user(tid)?,
            number: current.number,
            arguments: current.arguments,
        };
        if ![nr::RENAME, nr::RENAMEAT, nr::RENAMEAT2].contains(&call.number) {
            return Ok(());
        }

        ptrace::seize(tid, 0)?;
        ptrace::interrupt(tid)?;
        refuse();
        let status = ptrace::wait_any()?.status;
        let registers = ptrace::registers(tid)?;

        let ask_init = || {
            let (init, theirs) = Channel::<(), Result<(), Errno>>::pair()?;
            job.channel
                .send_with(&ToInit::Rename(call, path.into()), theirs)?;
            init.receive()
        };
        let result = ask_init().unwrap_or(Err(Errno::EXDEV));
        let result = result.map_or_else(Errno::negated, |()| 0);
        ptrace::set_registers(tid, &registers.with_result(result))?;

        let is_signal = status >> 16 != ptrace::EVENT_STOP;
        ptrace::detach(tid, if is_signal { libc::WSTOPSIG(status) } else { 0 })
    }

    fn tell(&self, guest: Pid, path: &Path, problem: &str) {
        let text = format!("{} {problem}", shown_path(path));
        if let Err(error) = self.supervisor.context.home.notice(guest, text) {
            debug!("notifying home: {error}");
        }
    }
}

impl RemovableVolumes for Volumes {
    fn remove(&self, guest: Pid, path: &Path) -> Result<(), Errno> {
        let loan = self.sandbox.loan();
        let volume = loan.volume(path).ok_or(Errno::EBUSY)?;
        match self.settled(path) {
            None => return Err(Errno::EBUSY),
            Some(Presence::Mounted) => {}
            Some(_) => return Err(Errno::ENOENT),
        }

        let own = self.latest.lock().0;
        if !volume.is_empty()? {
            return Err(Errno::ENOTEMPTY);
        }
        if volume.has_other_container(own)? {
            let problem = "cannot be removed while another container uses its volume (see `afield ps`)";
            self.tell(guest, path, problem);
            return Err(Errno::EBUSY);
        }
        self.unmount(volume)?.then_some(()).ok_or(Errno::ENOENT)
    }
}

/// The FUSE server's way to the volumes, which own that server.
#[derive(Debug)]
struct Requests(Weak<Volumes>);

impl RemovedVolumes for Requests {
    fn create(&self, header: RequestHeader, path: PathBuf, creation: Creation) -> io::Result<()> {
        let volumes = self.0.upgrade().ok_or(Errno::ESHUTDOWN)?;
        threads::start("volume", move || volumes.create(header, &path, creation)).map(drop)
    }
}

fn is_changing(presence: Option<Presence>) -> bool {
    matches!(presence, Some(Presence::Removing | Presence::Mounting))
}

fn sleeping_call(tid: Pid) -> io::Result<proc::CurrentCall> {
    let deadline = Instant::now() + SLEEP_TIME_MAX;
    loop {
        match proc::call_now(tid) {
            Call::Blocked(call) => return Ok(call.ok_or(Errno::ESRCH)?),
            Call::Running if Instant::now() >= deadline => return Err(Errno::ETIMEDOUT.into()),
            Call::Running => std::thread::sleep(POLL_INTERVAL),
        }
    }
}
