//! Computes and enforces the limits on what jobs and untrusted nodes may access at home. Home's file server
//! checks FUSE requests itself; this crate checks other requests, such as forwarded system calls.
//!
//! 1. Layers in the file service check each file request, including prefetching.
//! 2. The agent denies each other request unless it is on a list. It resolves paths through the same layers and gives
//!    the deputy a descriptor instead.
//! 3. Deputies run under Landlock. They cannot execute programs or open files outside the granted trees, `/proc`,
//!    `/dev`, the temporary directories and the runtime directory. Without network access, they cannot use TCP (Linux
//!    6.7) or abstract sockets (6.12).
//!
//! A spread job's processes at home are confined by mount, IPC and network namespaces, Landlock and a seccomp filter
//! (`jail`). They reach the agent only through a socket on which they can start programs on the job's nodes, with the
//! job's grant.
//!
//! [`copies`] writes the files of a volume at home, within the same limits.
//!
//! # Differences from Linux
//!
//! In a confined job, `sethostname` and `vhangup` fail, and the attributes of an inherited file can be
//! changed only through a writable descriptor. Peers of a socket in a scratch or encrypted directory see an
//! address in `/proc/self/fd`. After a crash, the node's `core_pattern` applies, and a parent at home does
//! not see the flag for a core dump.
//!
//! Inherited files can be reopened only in the same access mode.

#[cfg(test)]
#[macro_use(test)]
extern crate afield_runner;
#[cfg(test)]
use afield_runner::main;

pub mod copies;
pub mod files;
pub mod grant;
pub mod jail;
pub mod kernel;
pub mod no_follow;
pub mod paths;
pub mod processes;
pub mod program;
pub mod repositories;
pub mod requests;
pub mod targets;

pub use repositories::syntax::git as parse_git_configuration;
