//! Forwards system calls to home.
//!
//! The node sends a call's number, argument registers and buffers ([`CallHeader`]). The deputy executes the
//! call only if afield's syscall table says that it runs at home. The deputy replaces all pointer arguments
//! with pointers to its own buffers.
//!
//! A descriptor that the deputy holds is identified by a numeric handle. For a call that creates a
//! descriptor, such as `socket`, the node chooses the new handle in advance, so that one reply is enough.

use std::collections::HashMap;
use std::sync::Arc;

use afield_abi::syscalls::{self, Arg, Len, Restart, nr};
use afield_guests::GuestThread;
use afield_guests::sys::memory;
use afield_guests::sys::seccomp::Answer;
use afield_link::frame::Kind;
use afield_link::wire::{self, Buffer, CallHeader};
use afield_linux::proc::FileClass;
use afield_linux::{Errno, Pid};
use afield_proxies::ObjectKind;
use afield_proxies::Operation;
use afield_trace::{Handle, Order, Task, Watch};
use tracing::debug;
use zerocopy::IntoBytes;

use super::waits;
use crate::forwarded::{Call, ReplyAction};
use crate::installer::NewDescriptor;
use crate::intercepted::{InterceptedCall, Verdict, later};
use crate::locate::{self, CWD, read_path};
use crate::{Calls, SupervisorState, node_directories};

/// Builds the header of a request to migrate a guest home. The guest is blocked in a system call that it can
/// make only at home, and will repeat the call there.
pub(super) fn homecoming_header(call: &InterceptedCall) -> CallHeader {
    CallHeader {
        pid: call.pid.into(),
        tid: call.tid.into(),
        number: call.number.into(),
        buffers: 0.into(),
        arguments: call.arguments.map(Into::into),
        result: 0.into(),
        context: call.context.into(),
    }
}

impl Calls {
    /// Asks home to take back the guest that is blocked in `call`. The guest can make that system call only
    /// after migrating home.
    pub(super) fn request_homecoming(
        &self,
        call: Call,
        header: &CallHeader,
    ) -> Result<(), crate::forwarded::Unsent> {
        self.request_homecoming_with(call, header, &[])
    }

    /// Like [`Self::request_homecoming`], with `data` after the header.
    pub(super) fn request_homecoming_with(
        &self,
        call: Call,
        header: &CallHeader,
        data: &[u8],
    ) -> Result<(), crate::forwarded::Unsent> {
        self.begin(call, false, |id| {
            let sent = self
                .context
                .writer
                .write_frame(Kind::Call, id, &[header.as_bytes(), data]);

            // A move may have interrupted an earlier request of this call, and now waits for the thread to stop.
            self.cancel_if_wanted(id);
            sent.map_err(|_| Errno::EIO)
        })
    }

    /// Serves an intercepted system call by asking the deputy to perform `operation`.
    /// Signals do not interrupt the wait, so use this only for system calls that never block natively.
    pub(super) fn operate(
        &self,
        call: &InterceptedCall,
        operation: Operation<'_>,
        then: (ReplyAction, Vec<(u64, usize)>),
    ) -> Result<Verdict, Errno> {
        let pending = call.pending(then, Restart::Always, Some(operation.handle));
        let send = |id| self.send_operation(call.pid, id, operation);
        later(self.begin(pending, false, send))
    }

    /// Handles a call that only a process at home can make. Home either migrates the guest back or replies
    /// with an error.
    pub(super) fn migrate_home_for(
        &self,
        call: &InterceptedCall,
        then: ReplyAction,
    ) -> Result<Verdict, Errno> {
        let pending = call.pending((then, Vec::new()), Restart::Always, None);
        later(self.request_homecoming(pending, &homecoming_header(call)))
    }

    /// Like [`Self::migrate_home_for`], for a call whose real `number` the tracer may have replaced.
    pub(super) fn migrate_home_as(
        &self,
        call: &InterceptedCall,
        number: u32,
        arguments: [u64; 6],
    ) -> Result<Verdict, Errno> {
        let mut notification = *call.notification;
        notification.number = number as i32;
        let call = InterceptedCall {
            notification: &notification,
            ..call.replaced_by(number, arguments)
        };
        self.migrate_home_for(&call, ReplyAction::Answer)
    }
}

/// Lets the node's kernel execute a call, and intercepts the calls of `watch` from its return on.
pub(super) fn continue_with_watch(tracer: &Handle, call: &InterceptedCall, watch: Watch) -> Verdict {
    let InterceptedCall {
        notification, tid, ..
    } = *call;
    let (listener, id) = (Arc::clone(call.listener), notification.id);
    let go_on = move || {
        if let Err(error) = listener.answer(id, Answer::Continue) {
            debug!("answering {id}: {error}");
        }
    };
    tracer.send(Order::Watch {
        tid,
        watch,
        then: Task(Box::new(go_on)),
    });
    Verdict::Later
}

/// Forwards the calls of one job's guests to their deputies, and reports the unsupported ones.
pub(crate) struct Forwarder {
    supervisor: Arc<SupervisorState>,
    /// The process for which each unsupported call was last reported to home.
    reported: HashMap<u32, Pid>,
}

impl Forwarder {
    pub(crate) fn new(supervisor: &Arc<SupervisorState>) -> Self {
        Self {
            supervisor: Arc::clone(supervisor),
            reported: HashMap::new(),
        }
    }

    /// Forwards a system call to home.
    pub(super) fn forward(&mut self, call: &InterceptedCall, then: ReplyAction) -> Result<Verdict, Errno> {
        self.forward_named(call, &[], then)
    }

    /// Forwards a guest's system call to home. `paths` replace the call's first string arguments.
    pub(super) fn forward_named(
        &mut self,
        call: &InterceptedCall,
        paths: &[Vec<u8>],
        then: ReplyAction,
    ) -> Result<Verdict, Errno> {
        let InterceptedCall {
            notification,
            tid,
            pid,
            number,
            arguments,
            ..
        } = *call;
        let row = syscalls::row(number).ok_or(Errno::ENOSYS)?;

        let mut payload = Vec::with_capacity(256);
        payload.resize(size_of::<CallHeader>(), 0);
        let mut outputs = Vec::new();
        let mut buffers = 0u32;
        let mut sent = arguments;
        let mut then = then;
        let mut object = None;
        let mut measured = None;
        let mut paths = paths.iter();
        let mut places = [usize::MAX; 6];

        for (index, arg) in row.shape(&arguments).iter().enumerate() {
            let address = arguments[index];
            let data = match arg {
                Arg::None => {
                    sent[index] = 0;
                    continue;
                }
                Arg::Value => continue,
                Arg::Fd => {
                    let Some(handle) = self.supervisor.descriptors.home_handle(tid, address as u32) else {
                        if let Some(verdict) = crate::sockets::network::guard(
                            &self.supervisor.calls,
                            &self.supervisor.sockets.network,
                            call,
                        )? {
                            return Ok(verdict);
                        }
                        return self.on_local_descriptor(GuestThread { tid, pid }, number, address as u32);
                    };
                    object = Some(handle);
                    sent[index] = handle;
                    continue;
                }
                Arg::String => {
                    let mut path = match paths.next() {
                        Some(path) => path.to_vec(),
                        None if matches!(number, nr::INOTIFY_ADD_WATCH | nr::CHROOT) => self.forwarded_path(
                            GuestThread { tid, pid },
                            number,
                            &arguments,
                            read_path(tid, address)?,
                        )?,
                        None => read_path(tid, address)?,
                    };
                    path.push(0);
                    path
                }
                Arg::Out(Len::Pointee { index: counter, max }) => {
                    if address == 0 {
                        sent[index] = 0;
                        continue;
                    }
                    let mut count = [0; 4];
                    memory::read(tid, arguments[*counter as usize], &mut count)?;
                    vec![0; (i32::from_ne_bytes(count).max(0) as u32).min(*max) as usize]
                }
                Arg::In(_) | Arg::Out(_) | Arg::InOut(_) => {
                    let length = arg.bytes(index, &arguments).unwrap_or(0) as usize;
                    if length == 0 {
                        sent[index] = 0;
                        continue;
                    }
                    if length > afield_link::frame::PAYLOAD_BYTES_MAX / 2 {
                        return Err(Errno::EINVAL);
                    }
                    let mut data = vec![0; length];
                    if arg.is_input() {
                        memory::read(tid, address, &mut data)?;
                    }
                    if matches!(number, nr::BIND | nr::CONNECT) {
                        data = locate::socket_address(&self.supervisor.descriptors, tid, data, number)?;
                        if data.len() != length {
                            sent[index + 1] = data.len() as u64;
                        }
                    }
                    data
                }
            };

            sent[index] = 0;
            if arg.is_output() {
                places[index] = outputs.len();
                outputs.push((address, data.len()));
            }
            buffers += 1;
            wire::encode_buffer(
                &mut payload,
                &Buffer {
                    argument: index as u8,
                    input: arg.is_input(),
                    output: arg.is_output(),
                    length: data.len(),
                    data: &data,
                },
            );
        }

        for (index, arg) in row.shape(&arguments).iter().enumerate() {
            if let Arg::Out(Len::Pointee { index: counter, .. }) = arg
                && places[index] != usize::MAX
            {
                measured = Some((places[index], places[*counter as usize]));
            }
        }

        // If the caller was killed and its thread id reused, the data was read from the wrong process.
        if !call.listener.is_waiting(notification.id) {
            return Ok(Verdict::Later);
        }
        let mut result = 0;
        if let Some(opens) = row.new_descriptor(&arguments) {
            result = self.supervisor.proxies.handles().allocate(1);
            self.supervisor
                .proxies
                .handles()
                .add(result, ObjectKind::Stream, 0);
            self.supervisor.proxies.handles().set_local_flags(result, true);
            let mut access = match number {
                nr::INOTIFY_INIT | nr::INOTIFY_INIT1 => libc::O_RDONLY as u32,
                _ => libc::O_RDWR as u32,
            };
            if number == nr::IOCTL {
                // `TIOCGPTPEER` opens the slave side of a pseudo-terminal.
                self.supervisor
                    .proxies
                    .handles()
                    .set_kind(result, ObjectKind::Terminal);
                access = arguments[2] as u32 & libc::O_ACCMODE as u32;
            }
            if number == nr::SOCKET {
                crate::sockets::note_new(&self.supervisor.proxies, &self.supervisor.sockets, call, result);
            }
            then = ReplyAction::Install(NewDescriptor {
                handle: result,
                flags: access | opens.flags(&arguments),
                offset: None,
                answers: true,
            });
        }

        let header = CallHeader {
            pid: pid.into(),
            tid: notification.tid.into(),
            number: number.into(),
            buffers: buffers.into(),
            arguments: sent.map(Into::into),
            result: result.into(),
            context: call.context.into(),
        };
        payload[..size_of::<CallHeader>()].copy_from_slice(header.as_bytes());

        let restart = row.restart(&arguments);
        let pending = Call {
            number,
            sized_output: measured,
            cache_effect: self.supervisor.context.facts.sent(number, &arguments, pid),
            ..call.pending((then, outputs), restart, object)
        };
        if matches!(number, nr::WAIT4 | nr::WAITID) {
            match waits::parse_wait(number, &arguments) {
                Some(wait) if self.supervisor.calls.families.lock().is_local(pid) => {
                    return waits::wait(&self.supervisor.calls, pending, wait, payload);
                }
                _ => waits::defer_to_home(&self.supervisor.calls, pid),
            }
        }

        let send = |id| {
            if self.supervisor.tree.has_locks() {
                // If the mount is gone, there is nothing to flush.
                let _ = self.supervisor.fuse.drain_requests();
            }
            let send = || {
                self.supervisor
                    .context
                    .writer
                    .write_frame(Kind::Call, id, &[&payload])
                    .map_err(|error| {
                        debug!("forwarding {}: {error}", row.name);
                        Errno::EIO
                    })
            };
            match object {
                Some(handle) => self.supervisor.proxies.ask_about_stream(handle, id, send),
                None => send(),
            }
        };
        later(
            self.supervisor
                .calls
                .begin(pending, row.blocks && row.restart != Restart::Always, send),
        )
    }

    /// Lets the node's kernel execute a system call on a descriptor that exists only on the node. If the
    /// descriptor is a socket, `bind` and `connect` fail with `EOPNOTSUPP` instead, because they would have
    /// to run at home.
    fn on_local_descriptor(
        &mut self,
        GuestThread { tid, pid }: GuestThread,
        number: u32,
        descriptor: u32,
    ) -> Result<Verdict, Errno> {
        if matches!(number, nr::BIND | nr::CONNECT) && is_socket(tid, descriptor) {
            self.report(pid, number, Errno::EOPNOTSUPP);
            return Err(Errno::EOPNOTSUPP);
        }
        Ok(Verdict::Answer(Answer::Continue))
    }

    /// Translates the path of a call that only home can execute: `inotify_add_watch` or `chroot`.
    fn forwarded_path(
        &mut self,
        GuestThread { tid, pid }: GuestThread,
        number: u32,
        arguments: &[u64; 6],
        path: Vec<u8>,
    ) -> Result<Vec<u8>, Errno> {
        if path.is_empty() {
            return Ok(path);
        }

        let follows = number == nr::CHROOT || arguments[2] as u32 & libc::IN_DONT_FOLLOW == 0;
        let location = locate::locate(&self.supervisor.descriptors, tid, CWD, &path, follows)?;
        let refuse = |what, remedy, errno| {
            node_directories::report(&self.supervisor.context, tid, what, remedy);
            Err(errno)
        };
        match (location.in_node_directory, number) {
            (Some(false), _) => Err(Errno::ENOENT),
            (Some(true), nr::CHROOT) => refuse("chroot", "keep the new root at home", Errno::EPERM),
            // After this error, `tail -f` and others poll instead.
            (Some(true), _) => refuse("inotify", "the program must poll", Errno::ENOSPC),
            (None, nr::CHROOT) => location.named.ok_or(Errno::ENOTDIR),
            (None, _) => location.path().ok_or_else(|| {
                self.report(pid, number, Errno::EOPNOTSUPP);
                Errno::EOPNOTSUPP
            }),
        }
    }

    /// Reports an unsupported system call to home, unless the same process merely repeats it.
    pub(super) fn report(&mut self, pid: Pid, call: u32, errno: Errno) {
        if self.reported.insert(call, pid) != Some(pid)
            && let Err(error) = self.supervisor.context.home.unsupported(pid, call, errno)
        {
            debug!("notifying home: {error}");
        }
    }
}

/// Returns whether a descriptor is a socket of the node's own kernel.
pub(super) fn is_socket(tid: Pid, descriptor: u32) -> bool {
    FileClass::of_descriptor(tid, descriptor).is_ok_and(FileClass::is_socket)
}
