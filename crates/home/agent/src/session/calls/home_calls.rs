//! Recognizes the system calls that work only at home.
//!
//! A call that cannot lead to a move is answered in order with the node's other requests. Any other is recorded
//! as pending before its event is emitted, so that a cancellation in the next frame finds it.

use std::sync::Arc;

use afield_abi::filter::IPC_CALLS;
use afield_abi::rendezvous::Mapped;
use afield_abi::syscalls::{self, Class, nr};
use afield_file_service::files::rights::Rights;
use afield_home_sys::proc;
use afield_home_sys::process::limit_of;
use afield_link::wire::{CallContext, CallHeader};
use afield_linux::{Errno, Pid};
use afield_proto::messages::{LossCause, ToSupervisor};

use super::Calls;
use super::system_calls::Call;
use crate::process::deputies::DeputyEntry;
use crate::process::refusals::Obstacle;
use crate::process::supervisor::SharingCall;
use crate::session::error::SessionError;
use crate::session::guests::Guests;
use crate::session::guests::events::{Event, HomeCall, PtracePeer};
use crate::session::guests::pending::Outstanding;
use crate::session::parts::PartRef;
use crate::session::reports::refusals::record_refusal;

/// Capability mask for `CAP_SYS_NICE`.
const CAP_SYS_NICE: u64 = 1 << 23;

/// System calls that can lock memory. A node forwards them to home when they would exceed `RLIMIT_MEMLOCK`.
const LOCKING: [u32; 4] = [nr::MLOCK, nr::MLOCK2, nr::MLOCKALL, nr::MMAP];

/// Capability mask for `CAP_IPC_LOCK`.
const CAP_IPC_LOCK: u64 = 1 << 14;

/// Capability mask for `CAP_SYS_ADMIN`.
const CAP_SYS_ADMIN: u64 = 1 << 21;

/// The `clone3` flag that selects the child's cgroup. A user may choose any cgroup that is delegated to them.
const CLONE_INTO_CGROUP: u64 = 1 << 33;

pub(crate) const SEE_VERBOSE: &str = "`-v` says why";

impl Calls {
    /// Handles a system call that only works at home: asks for a move, or fails the call with `errno`.
    pub(super) fn call_home(
        &self,
        deputy: &Arc<DeputyEntry>,
        call: &Call<'_>,
        errno: Errno,
    ) -> Result<(), SessionError> {
        let Call {
            id, header, context, ..
        } = *call;
        let number = header.number.get();
        // At home, performance counters for another guest would only measure its deputy.
        let counts_guest = number == nr::PERF_EVENT_OPEN
            && self
                .guests
                .deputy(Pid::new(header.arguments[1].get() as u32))
                .is_some();
        let is_worth_it = may_succeed_at_home(deputy.pid, header);
        if is_worth_it && self.link.has_other_page_size() && self.rerun_at_home(deputy) {
            return Ok(());
        }

        let obstacle = self.obstacle_to_home(deputy);
        if counts_guest || !is_worth_it || obstacle.is_some() {
            // A call that would fail at home too needs no explanation.
            if number == nr::PERF_EVENT_OPEN {
                record_refusal(deputy, number, errno, Obstacle::Counters);
            } else if let Some(obstacle) = obstacle.filter(|_| is_worth_it) {
                record_refusal(deputy, number, errno, obstacle);
            }

            // If the guest may not lock the memory at home either, use the errno of the node's kernel.
            let errno = match is_worth_it || !LOCKING.contains(&number) {
                true => errno,
                false => Errno::ENOMEM,
            };
            return self.refuse(deputy.pid, id, number, errno);
        }

        self.guests
            .pending()
            .insert(id, Outstanding::Homeward(Arc::clone(deputy)))?;
        self.guests.events().emit(Event::NeedsHome(HomeCall {
            guest: Arc::clone(deputy),
            peer: PtracePeer::of(deputy, header, context),
            id,
            number,
            errno,
        }))
    }

    /// Returns what keeps a guest from coming home for any call.
    pub(crate) fn obstacle_to_home(&self, guest: &DeputyEntry) -> Option<Obstacle> {
        let view = self.export.view();
        if view.is_restricted() {
            Some(Obstacle::RestrictedNode)
        } else if let Some(why) = self
            .export
            .device_obstacle()
            .or_else(|| self.link.page_obstacle(None))
        {
            Some(Obstacle::Move(why))
        } else if !view.is_plain() {
            Some(Obstacle::Layers)
        } else {
            let mobility = &guest.status.lock().mobility;
            let refusal = mobility.refusal.clone();
            mobility
                .stays
                .then(|| refusal.map_or(Obstacle::Stay, Obstacle::Move))
        }
    }

    /// Remembers a call that the node has refused by itself, if the guest cannot come home.
    pub(crate) fn record_unsupported(&self, pid: Pid, call: u32, errno: Errno) {
        if let Some(guest) = self.guests.deputy(pid)
            && self.obstacle_to_home(&guest).is_some()
        {
            let obstacle = if call == nr::PERF_EVENT_OPEN {
                Obstacle::Counters
            } else {
                Obstacle::Unsupported
            };
            record_refusal(&guest, call, errno, obstacle);
        }
    }

    /// Tells a spread job that sending the program of `guest` to the node was a wrong prediction. Returns whether the
    /// program starts again at home, which only a build step does.
    pub(crate) fn rerun_at_home(&self, guest: &DeputyEntry) -> bool {
        let job = &guest.job_record;
        let Some(supervisor) = job.supervisor.as_ref().filter(|_| self.export.view().is_plain()) else {
            return false;
        };

        supervisor.send(&ToSupervisor::ExecutesAtHome(guest.job));
        let is_repeatable = job.is_repeatable_step() && self.guests.is_recoverable(job);
        if is_repeatable {
            let reason = LossCause::NeedsHome.with("it executes a program that can run only at home");
            self.deaths.evict_everywhere(job, &reason);
        }
        is_repeatable
    }

    /// Replies with `errno` to a system call that would require the guest to migrate home. Used when the guest
    /// stays on its node. Also reports the call to the user as unsupported, unless it is a memory-locking call.
    pub(crate) fn refuse(&self, pid: Pid, id: u64, number: u32, errno: Errno) -> Result<(), SessionError> {
        if matches!(number, nr::EXECVE | nr::EXECVEAT) {
            if self
                .guests
                .deputy(pid)
                .is_some_and(|deputy| self.rerun_at_home(&deputy))
            {
                return Ok(());
            }

            // The errno alone would suggest a wrong file mode.
            let text = format!(
                "process {pid} cannot come home to execute a descriptor that is open only there, a snap, or a 32-bit, foreign or unreadable program; run the job with `--on home`, or name the calling program in `stay`"
            );
            self.guests.notices().notice_once(pid, text)?;
        } else if number == nr::PRCTL {
            let text = "a process stays open to debuggers and core dumps, because it cannot come home to clear PR_SET_DUMPABLE; if it holds secrets, run it with `--on home`";
            self.guests.notices().notice_once(pid, text.to_owned())?;
        } else if number == nr::LSEEK || syscalls::SHARED_STATE_CALLS.contains(&number) {
            // Many programs take an error of `readdir` for the end of the directory.
            let text = "a process cannot come home to use a directory or epoll instance that it shares with a process there; open it in the job, or use `--on home`";
            self.guests.notices().notice_once(pid, text.to_owned())?;
        } else if matches!(number, nr::SENDMSG | nr::SENDMMSG) {
            let text = "a process cannot come home to pass a directory to a process there; open it with O_PATH, or use `--on home`";
            self.guests.notices().notice_once(pid, text.to_owned())?;
        } else if !LOCKING.contains(&number) {
            self.guests.notices().unsupported(pid, number, errno)?;
        }
        self.guests.replies().fail_call(id, errno)
    }

    /// Handles a call that would start sharing: asks for the guest to come home, or refuses at once.
    pub(super) fn share_at_home(
        &self,
        deputy: &Arc<DeputyEntry>,
        call: &Call<'_>,
    ) -> Result<(), SessionError> {
        let Call {
            id, header, context, ..
        } = *call;
        let (pid, number) = (deputy.pid, header.number.get());
        let name = match number {
            nr::MMAP => "shared memory",
            _ => syscalls::row(number).map_or("", |row| row.name),
        };
        let maps = |kind: Mapped| context == CallContext::Maps(kind);
        let request = SharingCall {
            session: self.link.number(),
            id,
            pid,
            name,
            is_file: maps(Mapped::File) || maps(Mapped::ChangingFile),
        };

        let Some(supervisor) = &deputy.job_record.supervisor else {
            return self.guests.replies().fail_call(id, Errno::SUCCESS);
        };

        // Neither a preloaded library nor another process's open file says anything about the program's next run.
        let remember = || {
            if !maps(Mapped::ChangingFile) && proc::variable(deputy.job, "LD_PRELOAD").is_none() {
                supervisor.send(&ToSupervisor::Shares {
                    process: deputy.job,
                    is_semaphore: maps(Mapped::IpcObject)
                        && header.arguments[1].get() == afield_abi::semaphore::BYTES,
                });
            }
        };
        if self.export.view().is_restricted() {
            // The process cannot come home, but the program's next run can start there.
            remember();
            return refuse_sharing(&self.guests, &request, "its node is restricted");
        }

        if let Some(why) = self.link.page_obstacle(None) {
            remember();
            return match self.rerun_at_home(deputy) {
                true => Ok(()),
                false => refuse_sharing(&self.guests, &request, &why),
            };
        }
        if deputy.stays() {
            return refuse_sharing(&self.guests, &request, SEE_VERBOSE);
        }

        remember();
        self.guests
            .pending()
            .insert(id, Outstanding::Homeward(Arc::clone(deputy)))?;
        let first = supervisor
            .sharers
            .lock()
            .arrive(request, |call| waiting_session(&self.guests, call).is_some());
        first.map_or(Ok(()), |call| {
            self.guests
                .events()
                .emit(Event::StartsSharing(Arc::clone(supervisor), call))
        })
    }
}

/// Returns the fallback errno for a system call that only works at home. The guest gets this error if it does
/// not migrate home. Returns `None` for any other call.
pub(crate) fn refusal(header: &CallHeader) -> Option<Errno> {
    let arguments = header.arguments.map(|argument| argument.get());
    match syscalls::row(header.number.get())?.class(&arguments) {
        Class::Never(errno) if syscalls::migrates_home(header.number.get()) => Some(errno),
        // The node forwards these calls only when it cannot handle them itself.
        _ if matches!(header.number.get(), nr::PTRACE | nr::CLONE3) => Some(Errno::EPERM),
        // `sftp-server` exits if this fails, so the user is warned instead.
        _ if (header.number.get(), arguments[0] as i32) == (nr::PRCTL, libc::PR_SET_DUMPABLE) => {
            Some(Errno::SUCCESS)
        }
        _ if matches!(header.number.get(), nr::SPLICE | nr::TEE) => Some(Errno::EINVAL),
        _ if header.number.get() == nr::VMSPLICE => Some(Errno::EBADF),
        _ if matches!(header.number.get(), nr::EXECVE | nr::EXECVEAT) => Some(Errno::EACCES),
        _ if header.number.get() == nr::FLOCK => Some(Errno::ENOLCK),
        _ if uses_shared_state(header) => Some(Errno::EOPNOTSUPP),
        _ if LOCKING.contains(&header.number.get()) => Some(Errno::EPERM),
        _ => None,
    }
}

/// Returns whether a node forwards this call only for a directory or `epoll` instance that it would share with home.
fn uses_shared_state(header: &CallHeader) -> bool {
    match header.number.get() {
        nr::LSEEK | nr::FLOCK | nr::SENDMSG | nr::SENDMMSG => true,
        number => syscalls::SHARED_STATE_CALLS.contains(&number),
    }
}

/// Returns whether the process has the privileges for the system call to succeed at home.
fn may_succeed_at_home(pid: Pid, header: &CallHeader) -> bool {
    let has = |capability: u64| Rights::of(pid).is_some_and(|rights| rights.sets()[0] & capability != 0);
    let flags = header.arguments[0].get();
    match header.number.get() {
        nr::PTRACE | nr::PRCTL | nr::SPLICE | nr::TEE | nr::VMSPLICE | nr::EXECVE | nr::EXECVEAT => true,
        _ if uses_shared_state(header) => true,
        nr::UNSHARE | nr::CLONE | nr::CLONE3 if flags & libc::CLONE_NEWUSER as u64 != 0 => true,
        nr::CLONE3 if flags & CLONE_INTO_CGROUP != 0 => true,
        number if LOCKING.contains(&number) => has(CAP_IPC_LOCK),
        nr::SCHED_SETSCHEDULER => has(CAP_SYS_NICE) || limit_of(pid, libc::RLIMIT_RTPRIO).0 > 0,
        _ => has(CAP_SYS_ADMIN),
    }
}

/// Returns whether a forwarded system call starts sharing state with other processes: a `MAP_SHARED` file
/// mapping or an IPC call.
pub(super) fn is_sharing(header: &CallHeader) -> bool {
    match header.number.get() {
        nr::MMAP => {
            header.arguments[3].get() as i32 & (libc::MAP_SHARED | libc::MAP_ANONYMOUS) == libc::MAP_SHARED
        }
        number => IPC_CALLS.contains(&number),
    }
}

/// Answers the call of a guest that stays on its node, and tells the user.
pub(crate) fn refuse_sharing(guests: &Guests, call: &SharingCall, why: &str) -> Result<(), SessionError> {
    let SharingCall { pid, name, .. } = *call;
    // With the result 0 the node makes the call.
    let (errno, outcome) = match call.is_file {
        true => (
            Errno::SUCCESS,
            "its file mapping is not atomic with those on other machines",
        ),
        false => (Errno::EPERM, "the call fails"),
    };
    let text = format!(
        "process {pid} cannot come home for {name} ({why}), so {outcome}; name the program in `stay`"
    );
    guests.notices().notice_once(pid, text)?;
    guests.replies().fail_call(call.id, errno)
}

/// Returns the guests of the session in which `call` still waits. The guest may have changed nodes between its calls.
pub(crate) fn waiting_session(guests: &Guests, call: &SharingCall) -> Option<PartRef<Guests>> {
    let mut all = guests.peers().all().into_iter();
    all.find(|peer| peer.session_number() == call.session && peer.pending().contains(call.id))
}
