//! A guest on its way from one node to another, while its deputy stays.
//!
//! The source stops it ([`Node::depart`](crate::control::Node::depart)) and says what it is; home puts in what only home knows, and the target makes a process that is the
//! same ([`Node::arrive`](crate::control::Node::arrive)). What is in its memory follows in pieces, which are frames of their own
//! ([`Kind::Memory`](crate::frame::Kind::Memory)): marshalling them would copy them several times.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::wire::{Inherited, Spawn, plain_error};

/// Why a guest cannot be moved, for its user.
#[derive(Debug, Clone, Serialize, Deserialize, PartialEq, Eq, thiserror::Error)]
#[error("{why}")]
pub struct Refusal {
    pub why: String,
    /// The guest is in the middle of something, such as making a process: it may be movable in a moment.
    pub is_temporary: bool,
}

impl Refusal {
    /// One that lasts.
    pub fn new(why: impl Into<String>) -> Self {
        Self {
            why: why.into(),
            is_temporary: false,
        }
    }

    /// One after which trying again is worth it.
    pub fn temporary(why: impl Into<String>) -> Self {
        Self {
            why: why.into(),
            is_temporary: true,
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
        Self::new(plain_error(error.raw_os_error().unwrap_or(libc::EIO)))
    }
}

/// Most bytes of memory that go in one piece. Several of them fit into what a link lets wait, so that it never runs dry.
pub const PIECE_BYTES_MAX: usize = 256 << 10;

/// Most bytes of a frame with a piece: it also says where the pages belong.
pub const FRAME_BYTES_MAX: usize = PIECE_BYTES_MAX + (16 << 10);

/// Pieces that are on their way at a time, at most.
pub const PIECES_MAX: usize = 32;

/// A guest's connection to a mailbox, as its nodes know it.
#[derive(Debug, Clone, Serialize, Deserialize, PartialEq, Eq)]
pub struct MailConnection {
    pub handle: u64,
    /// `NAME/ROLE`.
    pub place: String,
    /// How many messages the guest has written and read.
    pub written: u64,
    pub read: u64,
    /// Calls on it wait; reads for so long (`SO_RCVTIMEO`).
    pub waits: bool,
    pub limit: Option<Duration>,
}

/// Everything of a guest but the contents of its memory.
#[derive(Debug, Clone, Serialize, Deserialize, PartialEq, Eq)]
pub struct MovedGuest {
    /// Its pid, descriptors, umask and limits. The working directory and the ids are home's to fill in; program, arguments and environment are in the memory.
    pub spawn: Spawn,
    /// Descriptors that are closed on `execve`.
    pub closed_on_execve: Vec<u32>,
    /// Files of home's tree that it has mapped, in the image's order ([`Inherited::File`]).
    pub mapped: Vec<Inherited>,
    /// From the source: its own pid if it may share memory, so that [`Node::shared`](crate::control::Node::shared) has to follow. For the
    /// target: the members of its group that were created before it.
    pub sharers: Vec<u32>,
    /// Descriptors of files on which it may have record locks, which end when one of them is closed.
    pub locked: Vec<u32>,
    /// What home's kernel looks at of its disposition of `SIGCHLD`: whether it is ignored, and its flags.
    pub of_children: (bool, u32),
    /// It may want to hear when its parent ends.
    pub death_signal: bool,
    /// Its connections to mailboxes, whose messages need not pass home.
    pub mailboxes: Vec<MailConnection>,
    /// Threads and mappings, as `afield-image` has them.
    #[serde(with = "serde_bytes")]
    pub image: Vec<u8>,
}
