//! Spares: deputies that are forked before their guests exist.
//!
//! Home's kernel chooses a child's pid, so a guest's fork normally costs a round trip. To avoid that, the
//! deputy of a guest that forks often creates the next child's deputy in advance ([`ToDeputy::Prepare`]). A
//! spare can have spares of its own.
//!
//! When the guest forks, its deputy sends the spare the state that a child inherits. The deputy also takes
//! these steps in order, so that the child misses no signal sent to the process group:
//!
//! 1. It moves the spare into the parent's process group. Later signals reach the spare directly.
//! 2. It forwards its own pending signals to the node, which passes group signals on to the child.
//! 3. It notifies the agent ([`FromDeputy::Activated`]).
//!
//! An unused spare is invisible to the guest. It exits when its parent exits or closes the socket between
//! them.

use std::collections::{HashMap, HashSet};
use std::os::fd::{AsFd, AsRawFd, OwnedFd, RawFd};
use std::os::unix::net::UnixStream;
use std::time::Duration;

use afield_export::files::rights;
use afield_home_sys::proc;
use afield_home_sys::process::{self, EXIT_OWN_FAILURE, Forked};
use afield_home_sys::signals::{self, INFO_BYTES};
use afield_link::frame::Kind;
use afield_link::wire;
use afield_linux::{Errno, Pid};
use afield_proto::channel::{self, ChannelError, Incoming, Received};
use afield_proto::messages::{FromDeputy, ToDeputy};
use rustix::event::{PollFd, PollFlags, poll};
use rustix::fs::OFlags;
use rustix::net::sockopt;
use serde::{Deserialize, Serialize};

use crate::channel::{Channel, Sending};
use crate::children::Children;
use crate::main_loop::{MainLoop, Next, set_comm};
use crate::open_files::OpenFiles;
use crate::signals::{Dispositions, Signals};
use crate::{Deputy, Handles, handles, move_to_high_fd};

/// Timeout for sending a pre-forked deputy the state that it inherits from its parent. If the pre-forked
/// deputy has been stopped, the send could otherwise block forever.
const SEND_TIMEOUT: Duration = Duration::from_secs(2);

/// Maximum time to wait for an unused pre-forked deputy to exit before killing it.
const EXIT_TIMEOUT: Duration = Duration::from_millis(100);

/// Exit status of an unused pre-forked deputy. Its parent reaps it without notifying the guest.
const EXIT_UNUSED: i32 = 0;

/// The command line shown by an idle pre-forked deputy.
const TITLE: &[u8] = b"afield: ready for a fork\0";

/// The state that a pre-forked deputy inherits from its parent deputy. The parent sends this message when its
/// guest forks. Descriptors follow it: one for each entry of `objects`, then one for the working directory.
#[derive(Debug, Serialize, Deserialize)]
struct Inheritance {
    objects: Vec<(u64, RawFd, handles::FileKind, bool)>,
    /// The ids of the inherited sockets that the agent polls instead of the deputy.
    delegated: HashSet<u64>,
    umask: u32,
    dispositions: Dispositions,
    /// The effective, permitted and inheritable capability sets.
    capabilities: [u64; 3],
    name: Vec<u8>,
    arguments: Vec<u8>,
}

/// The result of [`fork_spare`], which like `fork` returns in both processes.
enum SpareFork {
    Parent {
        pid: Pid,
        /// A socket connected to the pre-forked deputy, to be passed to the agent.
        channel: OwnedFd,
        /// The parent's end of the socket to the pre-forked deputy.
        socket: OwnedFd,
    },
    Spare(Box<IdleSpare>),
}

/// The state that a pre-forked deputy keeps while it waits to be assigned a guest.
struct IdleSpare {
    /// The pre-forked deputy's socket to the agent.
    channel: OwnedFd,
    incoming: Incoming,
    /// The socket connected to the parent deputy.
    parent: OwnedFd,
    signals: OwnedFd,
    /// The latest signals that this pre-forked deputy received while idle. The node may already have forked
    /// the deputy's guest without the deputy knowing, so the signals are saved for that guest.
    early: Vec<[u8; INFO_BYTES]>,
    /// Sockets to the deputies that this pre-forked deputy has pre-forked in turn, by pid.
    spares: HashMap<Pid, OwnedFd>,
}

/// Forks a deputy for a future child of the guest. The new deputy closes all descriptors except three:
/// `/proc`, a socket to the agent, and a socket to the parent deputy.
fn fork_spare() -> Result<SpareFork, Errno> {
    // A process group outside this pid namespace has no ID here, so the new deputy could not rejoin it.
    process::group(Pid::NONE).ok_or(Errno::EPERM)?;
    let failed = |error: std::io::Error| Errno::of(&error).unwrap_or(Errno::EAGAIN);
    let pair = || UnixStream::pair().map_err(failed);
    let ((agents, channel), (socket, parent)) = (pair()?, pair()?);
    let [channel, parent] = [channel, parent].map(|end| move_to_high_fd(end.into()));
    match process::fork()? {
        Forked::Parent(pid) => {
            // Signals to the parent's process group must not reach the spare.
            process::join_group(pid, pid);
            let _ = sockopt::set_socket_timeout(&socket, sockopt::Timeout::Send, Some(SEND_TIMEOUT));
            Ok(SpareFork::Parent {
                pid,
                channel: agents.into(),
                socket: socket.into(),
            })
        }
        Forked::Child => {
            let mut keep = vec![channel.as_raw_fd(), parent.as_raw_fd()];
            keep.extend(proc::saved_dir());
            keep.sort_unstable();
            process::close_all_but(&keep);
            std::mem::forget((agents, socket));
            let Ok(signals) = signals::descriptor(signals::ALL) else {
                process::exit(EXIT_UNUSED);
            };
            Ok(SpareFork::Spare(Box::new(IdleSpare {
                channel,
                incoming: Incoming::default(),
                parent,
                signals: move_to_high_fd(signals),
                early: Vec::new(),
                spares: HashMap::new(),
            })))
        }
    }
}

/// Terminates and reaps unused pre-forked deputies. A deputy terminates its own pre-forked children before it
/// exits.
fn end(spares: Vec<(Pid, OwnedFd)>) {
    let pids: Vec<Pid> = spares.iter().map(|(pid, _)| *pid).collect();
    drop(spares);
    for pid in pids {
        process::await_end(pid, EXIT_TIMEOUT);
        process::kill_and_reap(pid);
    }
}

/// Terminates the given children of this idle pre-forked deputy. Also discards the resulting `SIGCHLD`
/// signals, which the deputy's future guest must not see.
fn end_own(spares: Vec<(Pid, OwnedFd)>) {
    end(spares);
    while signals::take_pending(signals::only(libc::SIGCHLD)).is_some() {}
}

impl IdleSpare {
    /// Waits until this pre-forked deputy is assigned a newly forked guest. Exits instead if the deputy is no
    /// longer needed.
    fn wait(mut self) -> Self {
        loop {
            match self.step() {
                Ok(true) => return self,
                Ok(false) => {}
                Err(_) => {
                    end(self.spares.drain().collect());
                    process::exit(EXIT_UNUSED);
                }
            }
        }
    }

    /// Runs one iteration of an idle pre-forked deputy's event loop. It handles one message from the agent,
    /// or polls once. Returns `true` when the deputy has been assigned a newly forked guest.
    fn step(&mut self) -> Result<bool, ChannelError> {
        if let Some(frame) = self.incoming.next_frame()? {
            if frame.kind != Kind::Control {
                return Err(ChannelError::Closed);
            }
            match wire::decode(&frame.payload)? {
                ToDeputy::Begin => return Ok(true),
                ToDeputy::Prepare => self.prepare(frame.id)?,
                ToDeputy::EndSpare { pid } => end_own(self.spares.remove_entry(&pid).into_iter().collect()),
                ToDeputy::EndSpares => end_own(self.spares.drain().collect()),
                _ => return Err(ChannelError::Closed),
            }
            return Ok(false);
        }

        // These signals arrived before the guest was forked, so discard them.
        self.early.clear();
        let mut polls =
            [&self.signals, &self.parent, &self.channel].map(|file| PollFd::new(file, PollFlags::IN));
        match poll(&mut polls, None) {
            Ok(_) | Err(rustix::io::Errno::INTR) => {}
            Err(errno) => return Err(errno.into()),
        }

        let [signal, parent, _] = polls.map(|poll| !poll.revents().is_empty());
        if signal {
            self.early
                .extend(std::iter::from_fn(|| signals::take_pending(signals::ALL)));
        }

        // The agent sends `Begin` before it contacts the parent, so an event on the parent's socket means
        // closure only if no message is pending.
        match self.incoming.receive(self.channel.as_fd(), false)? {
            Received::Data => {}
            Received::End => return Err(ChannelError::Closed),
            Received::WouldBlock if parent => return Err(ChannelError::Closed),
            Received::WouldBlock => {}
        }
        Ok(false)
    }

    /// Makes this idle pre-forked deputy pre-fork a child of its own. The child will be needed if this
    /// deputy's future guest forks. Answers request `id` from the agent with the child's pid.
    fn prepare(&mut self, id: u64) -> Result<(), ChannelError> {
        match fork_spare() {
            Ok(SpareFork::Parent { pid, channel, socket }) => {
                self.spares.insert(pid, socket);
                channel::send_control(
                    self.channel.as_fd(),
                    id,
                    &FromDeputy::Spare(Ok(pid)),
                    Some(channel.as_fd()),
                )
            }
            Ok(SpareFork::Spare(spare)) => {
                // Leak the state copied from the parent, so that its destructors do not run.
                std::mem::forget(std::mem::replace(self, *spare));
                Ok(())
            }
            Err(errno) => {
                channel::send_control(self.channel.as_fd(), id, &FromDeputy::Spare(Err(errno)), None)
            }
        }
    }

    /// Receives the inherited state and descriptors from the parent deputy.
    fn inherit(&self) -> Result<(Inheritance, Handles), ChannelError> {
        let mut incoming = Incoming::default();
        let frame = incoming.wait_frame(self.parent.as_fd())?;
        let inheritance: Inheritance = wire::decode(&frame.payload)?;
        let mut inventory = Vec::with_capacity(inheritance.objects.len());
        for &(handle, number, sort, own) in &inheritance.objects {
            incoming.wait_frame(self.parent.as_fd())?;
            let file = at_number(incoming.take_descriptor()?, number);
            inventory.push((handle, file.as_raw_fd(), sort, own));
            std::mem::forget(file);
        }

        incoming.wait_frame(self.parent.as_fd())?;
        let directory = incoming.take_descriptor()?;
        // Fails if the directory is no longer searchable. The old working directory then remains.
        let _ = rustix::process::fchdir(&directory);
        Ok((inheritance, Handles::from_inventory(&inventory)))
    }
}

/// Moves `file` to descriptor `number`, where the parent deputy has it, or else to the next higher free
/// number.
fn at_number(file: OwnedFd, number: RawFd) -> OwnedFd {
    if file.as_raw_fd() == number {
        return file;
    }
    rustix::io::fcntl_dupfd_cloexec(&file, number).unwrap_or(file)
}

impl Deputy {
    /// Pre-forks a deputy for a future child of the guest. Reports the new deputy's pid to the agent.
    pub(crate) fn prepare(&self, lead: &mut MainLoop, id: u64) -> Next {
        self.workers.await_starting();
        let sending = self.channel.lock();
        let tell = |result, descriptor: Option<&OwnedFd>| {
            sending.send_control(id, &FromDeputy::Spare(result), descriptor.map(AsFd::as_fd));
        };
        match fork_spare() {
            Ok(SpareFork::Parent { pid, channel, socket }) => {
                self.children.spares.insert(pid, socket);
                tell(Ok(pid), Some(&channel));
                Next::Same
            }
            Err(errno) => {
                tell(Err(errno), None);
                Next::Same
            }
            Ok(SpareFork::Spare(spare)) => {
                std::mem::forget(sending);
                let mut lead = lead.for_child();
                lead.set_cmdline_unlocked(TITLE);
                set_comm(b"afield");
                let spare = spare.wait();
                self.become_child(spare, lead)
            }
        }
    }

    /// Turns this pre-forked process into the deputy of a newly forked guest. `self` is the parent deputy's
    /// state, as copied when this process was forked.
    fn become_child(&self, spare: IdleSpare, mut lead: MainLoop) -> Next {
        // On failure the agent sees the channel close and kills the guest.
        let Ok((inheritance, handles)) = spare.inherit() else {
            process::exit(EXIT_OWN_FAILURE.into());
        };
        process::set_umask(inheritance.umask);
        inheritance.dispositions.install();
        if process::capabilities() != inheritance.capabilities {
            let _ = rights::set_capabilities(inheritance.capabilities);
        }

        lead.set_cmdline_unlocked(&inheritance.arguments);
        set_comm(&inheritance.name);
        lead.incoming = spare.incoming;
        let parts = self.config_for_child(spare.channel, handles);
        let Ok(child) = Self::build(parts, inheritance.dispositions, self.raw_forked) else {
            process::exit(EXIT_OWN_FAILURE.into());
        };
        child.open_files.readiness.inherit(inheritance.delegated);
        for (pid, socket) in spare.spares {
            child.children.spares.insert(pid, socket);
        }

        // Drop `SIGCHLD`: the only children so far were spares.
        let mut early = spare.early;
        early.retain(|info| info[..4] != libc::SIGCHLD.to_le_bytes());
        if !early.is_empty() {
            child.channel.lock().forward_early(&early);
        }
        Next::Child(child, Box::new(lead))
    }
}

/// Assigns the pre-forked deputy `pid` to the guest's new child, sending it the state that a child
/// inherits.
pub(crate) fn activate(
    channel: &Channel,
    open_files: &OpenFiles,
    signals: &Signals,
    children: &Children,
    pid: Pid,
) {
    let sending = channel.lock();
    sending.forward_signals();
    let spare = children.spares.remove(pid);
    // The spare may have been killed.
    if let Some(socket) = spare {
        children.register(pid);
        process::sync_child_attributes(pid);
        // If sending fails, the spare exits, which also kills its guest.
        let _ = send_inheritance(open_files, signals, &socket);
    }

    sending.forward_signals();
    sending.send_control(0, &FromDeputy::Activated { pid }, None);
}

fn send_inheritance(open_files: &OpenFiles, signals: &Signals, socket: &OwnedFd) -> Result<(), ChannelError> {
    let handles = open_files.lock();
    let objects = handles.inventory();
    let files: Vec<_> = objects
        .iter()
        .filter_map(|(handle, ..)| handles.get(*handle))
        .collect();
    drop(handles);

    let text = |entry| proc::bytes(entry).unwrap_or_default();
    let name = text("self/comm");
    let inheritance = Inheritance {
        objects,
        delegated: open_files.readiness.delegated(),
        umask: proc::umask().unwrap_or(0o077),
        dispositions: *signals.dispositions(),
        capabilities: process::capabilities(),
        name: name.strip_suffix(b"\n").unwrap_or(&name).to_owned(),
        arguments: text("self/cmdline"),
    };
    channel::send_control(socket.as_fd(), 0, &inheritance, None)?;

    let flags = OFlags::PATH | OFlags::DIRECTORY;
    let directory: OwnedFd = proc::open("self/cwd", flags)?.into();
    let files = files.iter().map(|object| &*object.file).chain([&directory]);
    for file in files {
        channel::send(socket.as_fd(), Kind::Control, 0, &[&[]], Some(file.as_fd()))?;
    }
    Ok(())
}

/// Terminates all unused pre-forked deputies without the guest noticing.
pub(crate) fn end_spares(channel: &Channel, children: &Children) {
    if children.spares.exist() {
        end_silently(&channel.lock(), children, |_| true);
    }
}

/// Terminates child `pid` if it is an unused pre-forked deputy.
pub(crate) fn end_spare(channel: &Channel, children: &Children, pid: Pid) {
    end_silently(&channel.lock(), children, |spare| spare == pid);
}

/// Terminates the selected spares without the guest noticing.
pub(crate) fn end_silently(sending: &Sending<'_>, children: &Children, is_selected: impl Fn(Pid) -> bool) {
    // Some spares may have exited because the agent closed their channels. Their signals are recognizable
    // only while they are still in the table.
    sending.forward_signals();
    let spares = children.spares.remove_if(is_selected);
    let pids: Vec<Pid> = spares.iter().map(|(pid, _)| *pid).collect();
    end(spares);
    sending.suppress_exit_signals(&pids);
}
