//! Interfaces to the Linux kernel that both home and nodes use.
//!
//! They cover `/proc`, cgroups, types of file systems, pidfds, ptrace, call injection, seccomp and atomic writes of files. Registers, call
//! numbers and CPU features are in `arch`. This crate never assumes that a name is UTF-8.

pub mod arch;
pub mod atomic_file;
pub mod cgroup;
mod errno;
pub mod file_systems;
mod ids;
pub mod inject;
mod limit;
pub mod machine;
pub mod own_files;
mod pid;
pub mod pidfd;
pub mod proc;
pub mod routes;
pub mod seccomp;
mod sys;
mod timer;
pub mod xdg;

pub use errno::Errno;
pub use ids::{ThreadFd, UserIds};
pub use limit::Limit;
pub use pid::Pid;
pub use sys::{
    clone, features, kcmp, lease, memory, owner, process, ptrace, quota, same_file, scatter, socket_options,
};
pub use timer::Timer;
