//! Checks and recreates the descriptors of a moving process, by the same rules at home and on nodes.
//!
//! This crate never uses a link.
//!
//! # Differences from Linux
//!
//! A process cannot leave home while the next message in one of its sockets carries an `epoll` instance, a signalfd, a socket with
//! queued descriptors of its own, or a descriptor of a refused type. The move is also refused if descriptors are queued in a socket that
//! has `SO_PEEK_OFF`, `SO_PASSPIDFD` or a pending error. Those in later messages, or in connections that have not been accepted,
//! behave like any that are received on a node.
//!
//! A pipe moves with the process if the process holds both ends, no other process that you can inspect holds
//! either end or has descriptors to receive, and you can inspect the process's parent and descendants. Executing a mapped memfd fails with
//! `ETXTBSY` if a member of its group that had no descriptor of it reached the node first.
//!
//! An `EPOLLONESHOT` registration that has fired can still report a
//! hang-up or an error if its file was neither readable nor writable during the move.
//!
//! A process that moves home has extra descriptors for each file on which it holds record locks, because
//! closing any descriptor of the file would release them. The move is refused if the process needs one of
//! these descriptor numbers. Record locks on a file that stays at home are not released by closing a
//! duplicate, or by closing a descriptor that was opened on a node and never used for locking.
//!
//! Regular files that a process opened at home are cached on its node, up to `FILES_MAX` in the agent's
//! `open_files::private`, if they have a name and are neither locked, mapped for writing, shared with another
//! process nor a standard stream. If afield cannot inspect a related process, such as `sshd`, they also need
//! `O_CLOEXEC`. A pipe or memfd that moves gets a new inode number.
//!
//! Any queued descriptor could refer to the process's pipes and files, so these then stay at home, and a move
//! from a node waits if the socket belongs to the same job.
//!
//! `F_GETFL` may omit `O_NOFOLLOW` for a file that has been moved or passed to another machine. After a group has
//! moved, an `epoll` instance stops watching a file at home when the guest that has registered it closes it. A watcher
//! can get an early `IN_CLOSE_WRITE` when a guest leaves a node, if guests map, lock or have several writers of the
//! file. Between nodes, it also can if the job can run again or has layers.

pub mod capture;
pub mod open_files;
pub mod recreate;
