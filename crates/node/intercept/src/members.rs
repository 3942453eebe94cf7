//! Receives the calls of a contained job's members, according to their [column](Contained) of the table.

use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use afield_abi::fuse::ROOT_INODE;
use afield_abi::syscalls::{self, Contained, Handler, nr};
use afield_context::threads::start;
use afield_guests::contained::addresses;
use afield_guests::contained::locks::LockRequest;
use afield_guests::contained::{Job, Member, MemberCall, ToInit};
use afield_guests::descriptors::is_directory;
use afield_guests::sys::inodes::fuse_inode;
use afield_guests::sys::memory;
use afield_guests::sys::seccomp::{Answer, Listener, Notification, Received};
use afield_link::wire::CallContext;
use afield_linux::{Errno, Pid, proc, ptrace, routes, seccomp};
use afield_sync::mpsc::SyncSender;
use afield_trace::Supervisor as _;
use afield_tree::UncertainName;

use crate::forward::Forwarder;
use crate::forwarded::ReplyAction;
use crate::held_calls::HeldCalls;
use crate::intercepted::{EXECUTE, InterceptedCall, Verdict, respond};
use crate::refused_ports::RefusedPorts;
use crate::{SupervisorState, handlers, locate, paths};

/// How often the calls that wait for home are checked, since nothing reports a member's signal or death.
pub(crate) const CHECK_INTERVAL: Duration = Duration::from_millis(50);
/// How long the thread pauses while the job's init is behind.
const BACKLOG_INTERVAL: Duration = Duration::from_millis(1);

/// Removes the directories of volumes, which the kernel refuses for a mount point.
pub trait RemovableVolumes: Send + Sync {
    /// Acts like `rmdir` by a member of the job of `guest`. It may wait for home.
    fn remove(&self, guest: Pid, path: &Path) -> Result<(), Errno>;
}

/// The calls of one job.
pub struct MemberCalls {
    pub supervisor: Arc<SupervisorState>,
    pub listener: Arc<Listener>,
    pub job: Arc<Job>,
    /// The job's `TMPDIR`, if init takes its locks at home too.
    pub temporary: Option<PathBuf>,
    pub refused_ports: Arc<RefusedPorts>,
    /// The queue of the thread that answers `setsid`, for a job with idle priority.
    pub new_sessions: Option<SyncSender<Notification>>,
    pub held: HeldCalls,
    pub volumes: Arc<dyn RemovableVolumes>,
}

impl MemberCalls {
    /// Starts the thread, which ends with the last member.
    pub fn start(self) -> io::Result<()> {
        let calls = Arc::new(self);
        start("members", move || {
            if let Err(error) = calls.serve() {
                tracing::warn!("the calls of a contained job cannot be received: {error}");
                calls.job.kill();
            }
            calls.check_pending();
            calls
                .supervisor
                .descriptors
                .installer
                .remove_listener(calls.listener.number());
        })
    }

    fn serve(self: &Arc<Self>) -> io::Result<()> {
        let (mut forwarder, mut next_check) = (Forwarder::new(&self.supervisor), None::<Instant>);
        loop {
            match self.listener.receive(next_check.map(|_| CHECK_INTERVAL))? {
                Received::Call(notification) => {
                    self.receive(&mut forwarder, notification);
                    next_check.get_or_insert_with(|| Instant::now() + CHECK_INTERVAL);
                }
                Received::TimedOut => {}
                Received::End => return Ok(()),
            }

            if next_check.is_some_and(|time| Instant::now() >= time) {
                next_check = self.check_pending().then(|| Instant::now() + CHECK_INTERVAL);
            }
        }
    }

    /// Returns whether any call waits for home.
    fn check_pending(&self) -> bool {
        let calls = &self.supervisor.calls;
        let is_own = |listener| std::ptr::eq(listener, Arc::as_ptr(&self.listener));

        for id in calls.ids_of_calls(|call| {
            is_own(Arc::as_ptr(&call.listener)) && !call.listener.is_waiting(call.notification)
        }) {
            self.supervisor.abandon_call(id);
        }
        let waiting = calls.ids_of_calls(|call| {
            is_own(Arc::as_ptr(&call.listener)) && call.restart != syscalls::Restart::Always
        });
        waiting.iter().for_each(|id| calls.check_signals(*id));
        !waiting.is_empty()
    }

    fn receive(self: &Arc<Self>, forwarder: &mut Forwarder, notification: Notification) {
        self.supervisor.proxies.settle_thread(notification.tid);
        if self.held.take_approval(&notification) || self.is_local(&notification) {
            return respond(&self.listener, &notification, Answer::Continue);
        }

        // These have no effect but their answer, which needs the notification.
        let returns_descriptor = matches!(notification.number as u32, nr::INOTIFY_INIT | nr::INOTIFY_INIT1);
        if seccomp::has_killable_wait() || returns_descriptor {
            return self.handle(forwarder, notification);
        }

        let calls = Arc::clone(self);
        let started = start("held call", move || {
            let serve = || calls.handle(&mut Forwarder::new(&calls.supervisor), notification);
            let held = calls.held.hold(&calls.listener, &notification, serve, || {
                _ = calls.check_pending()
            });
            ptrace::log_failure(notification.tid, "holding a call", held);
        });
        if let Err(error) = started {
            tracing::warn!("no thread for a call of a contained job: {error}");
            respond(
                &self.listener,
                &notification,
                Answer::Result(Errno::ENOMEM.negated()),
            );
        }
    }

    /// Returns whether a call's arguments show that only the node's kernel is concerned.
    fn is_local(&self, call: &Notification) -> bool {
        let number = call.number as u32;
        match (number, syscalls::row(number).map(|row| row.contained())) {
            (nr::SENDTO, _) => !self.is_at_home(call) && !self.may_lead_home(call, 4),
            (nr::CONNECT, _) => !self.may_lead_home(call, 1),
            (nr::FCNTL, _) if !concerns_flags(call) => !self.locks_temporary_file(call),
            (nr::FCNTL, _) => !is_directory(call.tid, call.arguments[0] as u32),
            (nr::FLOCK, _) => {
                !is_directory(call.tid, call.arguments[0] as u32) && !self.locks_temporary_file(call)
            }
            (nr::MMAP, _) => !maps_fuse_file(call),
            (nr::RMDIR | nr::UNLINKAT, _) => !removed_path(call)
                .is_ok_and(|(_, path)| self.supervisor.descriptors.directories.has_name(&path)),
            (_, Some(Contained::Inherited)) => !self.is_at_home(call),
            _ => false,
        }
    }

    fn locks_temporary_file(&self, call: &Notification) -> bool {
        self.temporary.as_ref().is_some_and(|directory| {
            LockRequest::of(call.tid, call.number as u32, &call.arguments).is_some()
                && proc::link(&format!("{}/fd/{}", call.tid, call.arguments[0] as u32))
                    .is_ok_and(|path| path.starts_with(directory.as_os_str().as_bytes()))
        })
    }

    fn is_at_home(&self, call: &Notification) -> bool {
        self.supervisor
            .descriptors
            .home_handle(call.tid, call.arguments[0] as u32)
            .is_some()
    }

    fn handle(self: &Arc<Self>, forwarder: &mut Forwarder, notification: Notification) {
        let member = self
            .supervisor
            .context
            .guests
            .find_member(notification.tid)
            .ok_or(Errno::ESRCH);

        match member.and_then(|member| self.decide(forwarder, &notification, &member)) {
            Ok(Verdict::Answer(answer)) => respond(&self.listener, &notification, answer),
            Err(errno) => respond(&self.listener, &notification, Answer::Result(errno.negated())),
            Ok(Verdict::Later) => {}
            Ok(Verdict::AwaitData { handle, size }) => {
                let calls = Arc::clone(self);
                let again = move || {
                    if calls.listener.is_waiting(notification.id) {
                        calls.handle(&mut Forwarder::new(&calls.supervisor), notification);
                    }
                };
                self.supervisor.proxies.park_read(handle, size, Box::new(again));
            }
        }
    }

    fn decide(
        &self,
        forwarder: &mut Forwarder,
        notification: &Notification,
        member: &Member,
    ) -> Result<Verdict, Errno> {
        let Notification { tid, arguments, .. } = *notification;
        let row = syscalls::row(notification.number as u32).ok_or(Errno::ENOSYS)?;
        let mut call = InterceptedCall {
            listener: &self.listener,
            notification,
            tid,
            pid: member.guest,
            is_spread: false,
            number: row.number,
            arguments,
            context: CallContext::None,
        };

        match (row.number, row.contained()) {
            (nr::SENDTO, _) if self.is_at_home(notification) => {}
            (nr::FCNTL, _) if concerns_flags(notification) => {}
            (nr::SCHED_SETAFFINITY | nr::PRCTL, _) | (_, Contained::Init) => {
                return self.pass_to_init(&call, member);
            }
            (nr::SENDMSG, _) if has_control_data(&call)? => return Err(Errno::EOPNOTSUPP),
            (nr::PERF_EVENT_OPEN, Contained::OwnAccount(errno)) => {
                forwarder.report(call.pid, row.number, errno);
                return Err(errno);
            }
            (nr::GETCWD, _) => return self.working_directory(&call),
            (nr::RMDIR | nr::UNLINKAT, _) => return self.remove_directory(&call, member),
            (nr::SETSID, _) => {
                let is_queued = self
                    .new_sessions
                    .as_ref()
                    .is_some_and(|queue| queue.send(*notification).is_ok());
                return Ok(if is_queued { Verdict::Later } else { EXECUTE });
            }
            (nr::SETUID | nr::SETREUID | nr::SETRESUID | nr::SETFSUID, _) => {
                return self.change_user(forwarder, &call);
            }
            _ => {}
        }

        // The deputy would make these calls as root.
        let depends_on_user = row.number == nr::GETGROUPS
            || matches!(
                row.handler,
                Handler::Attribute | Handler::AttributeAt | Handler::Device
            );
        if depends_on_user && self.has_other_user(tid)? {
            return Ok(EXECUTE);
        }

        if self.supervisor.tree.has_mappings()
            && (matches!(row.handler, Handler::Send | Handler::Synchronisation) || row.number == nr::SYNC)
        {
            self.supervisor.fuse.flush_mappings(call.pid);
        }
        handlers::handle(&self.supervisor, forwarder, &mut call)
    }

    fn has_other_user(&self, tid: Pid) -> io::Result<bool> {
        Ok(self.supervisor.context.is_privileged() && self.job.has_other_user(tid)?)
    }

    fn remove_directory(&self, call: &InterceptedCall, member: &Member) -> Result<Verdict, Errno> {
        let (directory, path) = removed_path(call.notification)?;
        // With a final slash, the kernel still refuses a symbolic link.
        let length = path
            .iter()
            .rposition(|&byte| byte != b'/')
            .map_or(0, |last| last + 1);
        let location = locate::locate(
            &self.supervisor.descriptors,
            call.tid,
            directory,
            &path[..length],
            false,
        );
        let Some(volume) = location.ok().and_then(|it| it.node_directory) else {
            return self.pass_to_init(call, member);
        };
        if self.has_other_user(call.tid)? {
            return Ok(EXECUTE);
        }

        let (volumes, listener) = (Arc::clone(&self.volumes), Arc::clone(call.listener));
        let (guest, notification) = (call.pid, *call.notification);
        start("volume", move || {
            let result = volumes.remove(guest, &volume).map_or_else(Errno::negated, |()| 0);
            respond(&listener, &notification, Answer::Result(result));
        })?;
        Ok(Verdict::Later)
    }

    /// Handles a call by which root becomes another user.
    fn change_user(&self, forwarder: &mut Forwarder, call: &InterceptedCall) -> Result<Verdict, Errno> {
        let context = &self.supervisor.context;
        if context.owners().is_some() {
            let text = "a contained job can change its user only on a node that runs as root: use such a node, or start the job as that user";
            context
                .home
                .notice(call.pid, text.to_owned())
                .map_err(|_| Errno::EIO)?;
            return Ok(EXECUTE);
        }

        // This leaves the deputy as it is, but makes home invalidate the lookups that only root could make.
        let unchanged = call.replaced_by(nr::SETRESUID, [u32::MAX.into(); 6]);
        forwarder.forward(&unchanged, ReplyAction::Execute)
    }

    /// Examines the address in argument `index`. Only speed depends on this, since the job's network leads nowhere by itself.
    /// Also notes a connection that stays in the job.
    fn may_lead_home(&self, call: &Notification, index: usize) -> bool {
        let mut address =
            vec![0; (call.arguments[index + 1] as u32 as usize).min(size_of::<libc::sockaddr_in6>())];
        if memory::read(call.tid, call.arguments[index], &mut address).is_err() {
            return false;
        }

        match address.strip_prefix(&(libc::AF_UNIX as u16).to_ne_bytes()) {
            Some(path) => call.number as u32 == nr::CONNECT && matches!(path, [1..=u8::MAX, ..]),
            None => routes::socket_address(&address).is_some_and(|address| {
                let leads_home = addresses::leads_home(address, &self.job.home_ports.lock());
                if !leads_home && call.number as u32 == nr::CONNECT {
                    self.refused_ports
                        .note(call.tid, call.arguments[0] as u32, address.port());
                }
                leads_home
            }),
        }
    }

    fn pass_to_init(&self, call: &InterceptedCall, member: &Member) -> Result<Verdict, Errno> {
        // The rest of the channel's buffer is for signals.
        while !self.job.channel.has_room() {
            std::thread::sleep(BACKLOG_INTERVAL);
        }

        self.job.channel.send(&ToInit::Call(MemberCall {
            id: call.notification.id,
            outer_tid: call.tid,
            tid: member.tids[2],
            pid: member.pids[2],
            is_held: self.listener.is_diverted(call.notification.id),
            has_other_user: self.has_other_user(call.tid)?,
            number: call.number,
            arguments: call.arguments,
        }))?;
        Ok(Verdict::Later)
    }

    /// The kernel fails `getcwd` if it has dropped the directory's entry, and the deputy is in another directory.
    fn working_directory(&self, call: &InterceptedCall) -> Result<Verdict, Errno> {
        let (context, tree, tid) = (&self.supervisor.context, &self.supervisor.tree, call.tid);
        let shown = proc::link(&format!("{tid}/cwd"))
            .ok()
            .filter(|_| tree.inode_of(tid, "root") == Some(ROOT_INODE));
        let Some((shown, inode)) = shown.zip(tree.inode_of(tid, "cwd")) else {
            return Ok(EXECUTE);
        };

        let [buffer, size, ..] = call.arguments;
        let answer = move |path: Vec<u8>| match path.len() as u64 {
            length if length >= size => Err(Errno::ERANGE),
            length => {
                Ok(memory::write(tid, buffer, &[&path[..], b"\0"].concat()).map(|()| length as i64 + 1)?)
            }
        };
        if crate::locate::is_lent(tree, tid, &shown)
            || paths::cached_working_directory(tree, tid, &shown).is_some()
        {
            return Ok(Verdict::Answer(Answer::Result(answer(shown)?)));
        }

        let (own, listener, notification) =
            (Arc::clone(context), Arc::clone(call.listener), *call.notification);
        UncertainName::new(inode, &shown).resolve(context, tree, move |path| {
            own.with_memory(Box::new(move || {
                if listener.is_waiting(notification.id) {
                    let result = path.and_then(|path| {
                        if path.ends_with(b" (deleted)") {
                            Err(Errno::ENOENT)
                        } else {
                            answer(path)
                        }
                    });
                    respond(
                        &listener,
                        &notification,
                        Answer::Result(result.unwrap_or_else(Errno::negated)),
                    );
                }
            }));
        });
        Ok(Verdict::Later)
    }
}

/// Descriptors of untraced processes cannot be moved home.
fn has_control_data(call: &InterceptedCall) -> io::Result<bool> {
    let (mut length, offset) = ([0; 8], std::mem::offset_of!(libc::msghdr, msg_controllen) as u64);
    memory::read(call.tid, call.arguments[1].wrapping_add(offset), &mut length)?;
    Ok(length != [0; 8])
}

/// Returns the directory descriptor and the path of `rmdir` or `unlinkat`.
fn removed_path(call: &Notification) -> Result<(u32, Vec<u8>), Errno> {
    let (directory, address) = match (call.number as u32, call.arguments) {
        (nr::RMDIR, [address, ..]) => (locate::CWD, address),
        (_, [directory, address, ..]) => (directory as u32, address),
    };
    Ok((directory, locate::read_path(call.tid, address)?))
}

/// Any other intercepted `fcntl` concerns a record lock.
fn concerns_flags(call: &Notification) -> bool {
    matches!(call.arguments[1] as i32, libc::F_GETFL | libc::F_SETFL)
}

fn maps_fuse_file(call: &Notification) -> bool {
    let [.., flags, number, _] = call.arguments.map(|argument| argument as i32);
    let is_private_and_locked = flags & (libc::MAP_SHARED | libc::MAP_LOCKED) == libc::MAP_LOCKED;

    flags & libc::MAP_ANONYMOUS == 0 && !is_private_and_locked && is_on_fuse(call.tid, number as u32)
}

pub(crate) fn is_on_fuse(tid: Pid, number: u32) -> bool {
    std::ffi::CString::new(format!("/proc/{tid}/fd/{number}")).is_ok_and(|link| fuse_inode(&link).is_some())
}
