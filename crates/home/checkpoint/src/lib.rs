//! Checkpoint files, and restoring processes from them.
//!
//! This crate never stops a running process or uses a link.
//!
//! A migration leaves a process's open files with its deputy. A checkpoint must outlive the deputy and home's
//! kernel, so it also describes the open files. The agent stops the processes and passes their descriptors to
//! a [`StateRecorder`], which produces the [`State`]. A [`Writer`] stores this state together with the memory.
//! [`restore`] runs in the restoring command, and needs the agent only to reach a node.
//!
//! # Differences from Linux
//!
//! A restored process continues even if it was stopped. Pseudo-terminals get other names, and lose changed
//! control characters. A removed file that is open for writing is reopened by another hard link only if that
//! is in the same directory; otherwise the checkpoint warns.
//!
//! A TCP connection among the saved processes is lost if it had unsent data, over 256 KiB unread, an urgent byte,
//! or unread data and `SO_PEEK_OFF`. `SO_REUSEPORT` always causes a warning, because its group may have a program.
//!
//! Standard error is treated like a terminal if that of `afield restore` is the same file, which lets a
//! requeued batch job continue in its emptied log.
//!
//! A checkpoint is refused while unread data cannot be copied exactly, or without disturbing another process:
//!
//! * A FIFO, or a pipe that another process has open, has data but no reader.
//! * A socket pair has messages and a closed peer or a pending error, or an empty message at which an earlier
//!   checkpoint has peeked.
//! * A socket pair has an urgent byte.
//! * A socket pair has several messages, and a process that is not saved may have it open.
//!
//! Socket options are set again, except TCP's tuning, such as its congestion control or MPTCP. Those that need
//! privileges, or that Linux does not reveal, are lost with a warning, which UDP over IPv6 always causes. A packet
//! filter prevents the checkpoint, and a connection with kernel TLS is lost. A restored socket silently loses its own
//! IPsec policy, and `SO_INQ` unless it had unread data. A restored UNIX connection has no name and another
//! `SO_PEERCRED`, and a datagram pair forgets a `shutdown` for writing.
//!
//! A recreated unlinked file that is mapped becomes private, and cannot be linked. Pseudo-terminals lose unread data,
//! with a warning. Reading a lost pipe or standard input fails with `ENOTCONN`, and writing with `EPIPE`. A restored
//! script must signal its group with `kill 0` rather than `kill -- -$$`.

mod channels;
mod container;
mod copies;
mod error;
mod locks;
mod programs;
mod read_watch;
mod reading;
mod record;
pub mod restore;
mod socket_options;
mod sockets;
mod state;
mod sys;
mod terminal;
#[cfg(test)]
mod tests;
mod ties;
pub mod tree;

pub use container::{FileError, Reader, Writer};
pub use error::Error;
pub use programs::Programs;
pub use read_watch::ReadWatch;
pub use reading::Checkpoint;
pub use record::{Digests, StateRecorder};
pub use state::{MemoryRecords, Process, State};
