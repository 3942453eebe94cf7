//! What home and node ask of each other, apart from what guests' calls make them ask.
//!
//! Calls and their replies are frames of kind `Control` on the link and keep their place among all others: what one thread sends
//! is heard in the order in which it was sent. The link delivers exactly once as long as the session lasts, so a `maybe`
//! operation is executed once unless the session ends.

use std::net::SocketAddr;

use afield_abi::arch::native::cpu::Features;
use afield_rpc::endpoint::Connection;
use afield_rpc::stages::Served;
use afield_rpc::{CallError, interface};
use serde::{Deserialize, Serialize};

use crate::frame::{FrameError, Kind};
use crate::moving::{MovedGuest, Refusal};
use crate::secure::Fingerprint;
use crate::sharing::{SharedDescriptors, Sharers};
use crate::stream::{LinkError, Writer};
use crate::wire::{MountPoint, Spawn, SpawnError, Usage};

/// What a node can be asked to do.
#[interface(name = "afield.node", version = 12)]
pub trait Node {
    /// Starts a guest. Answered when the program has been executed, ahead of anything that it does, or cannot be.
    #[at_most_once]
    #[later]
    fn start(&self, spawn: Spawn) -> Result<(), SpawnError>;
    /// Home's file systems are mounted here now, as [`Hello`](crate::wire::Hello) had it: jobs that are started from now on see
    /// them so. A file system keeps its number as long as it is mounted.
    #[maybe]
    fn mounts(&self, points: Vec<MountPoint>);
    /// From now on not all guests of the home's own user may do the same (capabilities): what one has learned of files need not hold for another.
    #[maybe]
    fn rights_differ(&self);
    /// A signal arrived at the deputy. `info` is the kernel's `siginfo_t`, 128 bytes.
    #[maybe]
    fn signal(&self, pid: u32, info: Vec<u8>);
    /// The deputy is gone: end the guest at once. Nobody waits for its status.
    #[maybe]
    fn kill(&self, pid: u32);
    /// Home has a deputy ready for the next child of `parent`, which is a guest or itself such a *spare*. The node may fork with this pid
    /// without asking, and says so ([`Home::forked`]).
    #[maybe]
    fn spare(&self, parent: u32, pid: u32);
    /// The spares of this guest are gone. It waits for home or is stopped, so it has not forked meanwhile.
    #[maybe]
    fn spares_end(&self, parent: u32);
    /// Home wants this guest's spares back: [`Home::unfork`] follows for each that is not used by then.
    #[maybe]
    fn recall_spares(&self, parent: u32);
    /// Answer to [`Home::forked`], behind all signals that the parent has got before.
    #[maybe]
    fn settled(&self, parent: u32, pid: u32);
    /// The deputy is stopped: the guest must not compute.
    #[maybe]
    fn hold(&self, pid: u32);
    /// The deputy runs again.
    #[maybe]
    fn release(&self, pid: u32);
    /// The deputy's priority (`nice`) is this now.
    #[maybe]
    fn priority(&self, pid: u32, nice: i8);
    /// A home object for which a poll was asked with notification by `pid` has become ready: at the deputy's look
    /// number `look` (see [`crate::wire::HandleReply::look`]) it is so for `events` (`POLL*`).
    #[maybe]
    fn ready(&self, pid: u32, handle: u64, events: u32, look: u32);
    /// A guest that [crashes](Home::crashes) does not go home: it dies here.
    #[maybe]
    fn dies(&self, pid: u32);

    /// Answers [`Home::needs_cpu`]: the guest continues here, unless it has been moved.
    #[maybe]
    fn keep_cpu(&self, pid: u32);
    /// The guests that there are, so that home can end those whose deputies are no more.
    #[at_least_once(timeout = "5s")]
    #[later]
    fn guests(&self) -> Vec<u32>;
    /// How the session is. With `stages` it also tells from now on where the time of such a call goes.
    #[at_least_once(timeout = "5s")]
    #[later]
    fn statistics(&self, stages: bool) -> Statistics;
    /// How loaded the machine is. Takes a moment if nobody has asked lately.
    #[at_least_once(timeout = "5s")]
    #[later]
    fn load(&self) -> Load;
    /// What each of this home's guests has used so far.
    #[at_least_once(timeout = "5s")]
    #[later]
    fn uses(&self) -> Vec<GuestUse>;
    /// The guests among `pids`, and all that share memory with them, directly or through others.
    #[at_least_once(timeout = "5s")]
    #[later]
    fn sharers(&self, pids: Vec<u32>) -> Sharers;
    /// Describes a guest's descriptors of shared objects, after its whole `group` has [departed](Self::depart) and before its pages are
    /// requested. The target creates the group in this order.
    #[at_most_once]
    #[later]
    fn shared(&self, pid: u32, group: Vec<u32>) -> Result<SharedDescriptors, Refusal>;
    /// The memory of a guest is to go ahead while it runs: from now on the pages that it writes are noted. Gives what it is now; of what it has open, only the files whose offset home
    /// keeps. And for how many nanoseconds it has stood still. [`stay`](Self::stay) ends it.
    #[at_most_once]
    #[later]
    fn precopy(&self, pid: u32) -> Result<(MovedGuest, u64), Refusal>;
    /// [`pages`](Self::pages) gives what the guest has written since the last round began; at first all.
    #[at_most_once]
    #[later]
    fn round(&self, pid: u32) -> Result<(), String>;
    /// A guest is to be moved to another node: it is stopped, and stays so until [`stay`](Self::stay) or [`departed`](Self::departed). An error says why it cannot be moved; it
    /// goes on then. `follows`: its memory has gone ahead, and [`pages`](Self::pages) gives the rest; after a temporary refusal this can be asked again.
    #[at_most_once]
    #[later]
    fn depart(&self, pid: u32, follows: bool) -> Result<MovedGuest, Refusal>;
    /// Sends the next piece of the memory of a guest that departs, as a frame ahead of the answer, which is its length; 0: that was all.
    #[at_most_once]
    #[later]
    fn pages(&self, pid: u32) -> Result<u32, String>;
    /// The guest is not moved after all: it goes on.
    #[maybe]
    fn stay(&self, pid: u32);
    /// The guest runs on another node: what is here of it ends, and nobody is told.
    #[maybe]
    fn departed(&self, pid: u32);
    /// Makes the process of a guest that comes from another node. It does not run yet; [`kill`](Self::kill) ends it.
    #[at_most_once(timeout = "30s")]
    #[later]
    fn arrive(&self, guest: MovedGuest) -> Result<(), String>;
    /// The same for one that goes on running elsewhere: the process has its memory, and nothing open.
    #[at_most_once(timeout = "30s")]
    #[later]
    fn prepare(&self, guest: MovedGuest) -> Result<(), String>;
    /// The guest itself comes, for which a process was [prepared](Self::prepare). After an error that is of no use any more.
    #[at_most_once(timeout = "30s")]
    #[later]
    fn renew(&self, guest: MovedGuest) -> Result<(), String>;
    /// Answered when the pieces of its memory that were sent before are in their places, or one cannot be.
    #[at_most_once]
    #[later]
    fn filled(&self, pid: u32) -> Result<(), String>;
    /// All of its memory is there: makes its threads.
    #[at_most_once(timeout = "30s")]
    #[later]
    fn complete(&self, pid: u32) -> Result<(), String>;
    /// It is here from now on, and runs.
    #[maybe]
    fn run(&self, pid: u32);
    /// A guest's connection to a mailbox is lent as this end of a circuit, whose other end has the number that differs in the last bit: messages do not pass home from
    /// [`Home::lent`] on. `way` leads to the other end; 0 if that is on this node.
    #[maybe]
    fn lend(&self, end: u64, socket: MailSocket, way: u64);
    /// Home wants it back: [`Home::returned`] follows.
    #[maybe]
    fn recall(&self, end: u64);
    /// Home has it, with all that was in it: requests that have waited for that go on.
    #[maybe]
    fn restore(&self, end: u64);
    /// The key by which other nodes of this home are to know this one's session.
    #[at_most_once]
    #[later]
    fn introduce(&self) -> Result<Fingerprint, String>;
    /// The node with this key is about to come, for what does not pass home: waits for it some seconds. Gives the place, and the key of this one.
    #[at_most_once]
    #[later]
    fn listen(&self, way: u64, from: Fingerprint) -> Result<(SocketAddr, Fingerprint), String>;
    /// Goes there.
    #[at_most_once]
    #[later]
    fn reach(&self, way: u64, at: SocketAddr, key: Fingerprint) -> Result<(), String>;
    /// The node at the other end of this way has asked home to [pass this on](Home::mark).
    #[maybe]
    fn mark(&self, way: u64, mark: u64);
}

/// What a home can be asked to do.
#[interface(name = "afield.home", version = 9)]
pub trait Home {
    /// A guest forks: the deputy of `pid` forks too. Gives the child's pid, or the errno of the failed fork.
    /// `exit_signal` is for the parent when the child ends (`SIGCHLD` as a rule, 0 for none); with `sibling` the
    /// child becomes the caller's sibling (`CLONE_PARENT`). `alone`: the guest has one thread, so that it may get [spares](Node::spare).
    #[at_most_once]
    #[later]
    fn fork(&self, pid: u32, exit_signal: u32, sibling: bool, alone: bool) -> Result<u32, i32>;
    /// A guest has forked, and its child has the pid of this [spare](Node::spare).
    #[maybe]
    fn forked(&self, parent: u32, pid: u32);
    /// A child deputy that was made for a fork, or a spare, is not needed after all: end it without a trace.
    #[maybe]
    fn unfork(&self, parent: u32, pid: u32);
    /// The guest executes another program now. `name` is the command name, at most 15 bytes; `arguments` are NUL-separated, as in
    /// `/proc/PID/cmdline`, at most 128 KiB.
    #[maybe]
    fn exec(&self, pid: u32, name: Vec<u8>, arguments: Vec<u8>);
    /// The guest changed its command name (`PR_SET_NAME` by its main thread).
    #[maybe]
    fn name(&self, pid: u32, name: Vec<u8>);
    /// The guest has written over its arguments; they are NUL-separated.
    #[maybe]
    fn title(&self, pid: u32, arguments: Vec<u8>);
    /// The guest ended with this wait status (of `waitpid`).
    #[maybe]
    fn exit(&self, pid: u32, status: i32, usage: Usage);
    /// A stop signal's default action: the deputy stops itself with it. [`Node::release`] follows when the deputy runs again
    /// (which is at once if home's kernel ignores the stop).
    #[maybe]
    fn stop(&self, pid: u32, signal: u32);
    /// A guest is about to die of a signal by which up to `core` bytes of its memory are dumped (`RLIMIT_CORE`). It waits to be taken home for that, or for
    /// [`Node::dies`].
    #[maybe]
    fn crashes(&self, pid: u32, core: u64);

    /// A guest may need another CPU. It is stopped until it has been moved, or until [`Node::keep_cpu`].
    #[maybe]
    fn needs_cpu(&self, pid: u32, need: CpuNeed);
    /// A call was refused because it is not possible afield.
    #[maybe]
    fn unsupported(&self, pid: u32, call: u32, errno: i32);
    /// A call was refused because what it was to do with something is not possible afield; `why` says with what, and what would be.
    #[maybe]
    fn refused(&self, pid: u32, call: u32, errno: i32, why: String);
    /// The thread that has made this guest has ended, and others of its process go on.
    #[maybe]
    fn deserted(&self, pid: u32);
    /// Something that the user of this guest's job should know.
    #[maybe]
    fn notice(&self, pid: u32, text: String);
    /// The node is about to end: home moves its guests elsewhere. Answered when it has tried; how many stay.
    #[at_most_once]
    #[later]
    fn vacate(&self) -> u32;
    /// The node ends the session, for this reason.
    #[maybe]
    fn farewell(&self, why: String);
    /// No guest has the object of a [`HandleOp::Share`](crate::wire::HandleOp::Share) any more.
    #[maybe]
    fn released(&self, handle: u64);
    /// Nothing but the round trip.
    #[at_least_once(timeout = "5s")]
    fn ping(&self);
    /// What the guest has open has changed since home was told last. At most [`DESCRIPTORS_TOLD`] changes, of numbers below that.
    #[maybe]
    fn descriptors(&self, pid: u32, changes: Vec<DescriptorChange>);
    /// The guest ignores a signal from now on, or no longer does: `SIGTSTP`, `SIGTTIN` or `SIGTTOU`.
    #[maybe]
    fn ignores(&self, pid: u32, signal: u32, ignored: bool);
    /// The guest `parent` has been told that its child `pid` has ended, and how. Whatever the node sends later finds that process gone.
    #[maybe]
    fn reap(&self, parent: u32, pid: u32);
    /// Guests have opened these files by answers that home had given ahead. At most [`OPENED_TOLD`], by the node ids of the file service.
    #[maybe]
    fn opened(&self, nodes: Vec<u64>);
    /// All that the guest has written to a lent connection, and is to pass home, has gone there.
    #[maybe]
    fn lent(&self, end: u64);
    /// The connection cannot be lent, or the guest does with it what only home can do: home is to take it back.
    #[maybe]
    fn give_up(&self, end: u64);
    /// What there is of the end (`Returned` of `coordination::circuits`, encoded).
    #[maybe]
    fn returned(&self, end: u64, state: Vec<u8>);
    /// The node at the other end of this way is to hear of this behind all that home has to tell it by now.
    #[maybe]
    fn mark(&self, way: u64, mark: u64);
    /// This way leads nowhere any more.
    #[maybe]
    fn part(&self, way: u64);
}

/// Why a guest may need another CPU than its node's.
#[derive(Debug, Clone, Serialize, Deserialize, PartialEq, Eq)]
pub enum CpuNeed {
    /// An instruction has raised `SIGILL`.
    Instruction {
        /// The instruction's address.
        address: u64,
        /// The features of the CPU on which the program was executed.
        origin: Features,
    },
    /// The guest has executed a program with this option, such as `-march=native`.
    NativeFlag(String),
}

/// A guest's connection to a mailbox.
#[derive(Debug, Clone, Serialize, Deserialize, PartialEq, Eq)]
pub struct MailSocket {
    /// The process that has connected.
    pub pid: u32,
    /// Where: `NAME/ROLE`.
    pub place: String,
    /// So many messages at least it has written, or read.
    pub messages: u64,
}

/// Most files of which home is told at a time that they have been opened.
pub const OPENED_TOLD: usize = 4096;

/// The numbers of the descriptors of a guest that home is told of are below this.
pub const DESCRIPTORS_TOLD: u32 = 4096;

/// In place of a descriptor's number: the file of the program that the guest executes.
pub const PROGRAM: u32 = DESCRIPTORS_TOLD;

/// A change of a guest's descriptors, for home to show.
#[derive(Debug, Clone, Copy, Serialize, Deserialize, PartialEq, Eq)]
pub struct DescriptorChange {
    /// The descriptor.
    pub number: u32,
    /// What it is now.
    pub now: Held,
}

/// What a guest has open under a number.
#[derive(Debug, Clone, Copy, Serialize, Deserialize, PartialEq, Eq)]
pub enum Held {
    /// Nothing that home has.
    Nothing,
    /// A file of home's tree, by the node id of the file service.
    File(u64),
    /// A home object, by its handle.
    Object(u64),
    /// A device that the node has as well, by the minor number of those of `/dev/mem`'s kind.
    Device(u32),
}

/// Most bytes of arguments that home is told.
pub const ARGUMENTS_BYTES_MAX: usize = 128 << 10;

/// Most bytes of a command's name, without a NUL.
pub const NAME_BYTES_MAX: usize = 15;

/// How a node's session is.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize, PartialEq, Eq)]
pub struct Statistics {
    /// Guests that there are.
    pub guests: u32,
    /// Those of them that must not compute now.
    pub held: u32,
    /// Calls that wait for home.
    pub calls: u32,
    /// The node's part of this call, if it was asked for.
    pub served: Served,
}

/// How loaded a node is, for the home that asks.
#[derive(Debug, Clone, Copy, Serialize, Deserialize, PartialEq)]
pub struct Load {
    /// CPUs that this home's guests may use.
    pub cpus: u32,
    /// How many of them others keep busy.
    pub busy: f64,
    /// How many of them this home's guests keep busy, and what serves them.
    pub used: f64,
    /// Its guests compete with the machine's other programs for CPUs, rather than getting what those leave.
    pub competes: bool,
    /// Bytes of memory that the machine has.
    pub memory_total: u64,
    /// Bytes that this home's guests can still have.
    pub memory_free: u64,
    /// This home's guests.
    pub guests: u32,
    /// Computing speed of a CPU, as [`machine::speed`](crate::machine::speed) measures it.
    pub speed: f64,
    /// What part of a CPU's time a program gets at most: less than 1 if the machine is limited to that.
    pub part: f64,
    /// Whether it takes new programs.
    pub openness: Openness,
}

impl Load {
    /// CPUs that new guests do not get because others use them.
    pub fn taken_by_others(&self) -> f64 {
        if self.competes { 0.0 } else { self.busy }
    }
}

/// What a guest has used so far.
#[derive(Debug, Clone, Copy, Serialize, Deserialize, PartialEq, Eq)]
pub struct GuestUse {
    /// Its pid.
    pub pid: u32,
    /// CPU time of all its threads, in nanoseconds.
    pub cpu_ns: u64,
    /// Bytes of memory that it has now.
    pub resident: u64,
}

/// Whether a node takes new programs.
#[derive(Debug, Clone, Copy, Serialize, Deserialize, PartialEq, Eq)]
pub enum Openness {
    /// It does.
    Open,
    /// Its owner needs it: programs are better sent elsewhere.
    OwnerBusy,
    /// It ends when those that are there have ended.
    Draining,
}

impl Connection for Writer {
    fn send(&self, message: &[u8]) -> Result<(), CallError> {
        self.write_frame(Kind::Control, 0, &[message])
            .map_err(|error| match error {
                LinkError::Frame(FrameError::TooLong(bytes)) => CallError::TooLarge(bytes),
                other => CallError::Connection(other.to_string()),
            })
    }
}
