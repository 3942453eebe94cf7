//! Decides which forwarded system calls and descriptor operations a confined job may make.
//!
//! Everything is denied unless it is listed here. The paths in a request are checked separately, by
//! [`targets`](crate::targets).

use afield_abi::syscalls::{self, nr};
use afield_link::message;
use afield_link::wire::{self, CallHeader, HandleHeader, HandleOp};
use afield_linux::{Errno, Pid};
use afield_view::{Denial, Guard};
use zerocopy::FromBytes;

use crate::processes::{JobMembership, Recipients};

/// The remote procedures that an untrusted node may call at home. They affect only that node's own guests and
/// its connection to home.
const PROCEDURES: &str = "fork children unfork exec name title exit stop crashes needs_cpu unsupported refused deserted \
    clocks receipts leftovers_changed check_program opened_from_cache keep_stderr listed ports foreground \
    starves spooling waits notice vacate evict farewell released ping descriptors ignores reap opened maps set is_linked path_of \
    uses_directories idle_jobs shares_volume downloads";

/// The `ioctl` commands allowed to a job with access limits. `TIOCSTI`, for example, is left out because it
/// could type commands into the user's shell.
const IOCTLS: &[u64] = &[
    libc::TCGETS,
    libc::TCSETS,
    libc::TCSETSW,
    libc::TCSETSF,
    libc::TCGETS2,
    libc::TCSETS2,
    libc::TCSETSW2,
    libc::TCSETSF2,
    libc::TCGETA,
    libc::TCSETA,
    libc::TCSETAW,
    libc::TCSETAF,
    libc::TCSBRK,
    libc::TCXONC,
    libc::TCFLSH,
    libc::TIOCSCTTY,
    libc::TIOCNOTTY,
    libc::TIOCGPGRP,
    libc::TIOCSPGRP,
    libc::TIOCGSID,
    libc::TIOCOUTQ,
    libc::TIOCGWINSZ,
    libc::TIOCSWINSZ,
    libc::TIOCGETD,
    libc::TIOCGPTN,
    libc::TIOCSPTLCK,
    libc::TIOCGPTLCK,
    libc::TIOCGPKT,
    libc::TIOCPKT,
    libc::TIOCGDEV,
    libc::TIOCSIG,
    libc::TIOCMGET,
    libc::FIONREAD,
    libc::FIONBIO,
    libc::FIOASYNC,
    libc::FS_IOC_GETFLAGS,
];

/// The `ioctl` commands that describe home's network interfaces.
const NETWORK_IOCTLS: &[u64] = &[
    libc::SIOCGIFCONF,
    libc::SIOCGIFNAME,
    libc::SIOCGIFINDEX,
    libc::SIOCGIFFLAGS,
    libc::SIOCGIFADDR,
    libc::SIOCGIFBRDADDR,
    libc::SIOCGIFNETMASK,
    libc::SIOCGIFMTU,
    libc::SIOCGIFHWADDR,
];

pub(crate) const F_SETOWN_EX: i32 = 15;
const F_OWNER_PGRP: i32 = 2;
const SO_PASSPIDFD: i32 = 76;
const IOPRIO_WHO_PROCESS: i32 = 1;

/// Returns whether an untrusted node (`restrict = true`) may call the method `name` of home's RPC interface,
/// `afield.home`.
pub fn allows_procedure(name: &str) -> bool {
    PROCEDURES.split(' ').any(|allowed| allowed == name)
}

/// What the agent does with a guest's request after the access check has passed. The request is a system call
/// or an operation on a descriptor.
#[derive(Debug, PartialEq, Eq)]
pub enum Verdict {
    /// Forward the guest's system call or descriptor operation to its deputy.
    Forward,
    /// Report success to the guest without involving its deputy. For example, the agent performs a
    /// multi-process `kill` itself, so that no process outside the job is signalled.
    Done,
}

/// Checks one guest's forwarded system calls and descriptor operations against its job's access rules. A
/// denial is returned as an errno.
pub struct RequestFilter<'a> {
    pub guard: &'a Guard,
    pub job: JobMembership<'a>,
}

impl RequestFilter<'_> {
    /// Checks whether a confined job may make a forwarded system call. May rewrite the arguments in `payload`
    /// to limit the call's effect.
    pub fn call(&self, payload: &mut [u8]) -> Result<Verdict, Errno> {
        let (header, rest) = CallHeader::mut_from_prefix(payload).map_err(|_| Errno::EINVAL)?;
        let buffers = wire::decode_buffers(header.buffers.get(), rest).map_err(|_| Errno::EINVAL)?;
        let buffer = |index| {
            buffers
                .iter()
                .find(|buffer| buffer.argument == index)
                .map_or(&[][..], |buffer| buffer.data)
        };
        // The kernel ignores the upper halves of these arguments.
        let [first, second, third, fourth, ..] = header.arguments.map(|argument| argument.get() as i32);
        let number = header.number.get();
        let unless_restricted = || {
            self.unless_restricted(&format!(
                "call {}",
                syscalls::row(number).map_or("this system call", |row| row.name)
            ))
        };
        match number {
            // These affect or describe only the deputy, its children and its descriptors.
            nr::RT_SIGACTION
            | nr::WAIT4
            | nr::WAITID
            | nr::GETPPID
            | nr::GETPGID
            | nr::GETPGRP
            | nr::GETSID
            | nr::SETSID
            | nr::SETPGID
            | nr::PRCTL
            | nr::PERSONALITY
            | nr::GETRLIMIT
            | nr::SETRLIMIT
            | nr::GETRUSAGE
            | nr::TIMES
            | nr::SECCOMP
            | nr::SETUID
            | nr::SETGID
            | nr::SETREUID
            | nr::SETREGID
            | nr::SETRESUID
            | nr::SETRESGID
            | nr::SETFSUID
            | nr::SETFSGID
            | nr::GETGROUPS
            | nr::SETGROUPS
            | nr::CAPGET
            | nr::CAPSET
            | nr::UNAME
            | nr::SYNC
            | nr::GETCWD
            | nr::UMASK
            | nr::INOTIFY_INIT
            | nr::INOTIFY_INIT1
            | nr::INOTIFY_RM_WATCH
            | nr::TIMERFD_SETTIME
            | nr::TIMERFD_GETTIME
            | nr::LISTEN
            | nr::ACCEPT
            | nr::ACCEPT4
            | nr::SHUTDOWN
            | nr::GETSOCKNAME
            | nr::GETPEERNAME
            | nr::GETSOCKOPT => {}
            // These need only the check of their path.
            nr::GETXATTR | nr::LGETXATTR | nr::INOTIFY_ADD_WATCH | nr::FCHOWNAT => {}
            nr::SETXATTR | nr::LSETXATTR | nr::REMOVEXATTR | nr::LREMOVEXATTR
                if buffer(1).starts_with(b"system.posix_acl_") => {}
            nr::IOCTL if second == libc::TIOCGPTPEER as i32 => {}
            nr::SETXATTR | nr::LSETXATTR | nr::REMOVEXATTR | nr::LREMOVEXATTR | nr::IOCTL | nr::MKNODAT => {
                unless_restricted()?
            }
            nr::SOCKET => self.socket(first, second)?,
            // CUDA fails to start unless it can listen on this abstract socket.
            nr::BIND
                if !self.guard.view().devices.is_empty() && buffer(1).starts_with(b"\x01\0\0cuda-uvmfd-") => {
            }
            nr::BIND | nr::CONNECT => self.address(buffer(1))?,
            nr::SETSOCKOPT if (second, third) == (libc::SOL_SOCKET, SO_PASSPIDFD) => self.outsiders()?,
            nr::SETSOCKOPT => {}
            nr::KILL if first <= 0 && !self.may_signal_outsiders() => match self.job.recipients(first) {
                // The caller may change its group before the deputy makes the call.
                Recipients::Group(group) => header.arguments[0] = (-group as u64).into(),
                Recipients::Some(members) if members.is_empty() => self.outsiders()?,
                Recipients::Some(members) => {
                    let caller = self.job.caller;
                    for &pid in members.iter().filter(|&&pid| pid != caller) {
                        // A member may have exited since it was listed.
                        let _ = afield_home_sys::process::kill(pid, second);
                    }
                    if !members.contains(&caller) {
                        return Ok(Verdict::Done);
                    }
                    // The deputy signals itself, so that the guest gets the signal before `kill` returns.
                    header.arguments[0] = u64::from(caller).into();
                }
                Recipients::None => return Err(Errno::ESRCH),
            },
            nr::KILL
            | nr::TKILL
            | nr::TGKILL
            | nr::RT_SIGQUEUEINFO
            | nr::RT_TGSIGQUEUEINFO
            | nr::PIDFD_OPEN => self.recipient(Pid::from_raw(first))?,
            // A flag extends the signal to a process group.
            nr::PIDFD_SEND_SIGNAL if fourth != 0 => self.outsiders()?,
            nr::PIDFD_SEND_SIGNAL => {}
            nr::PRLIMIT64
            | nr::SCHED_SETPARAM
            | nr::SCHED_GETPARAM
            | nr::SCHED_SETSCHEDULER
            | nr::SCHED_GETSCHEDULER
            | nr::SCHED_RR_GET_INTERVAL
            | nr::SCHED_SETAFFINITY
            | nr::SCHED_GETAFFINITY
            | nr::SCHED_SETATTR
            | nr::SCHED_GETATTR => self.subject(true, Pid::from_raw(first))?,
            nr::GETPRIORITY | nr::SETPRIORITY => {
                self.subject(first == libc::PRIO_PROCESS as i32, Pid::from_raw(second))?
            }
            nr::IOPRIO_GET | nr::IOPRIO_SET => {
                self.subject(first == IOPRIO_WHO_PROCESS, Pid::from_raw(second))?
            }
            _ => return unless_restricted().and(Err(Errno::EPERM)),
        }
        Ok(Verdict::Forward)
    }

    /// Checks whether a confined job may perform an operation on a descriptor that the deputy holds. May
    /// rewrite the arguments in `payload` to limit its effect.
    pub fn operation(&self, payload: &mut [u8]) -> Result<Verdict, Errno> {
        let (header, data) = HandleHeader::mut_from_prefix(payload).map_err(|_| Errno::EINVAL)?;
        let command = header.argument.get() as u32;
        match HandleOp::from_wire(header.op.get()).ok_or(Errno::EINVAL)? {
            // The kernel limits these by the descriptor's access mode, or they concern only new objects.
            HandleOp::Read
            | HandleOp::Write
            | HandleOp::Poll
            | HandleOp::Seek
            | HandleOp::Stat
            | HandleOp::Close
            | HandleOp::SetFlags
            | HandleOp::GetFlags
            | HandleOp::Sync
            | HandleOp::Allocate
            | HandleOp::Name
            | HandleOp::Lock
            | HandleOp::Receive
            | HandleOp::Share
            | HandleOp::Filter
            | HandleOp::Consume
            | HandleOp::Append
            | HandleOp::Make
            | HandleOp::Seal
            | HandleOp::Access
            | HandleOp::FileSystem => {}
            // A descriptor grants access to a file's contents only.
            HandleOp::ListAttributes => return Err(Errno::EOPNOTSUPP),
            // Semaphores never stay at home for a guest of a restricted node.
            HandleOp::Interpret | HandleOp::FutexWait | HandleOp::FutexWake => return Err(Errno::EPERM),
            // The deputy limits these by the descriptor's access mode.
            HandleOp::SetAttributes | HandleOp::Reopen => {}
            // `PathOpener::open` checks this one.
            HandleOp::Open => {}
            HandleOp::Ioctl => match u64::from(command) {
                // With the argument 1, root takes the terminal from another session.
                libc::TIOCSCTTY => header.offset = 0.into(),
                command if IOCTLS.contains(&command) => {}
                command if NETWORK_IOCTLS.contains(&command) => self.network()?,
                _ => return Err(Errno::ENOTTY),
            },
            HandleOp::Send => {
                let (messages, _) = message::decode_outgoing(data).map_err(|_| Errno::EINVAL)?;
                messages
                    .iter()
                    .filter_map(|message| message.name)
                    .try_for_each(|name| self.address(name))?;
            }
            // A descriptor's owner receives signals.
            HandleOp::Control => match (command as i32, <[i32; 2]>::read_from_prefix(data)) {
                (libc::F_SETOWN, _) => self.recipient(Pid::from_raw(header.offset.get() as i32))?,
                (F_SETOWN_EX, Ok(([F_OWNER_PGRP, _], _))) => self.outsiders()?,
                (F_SETOWN_EX, Ok(([_, pid], _))) => self.recipient(Pid::from_raw(pid))?,
                _ => {}
            },
            HandleOp::PeerProcess => self.outsiders()?,
        }
        Ok(Verdict::Forward)
    }

    fn socket(&self, family: i32, kind: i32) -> Result<(), Errno> {
        match (family, kind & !(libc::SOCK_CLOEXEC | libc::SOCK_NONBLOCK)) {
            (libc::AF_UNIX, _) => Ok(()),
            // The C library tries netlink in `getaddrinfo` and can do without it, so this is not reported.
            (libc::AF_NETLINK, _) if self.guard.view().is_restricted() => Err(Errno::EACCES),
            (libc::AF_INET | libc::AF_INET6, libc::SOCK_STREAM | libc::SOCK_DGRAM) => self.network(),
            _ => self
                .unless_restricted("create raw or special sockets")
                .and_then(|()| self.network()),
        }
    }

    /// Checks whether a job's access rules allow it to use a socket address. Checking only at socket creation
    /// would miss inherited sockets. The path of a UNIX socket is checked elsewhere.
    fn address(&self, address: &[u8]) -> Result<(), Errno> {
        match u16::read_from_prefix(address).map(|(family, rest)| (i32::from(family), rest)) {
            Ok((libc::AF_UNIX, [0, ..])) => self
                .unless_restricted("use abstract UNIX sockets")
                .and_then(|()| self.network()),
            Ok((libc::AF_UNIX, _)) | Err(_) => Ok(()),
            Ok(_) => self.network(),
        }
    }

    fn network(&self) -> Result<(), Errno> {
        let is_allowed =
            !self.guard.view().no_network && self.guard.permits(|grant| grant.network, || Denial::Network);
        is_allowed.then_some(()).ok_or(Errno::EACCES)
    }

    fn may_signal_outsiders(&self) -> bool {
        self.guard.view().restrictions.iter().all(|grant| grant.signals)
    }

    /// Fails with `EPERM` unless the guest may signal processes outside its job.
    fn outsiders(&self) -> Result<(), Errno> {
        self.guard
            .permits(|grant| grant.signals, || Denial::Signal)
            .then_some(())
            .ok_or(Errno::EPERM)
    }

    /// Checks whether a confined job may send a signal to `pid`.
    fn recipient(&self, pid: Pid) -> Result<(), Errno> {
        if self.may_signal_outsiders() || self.job.contains(pid)? {
            Ok(())
        } else {
            self.outsiders()
        }
    }

    /// Checks whether a guest may read or set the resource limits or scheduling of `pid`. A job on an
    /// untrusted node may do so only for its own processes. `is_process` is false if `pid` names a process
    /// group or a user.
    fn subject(&self, is_process: bool, pid: Pid) -> Result<(), Errno> {
        if !self.guard.view().is_restricted() || is_process && self.job.contains(pid)? {
            return Ok(());
        }
        self.unless_restricted("inspect or change processes outside the job")
    }

    fn unless_restricted(&self, action: &str) -> Result<(), Errno> {
        self.guard
            .permits(|_| false, || Denial::Other(action.to_owned()))
            .then_some(())
            .ok_or(Errno::EPERM)
    }
}
