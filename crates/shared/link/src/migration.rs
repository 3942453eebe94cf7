//! Messages for moving a guest between nodes while its deputy stays in place.
//!
//! The source stops the guest and describes its state ([`Node::depart`](crate::control::Node::depart)), home
//! fills in the parts that only it knows, and the target creates an identical process
//! ([`Node::arrive`](crate::control::Node::arrive)). Memory follows in chunks, sent as separate frames
//! ([`Kind::Memory`](crate::frame::Kind::Memory)) because marshalling would copy them several times.

use afield_linux::{Errno, Pid};
use serde::{Deserialize, Serialize};

use crate::wire::{Inherited, Spawn, plain_error};

/// The user-facing reason that a guest cannot be moved.
#[derive(Debug, Clone, Serialize, Deserialize, PartialEq, Eq, thiserror::Error)]
#[error("{why}")]
pub struct Refusal {
    pub why: String,
    /// Whether retrying the move soon may succeed. Set if the guest is in a transient state, such as forking.
    pub is_temporary: bool,
    /// Set if afield cannot tell whether the reason for refusing the move will go away. Home then retries the
    /// move, but only briefly.
    #[serde(skip)]
    pub may_be_temporary: bool,
}

impl Refusal {
    /// Creates an error saying that a guest cannot be moved, and that retrying will not help.
    pub fn new(why: impl Into<String>) -> Self {
        Self {
            why: why.into(),
            is_temporary: false,
            may_be_temporary: false,
        }
    }

    /// Creates an error saying that a guest cannot be moved now, but that a retry may succeed.
    pub fn temporary(why: impl Into<String>) -> Self {
        Self {
            is_temporary: true,
            ..Self::new(why)
        }
    }
}

impl From<String> for Refusal {
    fn from(why: String) -> Self {
        Self::new(why)
    }
}

impl From<Refusal> for String {
    fn from(refusal: Refusal) -> Self {
        refusal.why
    }
}

impl From<&str> for Refusal {
    fn from(why: &str) -> Self {
        Self::new(why)
    }
}

impl From<std::io::Error> for Refusal {
    fn from(error: std::io::Error) -> Self {
        Self::new(plain_error(Errno::from(&error)))
    }
}

/// A step in swapping a [stopped](crate::control::Node::depart) guest's memory out to home's disk and back.
#[derive(Debug, Clone, Copy, Serialize, Deserialize, PartialEq, Eq)]
pub enum SwapStep {
    /// Start swapping the guest's memory out to home's disk. Home then fetches that memory by calling
    /// [`pages`](crate::control::Node::pages).
    Save,
    /// Free the stopped guest's memory on the node, now that it is swapped out to home's disk. The guest can
    /// still migrate while it is swapped out.
    Release,
    /// Resume the guest. Home has sent all of the swapped-out memory back to the node.
    Resume,
}

/// Maximum size of a memory chunk. Several chunks fit in a link's send queue, which keeps the link busy.
pub const CHUNK_BYTES_MAX: usize = 256 << 10;

/// Maximum size of a memory frame: one chunk plus the addresses of its pages.
pub const FRAME_BYTES_MAX: usize = CHUNK_BYTES_MAX + (16 << 10);

/// Maximum number of chunks of a migrating guest's memory that may be in flight between home and a node.
pub const CHUNKS_IN_FLIGHT_MAX: usize = 32;

/// A directory, signalfd or `epoll` instance that other processes may share, and that can move only if they all do.
#[derive(Debug, Clone, Serialize, Deserialize, PartialEq, Eq)]
pub struct Tie {
    pub number: u32,
    /// The other processes, each with its lowest descriptor of the object. Empty if the object cannot move even with them.
    pub holders: Vec<(Pid, u32)>,
    /// Whether this process's description suffices to recreate the object.
    pub is_whole: bool,
    /// The error if the object cannot move.
    pub refusal: Refusal,
}

/// A guest whose pre-copy has begun.
#[derive(Debug, Clone, Serialize, Deserialize, PartialEq, Eq)]
pub struct PrecopyStart {
    pub guest: MovedGuest,
    /// For how long the guest was stopped to describe it.
    pub pause_ns: u64,
}

/// A moving guest's complete state, except for its memory contents.
#[derive(Debug, Clone, Serialize, Deserialize, PartialEq, Eq)]
pub struct MovedGuest {
    /// The parameters for creating the guest's process on the target node. The source supplies the pid,
    /// descriptors, umask and resource limits. Home adds the working directory and the user and group ids.
    /// The program, arguments and environment are omitted, because they travel with the guest's memory.
    pub spawn: Spawn,
    /// Descriptors that are closed on `execve`.
    pub closed_on_execve: Vec<u32>,
    /// Set by the source, and resolved by home.
    pub ties: Vec<Tie>,
    /// The files at home that the guest has mapped, each an [`Inherited::File`]. They are in the same order
    /// as the file list of the process image.
    pub mapped: Vec<Inherited>,
    /// Pids of guests that may share memory. The meaning depends on the direction of the message:
    ///
    /// * From the source node: the guest's own pid if it may share memory. Home must then call
    ///   [`Node::shared`](crate::control::Node::shared).
    /// * To the target node: the guests that move with this one and were created there before it.
    pub sharers: Vec<Pid>,
    /// The guest's descriptors for files on which it may hold POSIX record locks. They are tracked because
    /// closing one of them releases the locks on its file.
    pub locked: Vec<u32>,
    /// Whether the guest ignores `SIGCHLD`, and its `sigaction` flags for that signal. Home's kernel needs
    /// only these parts of the disposition.
    pub sigchld_disposition: (bool, u32),
    /// Whether the guest might have set a parent-death signal (`PR_SET_PDEATHSIG`).
    pub death_signal: bool,
    /// The checkpoint of the guest's threads and memory mappings, encoded by `afield-image`.
    #[serde(with = "serde_bytes")]
    pub image: Vec<u8>,
}
