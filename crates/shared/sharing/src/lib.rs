//! Migration of shared memory. Home and node use the same code, each on its own `/proc`.
//!
//! This crate never uses a link or stops a process.
//!
//! Atomic operations and futexes work only within one kernel, so processes that share memory form a *group*
//! that moves as a whole ([`Survey`]). There are two kinds of shared object:
//!
//! * A **file** stays at home. The target reopens it, so all members map one inode.
//! * **Memory** (a memfd, or a shared anonymous mapping) exists only in the source's kernel. The target
//!   creates a memfd ([`MemoryFiles`]), and one member sends the contents.
//!
//! The semaphores of a spread job form no group ([`Survey::leave_semaphores`]).
//!
//! Descriptors of these objects move with the group ([`Survey::describe`]) instead of staying with the
//! deputy. A descriptor that the deputy holds appears on the node as a separate inode, so a later `mmap` of
//! it would not share pages with the existing mappings.
//!
//! Only a single process without a descriptor of a mapped memfd is pre-copied. A memfd that a process at home
//! shares with a guest keeps that process at home. At home, a group has only processes that the user may
//! inspect. The descriptor of a file that is locked, or not yet mapped, stays with the deputy.
//!
//! For a memfd or a file in `/dev/shm`, a group also includes the processes that have the file open and, while it has a
//! name, their descendants. After a group's move, the pipes and sockets between its members pass through home.

mod address_space;
mod descriptors;
mod memory_files;
mod procfs;
mod readers;
mod semaphores;
mod survey;
mod system_v;

pub use address_space::check_address_space;
pub use memory_files::{MemoryFiles, borrow, mapped_memory, pending_attributes, set_attributes};
pub use procfs::{Object, OpenFile, may_share};
pub use readers::read_mappings;
pub use survey::{Process, Survey};
pub use system_v::check_system_v;
