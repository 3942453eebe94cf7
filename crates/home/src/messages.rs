//! What agent, deputies and clients say to each other, as serde messages in control frames.
//!
//! A conversation begins with [`Greeting`] in both directions. A client then asks one [`Request`]. The connection of a
//! [`Request::Run`] becomes the channel of the job's root deputy: [`ToDeputy`] one way, [`FromDeputy`] the other, and
//! forwarded calls and operations as the link carries them.

use std::net::SocketAddr;
use std::time::Duration;

use afield_link::control::{DescriptorChange, Load};
use afield_link::wire::{Spawn, SpawnError, Usage};
use serde::{Deserialize, Serialize};

use crate::agent::client::{Link, Measured, Process, Status};
use crate::agent::explain::Explained;
use crate::agent::load::NodeState;
use crate::agent::migration::{Moved, Progress};
use crate::agent::queue::{Change, Queued, Turn, Wish};
use crate::deputy::homecoming::Luggage;
use crate::place::Place;
use crate::spread::returned::ParentSupervisor;
use crate::sys::stream::Course;

/// Version of these messages.
pub const PROTOCOL: u32 = 23;

/// First message of both sides.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Greeting {
    /// [`PROTOCOL`]; first field, so that any version can read it.
    pub protocol: u32,
    /// The program's version.
    pub version: String,
}

impl Greeting {
    /// This program's.
    pub fn ours() -> Self {
        Self {
            protocol: PROTOCOL,
            version: env!("CARGO_PKG_VERSION").to_owned(),
        }
    }

    /// True if the other side can be talked to.
    pub fn fits(&self) -> bool {
        let ours = Self::ours();
        (self.protocol, &self.version) == (ours.protocol, &ours.version)
    }
}

/// What a client wants.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum Request {
    /// Run a job. The connection becomes its root deputy's channel.
    Run(Box<RunRequest>),
    /// Answered by [`Answer::Processes`].
    Ps,
    /// Answered by [`Answer::Explained`].
    Explain {
        /// Which process.
        pid: u32,
    },
    /// Answered by [`Answer::Links`].
    Links,
    /// Answered by [`Answer::Status`].
    Status,
    /// Make null calls to a node; answered by [`Answer::Measured`].
    Measure {
        /// Which.
        place: Place,
        /// Which, as the user said.
        place_name: String,
        /// How many.
        calls: u32,
    },
    /// Say what becomes of nodes, by [`ToSupervisor`], for as long as the connection is there.
    Spread {
        /// Places with the names by which the user knows them.
        nodes: Vec<(Place, String)>,
        /// The job's environment, which ssh gets.
        environment: Vec<Vec<u8>>,
    },
    /// Say how these nodes are; answered by [`Answer::Nodes`].
    Nodes {
        /// Places with the names by which the user knows them.
        nodes: Vec<(Place, String)>,
        /// The client's environment, which ssh gets.
        environment: Vec<Vec<u8>>,
        /// Those that have not answered by then are unreachable.
        time_max: Duration,
    },
    /// Wait until there is room for a job; answered by [`Answer::Turn`] each time its place changes.
    Queue(Box<Wish>),
    /// Change the queue, and say what waits; answered by [`Answer::Queue`].
    ChangeQueue {
        /// The process that waits.
        pid: u32,
        /// What is to become of it.
        change: Change,
    },
    /// Move a process to a node, or home; answered by some [`Answer::Moving`] and one [`Answer::Moved`]. Who goes away before that wants it to stay.
    Move {
        /// Which process.
        pid: u32,
        /// Accept a CPU that lacks features.
        force: bool,
        /// Where to; `None`: home.
        place: Option<Place>,
        /// Where to, as the user said.
        place_name: String,
        /// The client's environment, which ssh gets.
        environment: Vec<Vec<u8>>,
    },
    /// End; answered by [`Answer::Ending`], [`Answer::Busy`] or [`Answer::Holds`].
    Stop {
        /// Even if processes are afield.
        force: bool,
    },
}

/// Most sessions with one place.
pub const WORLDS_MAX: u32 = 4;

/// A job.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct RunRequest {
    /// Where.
    pub place: Place,
    /// Where, as the user said.
    pub place_name: String,
    /// The user has said so for this job, not for all.
    pub is_named: bool,
    /// The place is one of so many that a command gives, and the job may go to any.
    pub instances: u32,
    /// Which of the sessions with that place: 0, or a further one, for a job whose pid is taken in those before.
    pub world: u32,
    /// The supervisor that has sent it, if it is the program of a job that is spread.
    pub supervisor: Option<u32>,
    /// Report calls that are not supported.
    pub verbose: bool,
    /// Stay on the node: calls that are possible only at home fail.
    pub stay: bool,
    /// It can begin at home instead, and have its programs go to the node.
    pub may_begin_here: bool,
    /// It can begin below a supervisor of its own instead.
    pub may_have_parent: bool,
    /// It has: the channel on which that hears of what comes home follows, in a frame without contents.
    pub parent: Option<ParentSupervisor>,
    /// No path leads to its working directory: a descriptor of it comes along.
    pub directory: bool,
    /// What. The pid is not looked at (the kernel says whose the socket is), and handles are numbered from zero; the
    /// agent puts real ones in their place.
    pub spawn: Spawn,
}

/// The agent's answer to a client.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum Answer {
    /// Processes that are afield.
    Processes(Vec<Process>),
    /// What a process and its job have waited for, if there is such a process.
    Explained(Option<Box<Explained>>),
    /// Links to nodes.
    Links(Vec<Link>),
    /// The agent itself.
    Status(Status),
    /// Where the time of each call went, or why there was none.
    Measured(Result<Vec<Measured>, String>),
    /// How nodes are, in the order in which they were asked about.
    Nodes(Vec<NodeState>),
    /// What becomes of a job that waits.
    Turn(Turn),
    /// What waits; `None` if there is no such process.
    Queue(Option<Vec<Queued>>),
    /// How a move goes.
    Moving(Progress),
    /// The process has been moved, or why it is where it was.
    Moved(Result<Moved, String>),
    /// It ends now: the connection is closed when it has.
    Ending,
    /// It does not end: so many processes are afield.
    Busy(u32),
    /// It does not end: so many locks, services and messages would be lost.
    Holds(u32),
}

/// Agent to the supervisor of a job that is spread.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum ToSupervisor {
    /// How a node is, or why it cannot be used.
    Node {
        /// Its place in the request.
        index: u32,
        /// What is the case.
        state: Result<Capacity, String>,
    },
    /// CPU time that processes have used so far which the supervisor has sent to a node.
    Computing(Vec<(u32, Duration)>),
    /// A program that the supervisor has sent to a node is about to end there.
    Used(Used),
    /// The process of such a program is at home again, and goes on there.
    Returned(u32),
    /// The program of this process, or of a descendant, has hit an instruction that its node lacks.
    MissingInstruction(u32),
    /// The program of this process, or of a descendant, has to come home to share memory or IPC objects.
    Shares(u32),
    /// A process on a node is about to exit, and its parent is at home.
    Charge {
        /// Pid and start time of the process, then of each ancestor.
        lineage: Vec<(u32, u64)>,
        /// Includes the children that it has reaped.
        usage: Usage,
    },
}

/// How a node is that can be used.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct Capacity {
    /// How the node's CPU compares with home's.
    pub cpu: afield_sched::CpuMatch,
    /// CPUs that programs may use there.
    pub cpus: u32,
    /// The shortest round trip on the link, where it is measured: later ones have waited for what else was sent.
    pub round_trip: Option<Duration>,
    /// How loaded it is, once it has said so.
    pub load: Option<Load>,
    /// Speed of home's CPUs, by the same measure.
    pub home_speed: f64,
}

/// What a program has used on a node, without its children.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct Used {
    /// Its process.
    pub pid: u32,
    /// CPU time.
    pub cpu: Duration,
    /// Largest resident set.
    pub memory_bytes: u64,
    /// Round trips to home.
    pub home_calls: u64,
    /// Bytes exchanged with home.
    pub home_bytes: u64,
    /// One of its descendants has executed a program.
    pub executes: bool,
}

/// Agent to deputy. The frame's `id` is zero unless said otherwise.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum ToDeputy {
    /// This program is being copied to the node: bytes sent, and of how many. Goes ahead of the answer to a request.
    Copying {
        /// So far.
        sent: u64,
        /// In all.
        total: u64,
    },
    /// The job is about to start on the node. Its handles are numbered from `handle_first`.
    Accepted {
        /// What handle zero of the request is now.
        handle_first: u64,
    },
    /// The job cannot be had; the text says why. Nothing follows.
    Refused(String),
    /// As [`Refused`](Self::Refused), and because ssh would have to ask the user something, which the agent cannot.
    Asks(String),
    /// Who asks is a guest, and computes where the job is to compute: it can execute the program itself. Nothing follows.
    Here,
    /// The job is better off at home: the last time it has lost so much there by waiting. Nothing follows.
    BeginHere {
        /// What it has lost.
        lost: Duration,
    },
    /// The job could not come home from its node, but for [one with a parent](RunRequest::parent) that may trace it. Nothing follows.
    BeginBelow {
        /// The node, which has been chosen by now.
        place: Place,
        /// The same, as the user knows it.
        place_name: String,
    },
    /// The guest was started, or why not.
    Spawned(Result<(), SpawnError>),
    /// Fork; answered by [`FromDeputy::Forked`] (same `id`).
    Fork {
        /// Signal for the parent when the child ends.
        exit_signal: u32,
        /// The child becomes the caller's sibling.
        sibling: bool,
    },
    /// Make a deputy for a later child; answered by [`FromDeputy::Spare`] (same `id`).
    Prepare,
    /// To such a spare: its guest has been forked. What it inherits comes from its parent.
    Begin,
    /// The guest has forked, and this spare is the child's deputy; answered by [`FromDeputy::Settled`].
    Activate {
        /// The child.
        pid: u32,
    },
    /// End this spare without a trace.
    EndSpare {
        /// Which.
        pid: u32,
    },
    /// End all spares without a trace.
    EndSpares,
    /// A child has made this one as its sibling.
    Born {
        /// The new child.
        pid: u32,
    },
    /// End that child without a trace.
    Unfork {
        /// The child.
        pid: u32,
    },
    /// The guest is another program now.
    Exec {
        /// Command name.
        name: Vec<u8>,
        /// NUL-separated arguments.
        arguments: Vec<u8>,
        /// The effective, permitted and inheritable capabilities that this leaves, if not those that there were.
        capabilities: Option<[u64; 3]>,
    },
    /// The guest ignores a signal from now on, or no longer does.
    Ignores {
        /// Which: one that stops.
        signal: u32,
        /// Whether it does.
        ignored: bool,
    },
    /// The guest changed its command name.
    Name(Vec<u8>),
    /// The guest has written over its arguments; they are NUL-separated.
    Title(Vec<u8>),
    /// The thread that has made the guest has ended, and others of its process go on.
    Deserted,
    /// Die like this (a wait status).
    Exit {
        /// As of `waitpid`.
        status: i32,
    },
    /// Stop with this signal; answered by [`FromDeputy::Released`].
    Stop {
        /// The signal.
        signal: u32,
        /// The pid that may trace the stopped deputy, to move its guest.
        agent: u32,
    },
    /// What a child, which is about to end, has used with all whom it has waited for.
    ChildUsage {
        /// The child.
        pid: u32,
        /// Its use of resources.
        usage: Usage,
    },
    /// This child is no deputy any more, but the program itself: only home's kernel knows what it uses.
    ChildIsHome {
        /// The child.
        pid: u32,
    },
    /// The guest has been told what has become of this child, which is about to end; answered by [`FromDeputy::Reaped`].
    Reap {
        /// The child.
        pid: u32,
    },
    /// With a descriptor (`O_PATH`) of a file: open it; answered as the handle operation `id`.
    Open {
        /// What its handle is to be.
        handle: u64,
        /// Open flags.
        flags: u32,
        /// Where, unless it is negative.
        offset: i64,
        /// The descriptor is of an open file, with its locks, and is to be used itself.
        is_open: bool,
    },
    /// With a descriptor: this is the guest's working directory now.
    Directory,
    /// With a descriptor: the memory that the node shares. Operations that have their contents there follow.
    Area,
    /// A record lock, answered by [`FromDeputy::Locked`] (same `id`). With the file's descriptor if it says so.
    Lock(LockRequest),
    /// The process closed a descriptor of that file: its record locks on it go. Answered by [`FromDeputy::Unlocked`]
    /// (same `id`).
    Unlock {
        /// The file.
        node: u64,
    },
    /// The guest is on another node, where the files on which it may have record locks have these numbers: former and present ones.
    LocksMoved(Vec<(u64, u64)>),
    /// Give the agent a copy of this object; answered by [`FromDeputy::Shared`] (same `id`).
    Share {
        /// The object.
        handle: u64,
    },
    /// The same of a connection that the agent tells the node of from now on; answered by [`FromDeputy::ReadAhead`], or
    /// [`FromDeputy::Shared`] if it is closed.
    ReadAhead {
        /// The object.
        handle: u64,
    },
    /// With a descriptor: the guest has got this object from another one.
    Take {
        /// Its handle.
        handle: u64,
    },
    /// Say when all that was told before is done; answered by [`FromDeputy::Done`] (same `id`).
    Finish,
    /// What the guest has open has changed.
    Descriptors(Vec<DescriptorChange>),
    /// Answer to [`FromDeputy::Reach`]: with a descriptor (`O_PATH`) of that file if there is one.
    Reached(bool),
    /// With a descriptor (`O_PATH`) of a file that the guest, which comes home, has open or has mapped.
    ReturnFile,
    /// The guest comes home: open what it has; answered by [`FromDeputy::Prepared`].
    Return(Box<Luggage>),
    /// Become the guest's program.
    Become,
    /// The guest stays where it is after all.
    Remain,
    /// Tell the user.
    Notice(String),
    /// Tell the user on the job's terminal, if it has one.
    Contact(String),
    /// The session is over: say so and end. A job that has not been [`Spawned`](Self::Spawned) may be asked for again.
    Gone(String),
}

/// A POSIX record lock to take, test or drop.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct LockRequest {
    /// The file, by the node id of the file service.
    pub node: u64,
    /// Its access mode (`O_ACCMODE`): a file may be open in several.
    pub access: u32,
    /// The descriptor comes along, because the deputy does not have it yet. (To close one more would drop all locks.)
    pub descriptor: bool,
    /// Test only.
    pub test: bool,
    /// Wait until it can be had.
    pub wait: bool,
    /// Which lock.
    pub record: LockRecord,
}

/// The fields of a `struct flock` of whence `SEEK_SET`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct LockRecord {
    /// `F_RDLCK`, `F_WRLCK` or `F_UNLCK`.
    pub kind: i16,
    /// First byte.
    pub start: i64,
    /// Bytes; 0: to the end of the file.
    pub length: i64,
    /// Whose it is.
    pub pid: i32,
}

impl LockRecord {
    /// From the kernel's structure.
    pub fn from_kernel(record: &libc::flock) -> Self {
        Self {
            kind: record.l_type,
            start: record.l_start,
            length: record.l_len,
            pid: record.l_pid,
        }
    }

    /// The kernel's structure.
    pub fn to_kernel(self) -> libc::flock {
        libc::flock {
            l_type: self.kind,
            l_whence: libc::SEEK_SET as i16,
            l_start: self.start,
            l_len: self.length,
            l_pid: self.pid,
        }
    }
}

/// Deputy to agent. The frame's `id` is zero unless said otherwise.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum FromDeputy {
    /// Answer to [`ToDeputy::Fork`] (same `id`), on success with the agent's end of the child's channel.
    Forked(Result<u32, i32>),
    /// Answer to [`ToDeputy::Prepare`] (same `id`), on success with the agent's end of the spare's channel.
    Spare(Result<u32, i32>),
    /// Answer to [`ToDeputy::Activate`], behind all signals that came before.
    Settled {
        /// The child.
        pid: u32,
    },
    /// The first message. With a descriptor (`eventfd`, a semaphore): it counts there before it takes signals, and what has become ready.
    Announces,
    /// A signal arrived; the kernel's `siginfo_t`.
    Signal(Vec<u8>),
    /// All that it took when it counted last has been told.
    Told,
    /// The guest begins to poll home objects. With a descriptor, readable when one has become ready and the deputy has not taken that.
    Watches,
    /// It has been stopped and runs again.
    Released,
    /// A watched home object has become ready.
    Ready {
        /// The object.
        handle: u64,
        /// For what: `POLL*`.
        events: u32,
        /// At which look.
        look: u32,
    },
    /// Answer to [`ToDeputy::Share`] (same `id`), on success with the object's descriptor.
    Shared(Result<(), i32>),
    /// The guest has a connection of TCP or UNIX sockets, or is making one; this goes ahead of the answer by which it learns of that.
    Connected {
        /// The object.
        handle: u64,
        /// Where it begins, if it is one of TCP.
        local: Option<SocketAddr>,
        /// The guest has made it itself, so that nobody else has it.
        own: bool,
    },
    /// The job has this object from others: a pipe, or a terminal or regular file that it may write.
    Inherited {
        /// The object.
        handle: u64,
    },
    /// Answer to [`ToDeputy::ReadAhead`] (same `id`), with the connection's descriptor: what had happened when the deputy ceased to watch it.
    ReadAhead(Course),
    /// Answer to [`ToDeputy::Lock`] (same `id`): what was found, or the errno.
    Locked(Result<LockRecord, i32>),
    /// Answer to [`ToDeputy::Unlock`] (same `id`).
    Unlocked,
    /// Give a way to this file of the file service, which the guest has open; answered by [`ToDeputy::Reached`]. One at a time.
    Reach {
        /// The file.
        node: u64,
    },
    /// The guest has waited for this child, whose use of resources now counts as its own.
    Reaped {
        /// The child.
        pid: u32,
    },
    /// Answer to [`ToDeputy::Return`]: everything is there, or why not. A child of this pid can show that the program can be made of it; with the descriptor of a channel to it.
    Prepared(Result<Box<afield_image::Credentials>, String>),
    /// Answer to [`ToDeputy::Finish`].
    Done,
    /// Something odd for the agent's log.
    Log(String),
}

impl FromDeputy {
    /// Whether a descriptor comes along.
    pub fn has_descriptor(&self) -> bool {
        matches!(
            self,
            Self::Forked(Ok(_))
                | Self::Spare(Ok(_))
                | Self::Shared(Ok(()))
                | Self::ReadAhead(_)
                | Self::Announces
                | Self::Watches
                | Self::Prepared(Ok(_))
        )
    }
}
