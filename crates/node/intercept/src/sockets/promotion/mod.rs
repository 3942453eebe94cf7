//! Moves a pipe, socket pair or similar object from the node's kernel to home's. This *promotion* is needed
//! when a guest passes the object with `SCM_RIGHTS` to an ordinary process at home.
//!
//! A pipe, socket pair, eventfd or timerfd is promoted in five steps:
//!
//! 1. The node pauses all guests that hold the object or watch it with epoll ([`afield_trace`]). It also
//!    pauses guests that ran while it read their descriptor tables, since they may have renumbered a
//!    descriptor.
//! 2. The node finds all references to the object in descriptor tables, socket queues and epoll instances.
//! 3. The sender's deputy creates an object with the same size, flags and contents. The other guests'
//!    deputies get duplicates.
//! 4. The node replaces all guests' descriptors together, so a shared open file description stays shared. If
//!    any replacement fails, all are undone.
//! 5. The guests resume, and their interrupted system calls are restarted or completed.
//!
//! Step 2 can miss references in an unreceived message, an AIO context or a per-thread descriptor table. If
//! such a reference may exist, nothing changes and the guest's `sendmsg` fails with `EOPNOTSUPP`. The same
//! happens if one end of the object has several open file descriptions. `afield run -v` shows the reason.
//!
//! Step 4 uses `SECCOMP_ADDFD_FLAG_SETFD`, which needs a thread that is blocked on a seccomp notification. If
//! a guest has no such thread, the node injects a dummy system call (`TAKE_DESCRIPTORS`).
//!
//! Some objects have further rules:
//!
//! - Both ends of a socket pair move, with their queued messages, options and pending errors. Promotion is
//!   refused if a queued message carries credentials, because those cannot be recreated.
//! - A file that a guest opened through FUSE is reopened at home by the same steps, so that all its holders
//!   share one offset.
//! - A signalfd or `epoll` instance is refused, because guests could not use one at home.
//! - A memfd becomes a file at home, which guests map in its place. `proxies::mapped`
//!   explains how that memory stays coherent.
//!
//! The same steps, except the third, substitute a socket of the node for one at home.
//!
//! # Differences from Linux
//!
//! Promotion is also refused for a disarmed `EPOLLONESHOT`, a program with its own seccomp filter, a shared
//! descriptor table (`CLONE_FILES`), and a memfd with huge pages. Making a process group the owner of a pipe
//! or socket pair (`F_SETOWN`) promotes it too, and so does `SO_INQ`.
//!
//! During the replacement, `epoll_wait`, `sigtimedwait` and `semtimedop`, which a stop interrupts, restart
//! with their full timeout. An edge (`EPOLLET`) may be reported again.
//! `recvmsg` with `MSG_WAITALL` and ancillary data, `recvmmsg` and `sendmmsg` may return a partial result.
//!
//! For a socket pair, `SO_PEERCRED` reports the process that passed it. The call fails with `EOPNOTSUPP` if
//! the queue holds credentials, out-of-band data, messages from a closed sender, or empty messages that were
//! peeked at; if an end has a name or a packet filter; or if the node's kernel lacks `unix_diag`.
//!
//! Home may reopen a regular file that a guest passes to it, so the call fails with `EACCES` if you may no
//! longer open the file. A promoted object has another inode. A memfd over 256 MiB is refused. Holders are
//! unknown while descriptors are queued in one of the job's socket pairs on the node; the call waits two
//! seconds for them to be received.

mod contents;
mod cpu_snapshot;
mod exchange;
mod files;
mod memory;
mod owners;
mod pairs;
mod peers;
mod refusal;
mod shared;
mod survey;
mod turn;
mod unshared;

use std::collections::BTreeSet;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::time::{Duration, Instant};

use afield_abi::syscalls::TAKE_DESCRIPTORS;
use afield_context::Context;
use afield_fuse_device::HANDLE;
use afield_guests::GuestThread;
use afield_guests::descriptors::look_up;
use afield_link::promotion::MakeRequest;
use afield_link::wire::{self, HandleOp};
use afield_linux::pidfd::descriptor_of;
use afield_linux::proc::FileClass;
use afield_linux::{Errno, Pid};
use afield_proxies::ObjectKind;
use afield_proxies::Operation;
use tracing::debug;

use self::memory::Copied;
use self::peers::SockDiag;
use self::survey::{DescriptorRef, Mapping, Object, References, Watch, find_references};
use crate::Calls;
use crate::forwarded::{Call, Reply, ReplyAction, Unsent};
use crate::installer::Installer;

pub(super) use self::files::{SharedFile, begin_files};
pub use self::files::{locked_file, outgoing_handle, own_handle};
pub(crate) use self::owners::{repeat_at_home, set_owner};
pub(super) use self::refusal::Refusal;
pub use self::shared::{SharedDescriptors, promote_shared};
pub use self::survey::are_related;
pub(super) use self::turn::exclusively;
pub use self::turn::{Promotions, QuiesceGuard, acquire_guard};
pub use self::unshared::UnsharedObjects;

/// A node-local pipe, socket or similar object that a guest is passing with `SCM_RIGHTS`.
///
/// `index` is the descriptor's position in the message, and `number` is its number in the sender. The node
/// duplicates the descriptor to keep the object open in transit; `placeholder` is that duplicate's ID.
#[derive(Debug, Clone, Copy)]
pub(super) struct LocalObject {
    pub(super) index: usize,
    pub(super) number: u32,
    pub(super) placeholder: u64,
}

/// The result of recreating a guest's pipes, sockets or similar objects in home's kernel. They must exist
/// there before the guest can pass them to a process at home with `SCM_RIGHTS`.
#[derive(Default)]
pub(super) struct Promoted {
    /// The descriptors of a guest's `SCM_RIGHTS` message that were recreated at home. Each entry holds the
    /// descriptor's index in the message and the ID of the new open file at home.
    pub(super) handles: Vec<(usize, u64)>,
}

/// Callback that receives the result of moving a guest's pipes, sockets or open files from the node's kernel
/// to home's.
pub(super) type OnPromoted = Box<dyn FnOnce(&Arc<Calls>, Call, Result<Promoted, Refusal>) + Send>;

/// Starts recreating at home the pipes, sockets and similar objects in `passed`, which so far exist only in
/// the node's kernel. Calls `then` with the result.
pub(super) fn begin(
    calls: &Arc<Calls>,
    promotions: &Arc<Promotions>,
    call: Call,
    passed: Vec<LocalObject>,
    then: OnPromoted,
) {
    let (mut things, mut sockets) = (Vec::new(), Vec::new());
    let identify = |&LocalObject { number, .. }: &LocalObject| {
        let open = || memory::open(&calls.context, &call, number);
        let closed = Refusal::Failed(Errno::EBADF);
        match FileClass::of_descriptor(call.tid, number).map_err(|_| closed)? {
            FileClass::Pipe(inode) => things.push(Object::Pipe(inode)),
            FileClass::Socket(_) if open().is_ok_and(|socket| super::network::is_ip(&socket)) => {
                return Err(Refusal::Kind("a connection of --node-network"));
            }
            FileClass::Socket(inode) => sockets.push(inode),
            class @ (FileClass::Eventfd | FileClass::Timerfd) => things.push(Object::Counter(number, class)),
            // A guest that is about to move needs its mappings replaced too.
            FileClass::Memfd if call.number != TAKE_DESCRIPTORS && contents::is_sealed(&open()?)? => {
                things.push(Object::Sealed(number))
            }
            FileClass::Memfd => things.push(Object::Memory(look_up(call.tid, number).ok_or(closed)?.inode)),
            class => return Err(Refusal::of_class(class)),
        }
        Ok(())
    };
    if let Err(refusal) = passed.iter().try_for_each(identify) {
        return then(calls, call, Err(refusal));
    }

    let promises = passed.iter().map(|private| private.placeholder).collect();
    let passed = passed.iter().map(|private| (private.index, private.number));
    let what = Passed {
        things,
        sockets,
        passed: passed.collect(),
        promises,
        substitute: None,
    };
    enter(calls, promotions, call, what, then);
}

/// Replaces all references to the caller's descriptor `number`, the socket `handle` at home, with `socket`. If an epoll
/// instance has one, the call is restarted instead of `then`.
pub(super) fn substitute(
    calls: &Calls,
    promotions: &Arc<Promotions>,
    call: Call,
    number: u32,
    handle: u64,
    socket: OwnedFd,
    then: OnPromoted,
) {
    let what = Passed {
        things: vec![Object::File(number, HANDLE | handle)],
        passed: vec![(0, number)],
        substitute: Some((handle, socket)),
        ..Passed::default()
    };
    enter(calls, promotions, call, what, then);
}

/// The objects that are to move home.
#[derive(Default)]
struct Passed {
    /// The pipes and files.
    things: Vec<Object>,
    /// Each socket moves together with its peer.
    sockets: Vec<u64>,
    /// Each descriptor's index in the message and its number in the sender.
    passed: Vec<(usize, u32)>,
    /// The IDs of the node's duplicates of those descriptors, which keep the objects open in transit.
    promises: Vec<u64>,
    /// The handle of a socket at home, and the node's socket that replaces it.
    substitute: Option<(u64, OwnedFd)>,
}

/// Queues a move of pipes, files and socket pairs to home, so that a guest can pass them to a process there
/// with `SCM_RIGHTS`.
fn enter(calls: &Calls, promotions: &Arc<Promotions>, call: Call, what: Passed, then: OnPromoted) {
    let Passed {
        things,
        sockets,
        passed,
        promises,
        substitute,
    } = what;

    // A message may carry one open file twice, as standard output and error.
    let mut objects: Vec<Object> = Vec::new();
    for thing in things {
        if !objects.iter().any(|other| other.is_same(thing, call.tid)) {
            objects.push(thing);
        }
    }

    let own = Arc::clone(promotions);
    let begin = move |calls: &Arc<Calls>, call: Call| {
        let turn = QuiesceGuard::new(
            calls,
            own,
            GuestThread {
                tid: call.tid,
                pid: call.pid,
            },
        );
        let mut moving = Promotion {
            objects,
            passed,
            placeholders: promises,
            moved: Promoted::default(),
            holdings: Vec::new(),
            watches: Vec::new(),
            mappings: Vec::new(),
            quiesced: BTreeSet::new(),
            begun: Instant::now(),
            ends: Vec::new(),
            substitute,
            turn,
            then,
        };
        match moving.find_pairs(&calls.installer, &sockets) {
            Ok(()) => moving.quiesce_holders(calls, call),
            Err(refusal) => moving.fail(calls, call, refusal),
        }
    };
    promotions.enter(calls, call, begin);
}

/// A callback that receives a deputy's reply to a file operation. Used while moving a guest's pipe, socket or
/// file to home.
type OnAnswer = Box<dyn FnOnce(&Arc<Calls>, Call, Result<Reply, Refusal>) + Send>;

/// Asks the deputy of the guest that made `call` to perform `operation`. Passes the deputy's
/// reply, or the error, to `then`.
fn ask(calls: &Arc<Calls>, mut call: Call, operation: Operation<'_>, then: OnAnswer) {
    let pid = call.pid;
    call.object = None;
    // If sending fails, the call is handed back with this continuation still in it.
    call.then = ReplyAction::Continue(Box::new(move |calls, mut call, reply| {
        call.then = ReplyAction::Answer;
        let result = match reply.result {
            0.. => Ok(reply),
            error => Err(Refusal::Failed(
                i32::try_from(-error).map_or(Errno::EIO, Errno::from_raw),
            )),
        };
        then(calls, call, result);
    }));
    let sent = calls.begin(call, false, |id| calls.send_operation(pid, id, operation));
    if let Err(Unsent {
        errno,
        call: Some(mut call),
    }) = sent
        && let ReplyAction::Continue(go_on) = std::mem::replace(&mut call.then, ReplyAction::Answer)
    {
        let reply = Reply::from(errno.negated());
        go_on(calls, *call, reply);
    }
}

/// Time limit for pausing guests before moving their pipe, socket or file to home. It covers all guests that
/// hold the object, and includes retries.
const TIME_MAX: Duration = Duration::from_secs(2);

/// An open file created at home to replace one in the node's kernel, such as one end of a pipe or socket
/// pair.
#[derive(Debug, Clone, Copy)]
struct End {
    thing: usize,
    end: usize,
    handle: u64,
    flags: u32,
    /// The file offset, if the object is seekable.
    offset: Option<i64>,
}

/// State of an ongoing move of pipes, socket pairs and similar objects from the node's kernel to home's.
struct Promotion {
    objects: Vec<Object>,
    /// For each descriptor passed with `SCM_RIGHTS`: its index in the message and its number in the sending
    /// guest.
    passed: Vec<(usize, u32)>,
    placeholders: Vec<u64>,
    moved: Promoted,
    holdings: Vec<DescriptorRef>,
    watches: Vec<Watch>,
    mappings: Vec<Mapping>,
    /// Pids of the guests that are paused, or being paused, so that their descriptors can be replaced.
    quiesced: BTreeSet<Pid>,
    begun: Instant,
    ends: Vec<End>,
    /// The handle of the only object and its replacement, if it moves from home to the node.
    substitute: Option<(u64, OwnedFd)>,
    turn: QuiesceGuard,
    then: OnPromoted,
}

impl Promotion {
    fn is_overdue(&self, context: &Context) -> bool {
        context.spool.time_in_contact(self.begun) > TIME_MAX
    }

    fn fail(self, calls: &Arc<Calls>, call: Call, refusal: Refusal) {
        drop(self.turn);
        (self.then)(calls, call, Err(refusal));
    }

    /// Adds socket pairs to the list of objects being moved to home. Each inode in `sockets` identifies one
    /// end of a pair.
    fn find_pairs(&mut self, installer: &Installer, sockets: &[u64]) -> Result<(), Refusal> {
        if sockets.is_empty() {
            return Ok(());
        }
        let peers = SockDiag::of_sandbox(installer)?;
        for &socket in sockets {
            let pair = Object::Pair(pairs::ends_of(&peers, socket)?);
            if !self.objects.contains(&pair) {
                self.objects.push(pair);
            }
        }
        Ok(())
    }

    /// Pauses all guests that hold the pipes, sockets or files being moved to home. A running guest can pass
    /// a descriptor on, so the search repeats until it finds no new guest.
    fn quiesce_holders(mut self, calls: &Arc<Calls>, call: Call) {
        let References {
            holdings,
            watches,
            mappings,
            pids,
        } = match find_references(
            &calls.context,
            &self.turn.promotions.in_flight,
            call.tid,
            &self.objects,
            &self.placeholders,
            &self.quiesced,
        ) {
            Ok(survey) => survey,
            // Descriptors are usually received at once. A move has its own attempts.
            Err(Refusal::InFlight | Refusal::Busy)
                if call.number != TAKE_DESCRIPTORS
                    && self.substitute.is_none()
                    && !self.is_overdue(&calls.context) =>
            {
                return self.await_quiescence(calls, call, Vec::new(), true);
            }
            Err(refusal) => return self.fail(calls, call, refusal),
        };
        let new: Vec<Pid> = pids.difference(&self.quiesced).copied().collect();
        (self.holdings, self.watches, self.mappings) = (holdings, watches, mappings);
        if new.is_empty() {
            return match self.has_all(call.pid) {
                true => self.make(calls, call, 0),
                // Another thread of the sender has closed the descriptor.
                false => self.fail(calls, call, Refusal::Failed(Errno::EBADF)),
            };
        }
        if self.is_overdue(&calls.context) {
            return self.fail(calls, call, Refusal::Busy);
        }
        // A guest that no longer holds the object stays quiesced until all are resumed.
        self.quiesced.extend(&new);
        self.await_quiescence(calls, call, new, false);
    }

    /// Returns whether guest `pid` still holds every descriptor that it is passing with `SCM_RIGHTS`. Another
    /// of its threads may have closed one since the send began.
    fn has_all(&self, pid: Pid) -> bool {
        self.passed.iter().all(|&(_, number)| {
            let has = |holding: &DescriptorRef| (holding.pid, holding.number) == (pid, number);
            self.holdings.iter().any(has)
        })
    }

    /// Pauses the guests in `new`, then looks for more guests to pause. A pipe, socket or file can be moved
    /// to home only while all guests that hold it are paused.
    fn await_quiescence(self, calls: &Arc<Calls>, call: Call, new: Vec<Pid>, later: bool) {
        let sender = call.tid;
        calls.quiesce(new, Some(sender), later, move |calls, there| match there {
            true => self.quiesce_holders(calls, call),
            false => self.fail(calls, call, Refusal::Failed(Errno::ESRCH)),
        });
    }

    /// Restarts a move of guests' pipes, sockets or files to home, after a temporary failure. Closes whatever
    /// the failed attempt created at home. If the deadline has passed, the move fails instead.
    ///
    /// The failed attempt must not have replaced any guest's descriptor.
    fn retry(mut self, calls: &Arc<Calls>, call: Call) {
        if self.is_overdue(&calls.context) {
            return self.fail(calls, call, Refusal::Busy);
        }
        self.ends.clear();
        self.turn.undo();
        self.turn.release_waiters();
        self.await_quiescence(calls, call, Vec::new(), true);
    }

    /// Returns the first guest descriptor found for an object being moved to home. `thing` is an index into
    /// `self.objects`. For a pipe or socket pair, `end` selects the end.
    fn first(&self, thing: usize, end: usize) -> Option<&DescriptorRef> {
        let of = |holding: &&DescriptorRef| (holding.object, holding.end) == (thing, end);
        self.holdings.iter().find(of)
    }

    fn copy(&self, thing: usize, end: usize) -> Option<Result<OwnedFd, Refusal>> {
        let holding = self.first(thing, end)?;
        let copy = descriptor_of(holding.leader, holding.number as i32);
        Some(copy.map_err(|error| Refusal::Failed(Errno::from(&error))))
    }

    /// Asks the deputy to recreate guests' pipes, socket pairs and similar objects at home. Works through
    /// `self.objects` one at a time, starting at index `thing`.
    fn make(mut self, calls: &Arc<Calls>, call: Call, thing: usize) {
        if let Some((handle, _)) = self.substitute {
            self.ends.push(End {
                thing,
                end: 0,
                handle,
                flags: 0,
                offset: None,
            });
            return self.inject_waits(calls, call);
        }
        if thing == self.objects.len() {
            return self.share(calls, call, 0);
        }
        match self.objects[thing] {
            Object::Memory(_) | Object::Sealed(_) => return self.make_memory(calls, call, thing),
            Object::File(number, node) => return self.open_file(calls, call, thing, number, node),
            _ => {}
        }
        let request = match self.request_for(calls, thing) {
            Ok(request) => request,
            // The other end is about to be closed.
            Err(Refusal::UnknownPeerHolder) if !self.is_overdue(&calls.context) => {
                return self.retry(calls, call);
            }
            Err(refusal) => return self.fail(calls, call, refusal),
        };
        let raising = match self.async_ends(&calls.context, thing) {
            Ok(raising) => raising,
            Err(refusal) => return self.fail(calls, call, refusal),
        };
        let is_pair = matches!(self.objects[thing], Object::Pair(_));
        let of_thing = self.ends.iter().filter(|end| end.thing == thing);
        let handles: Vec<u64> = of_thing.map(|end| end.handle).collect();
        let make = Operation {
            data: &request,
            ..Operation::for_call(HandleOp::Make, handles[0])
        };
        let then = move |calls: &Arc<Calls>, call: Call, result: Result<Reply, Refusal>| {
            if let Err(refusal) = result {
                return self.fail(calls, call, refusal);
            }
            let kind = if is_pair {
                ObjectKind::Pair
            } else {
                ObjectKind::Stream
            };
            for &handle in &handles {
                calls.proxies.handles().add(handle, kind, 0);
            }
            self.turn.made.extend(handles);
            let next = move |moving: Self, calls: &Arc<Calls>, call| moving.make(calls, call, thing + 1);
            self.enable_async(calls, call, raising, Box::new(next));
        };
        ask(calls, call, make, Box::new(then));
    }

    /// Creates at home a copy of the guest's memfd at index `thing` of `self.objects`.
    fn make_memory(self, calls: &Arc<Calls>, call: Call, thing: usize) {
        let has = |pid: Pid| {
            let mut holdings = self.holdings.iter();
            holdings.find(|holding| (holding.object, holding.pid) == (thing, pid))
        };
        let mut mappings = self.mappings.iter().filter(|mapping| mapping.object == thing);
        if mappings.any(|mapping| has(mapping.pid).is_none()) {
            return self.fail(calls, call, Refusal::OnlyMapped);
        }
        let Some(&DescriptorRef { number, flags, .. }) = has(call.pid) else {
            return self.fail(calls, call, Refusal::Failed(Errno::EBADF));
        };
        let link = std::fs::read_link(format!("/proc/{}/fd/{number}", call.tid)).unwrap_or_default();
        let link = link.into_os_string().into_encoded_bytes();
        let then = move |calls: &Arc<Calls>, call: Call, copied: Result<Copied, Refusal>| {
            let Copied { handle, size, offset } = match copied {
                Ok(copied) => copied,
                Err(refusal) => return self.fail(calls, call, refusal),
            };
            calls.proxies.handles().add(handle, ObjectKind::File, offset);
            calls.proxies.handles().set_size(handle, size);
            self.made_file(calls, call, thing, handle, flags, offset);
        };
        memory::copy(calls, call, number, &link, Box::new(then));
    }

    /// Records that home has reopened a guest's file as `handle`, so that processes at home can share the
    /// file's offset.
    ///
    /// `thing` is the file's index in `self.objects`, the list of files, pipes and sockets being moved to
    /// home. The move then continues with the next entry.
    fn made_file(
        mut self,
        calls: &Arc<Calls>,
        call: Call,
        thing: usize,
        handle: u64,
        flags: u32,
        offset: i64,
    ) {
        self.turn.made.push(handle);
        self.ends.push(End {
            thing,
            end: 0,
            handle,
            flags,
            offset: Some(offset),
        });
        self.make(calls, call, thing + 1);
    }

    fn request_for(&mut self, calls: &Calls, thing: usize) -> Result<Vec<u8>, Refusal> {
        let mut flags = [0; 2];
        let mut ends = [0; 2];
        for end in 0..2 {
            if let Some(holding) = self.first(thing, end) {
                flags[end] = holding.flags;
                ends[end] = calls.proxies.handles().allocate(1);
                self.ends.push(End {
                    thing,
                    end,
                    handle: ends[end],
                    flags: flags[end],
                    offset: None,
                });
            }
        }
        // The sender holds at least one end, unless it has closed it since.
        if ends == [0; 2] {
            return Err(Refusal::Failed(Errno::EBADF));
        }

        let (class, sockets) = match self.objects[thing] {
            Object::Pipe(inode) => (FileClass::Pipe(inode), [0; 2]),
            Object::Pair(sockets) => (FileClass::Socket(sockets[0]), sockets),
            Object::Counter(_, class) => (class, [0; 2]),
            Object::Memory(_) | Object::Sealed(_) | Object::File(..) => {
                return Err(Refusal::Failed(Errno::EINVAL));
            }
        };
        let held = [0, 1].map(|end| {
            self.first(thing, end)
                .map(|holding| (holding.leader, holding.number))
        });
        let object = unshared::describe(&calls.installer, class, held, sockets)?;
        wire::encode(&MakeRequest {
            handles: ends,
            object,
        })
        .map_err(|_| Refusal::TooLarge)
    }

    /// Returns whether `end`, which one guest is passing to home, is also open in another guest. `end` is a
    /// file, or one end of a pipe or socket pair.
    fn is_shared(&self, end: &End) -> bool {
        self.holdings_of(end).any(|holding| holding.pid != self.turn.pid)
    }

    fn holdings_of(&self, end: &End) -> impl Iterator<Item = &DescriptorRef> {
        let of = (end.thing, end.end);
        self.holdings
            .iter()
            .filter(move |holding| (holding.object, holding.end) == of)
    }

    /// Asks home to share the files in `self.ends`, from `index` on, with the deputies of other guests that
    /// use them.
    ///
    /// These files, such as pipe ends, have just moved from the node to home. So far, only the deputy that
    /// recreated them there has them open.
    fn share(mut self, calls: &Arc<Calls>, call: Call, index: usize) {
        let Some(end) = self.ends.get(index).copied() else {
            return self.inject_waits(calls, call);
        };
        if !self.is_shared(&end) {
            return self.share(calls, call, index + 1);
        }
        calls.proxies.handles().set_shared(end.handle);
        let then = move |calls: &Arc<Calls>, call: Call, result: Result<Reply, Refusal>| {
            if let Err(refusal) = result {
                return self.fail(calls, call, refusal);
            }
            self.turn.copied.push(end.handle);
            self.share(calls, call, index + 1);
        };
        ask(
            calls,
            call,
            Operation::for_call(HandleOp::Share, end.handle),
            Box::new(then),
        );
    }
}

/// Fails a guest's `SCM_RIGHTS` send with `EOPNOTSUPP`, and reports the reason to the user. Called when a
/// passed pipe, socket or file cannot be moved to home.
pub(super) fn refuse(calls: &Calls, call: Call, refusal: Refusal) {
    let sent = calls
        .context
        .home
        .refused(call.pid, survey::REFUSED, Errno::EOPNOTSUPP, refusal.to_string());
    if let Err(error) = sent {
        debug!("notifying home: {error}");
    }
    let reply = Reply::from(Errno::EOPNOTSUPP.negated());
    calls.complete(call, &reply);
}
