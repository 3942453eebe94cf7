//! The syscall supervisor: handles the guests' system calls that seccomp intercepts on a node.
//!
//! This crate never depends on the FUSE server, the sandbox or the daemon. [`FuseActions`] lists what it asks of the first.
//!
//! * [`notify`]: receives the calls (`intercepted`, `receivers`); `handlers` dispatches them. A handler is a function that takes
//!   the call and the parts that it uses, and never calls back into these two modules.
//! * [`members`]: receives the calls of contained jobs instead.
//! * `descriptors` and `locate`: find the file at home behind a guest's descriptor or path.
//! * `calls`, `forward` and `forwarded`: calls executed at home, and their replies.
//! * [`waits`] and [`process_tree`]: the process tree, and waiting for children.
//! * [`sockets`]: socket messages, descriptor passing, moving pipes and sockets to home ("promotion"), and
//!   connections from the node.
//! * [`installer`]: gives guests descriptors for files and sockets that are open at home.
//! * [`segments`]: System V shared memory ids.
//! * [`SupervisorState`]: owns the parts. `traced` exposes it to the tracer ([`afield_trace`]).
//!
//! The parts are [`Calls`], [`Descriptors`] and [`sockets::Sockets`]. None refers to another. A callback gets only
//! `Calls`, and captures whatever else it needs.
//!
//! # Differences from Linux
//!
//! `docs/compatibility.md` and `docs/guarantees.md` list those that programs commonly meet or that can cost
//! data. These are the rarer ones.
//!
//! Sockets:
//!
//! | case | difference |
//! |---|---|
//! | root sends another process's credentials over a socket pair | `EPERM`; this works over sockets at home |
//! | options with pointers or descriptors (`SO_GET_FILTER`, `SO_ATTACH_BPF`, packet filter tables, packet rings, `TCP_ZEROCOPY_RECEIVE`) | `ENOPROTOOPT` |
//! | a UNIX socket addressed through a descriptor (`/proc/self/fd/3/name`) | The full path becomes the address. If it is too long for one, `getsockname` shows another descriptor number, and `sendto` fails with `ENAMETOOLONG`; `bind` and `connect` work. |
//! | `recvmmsg` with a valid buffer for the first message and an invalid one for a later message | `EFAULT`; the messages already received are lost |
//! | a datagram received into invalid memory | stays in the queue |
//! | `bind` or `connect` on one end of a socket pair; `RWF_NOWAIT` | `EOPNOTSUPP` |
//! | `io_submit` with an offset | It ignores the offset instead of failing with `ESPIPE`. |
//! | `EPOLLET` | It may report an event twice. |
//! | `fcntl(F_GETFL)` | It may show `O_LARGEFILE`. |
//! | `SO_RCVLOWAT` | A read may return fewer bytes. |
//!
//! A descriptor that is sent to a guest which closes the socket without receiving it stays open until the
//! session ends.
//!
//! Descriptors that are held at home:
//!
//! | case | difference |
//! |---|---|
//! | `tee` or `vmsplice` on a pipe | The process moves home. With `afield run --stay` the calls fail with `EINVAL` and `EBADF`. |
//! | executing the descriptor (`fexecve`, `/dev/fd/N`), such as a memfd | The process moves home. It cannot under `afield run --stay`, or as a `vfork` child that shares a pipe of the node with its parent; afield then says so, and the call fails with `EACCES`. If the call fails at home, `posix_spawn` reports success and the child exits with 127. |
//! | an `epoll` instance, a signalfd or an `io_uring` instance | The guest can pass it on but not use it: `epoll_wait` and `epoll_ctl` fail with `EINVAL`. If it arrives over a socket, afield says so on the job's standard error and in the agent's log. |
//! | `splice` without a pipe that a guest has created; `splice` from a blocking pipe into a non-blocking one, or from a blocking pipe at home into one whose read end the caller lacks; `sendfile` from a socket or terminal to a pipe from home; `sendfile` or `copy_file_range` within one open file, at its offset | `EINVAL`, after which programs fall back to `read` and `write`. `splice` moves the process home instead if it or one of its pipes has moved. |
//! | `RLIMIT_FSIZE` set by another process (`prlimit`), or by a process with its own seccomp filter | also applies to home's sockets, pipes and terminals |
//! | `splice` or `sendfile` to home's sockets, pipes and terminals under `RLIMIT_FSIZE` | may fail with `EFBIG` |
//! | closing a received directory | Its lock is released once guests have closed all received descriptors of that directory, or at the exit of one that has changed nodes. |
//! | a descriptor that was sent to a guest, but that a process at home receives, or that guest just as it moves | Reading and writing fail with `EBADF`. |
//!
//! Other calls:
//!
//! | case | difference |
//! |---|---|
//! | permissions of a POSIX message queue | They are checked against the caller's user and group, not its capabilities. The group permissions apply to all users but the owner. |
//! | `inotify` on a pipe, socket pair or memfd that a guest has created | `EOPNOTSUPP` |
//! | in a job with layers or on a restricted node: extended attributes or `inotify` on a descriptor from home; ACLs or `inotify` on an unlinked file | `EOPNOTSUPP`; ACLs are still enforced |
//! | in such a job, on a node without subordinate ids: giving an unlinked file another group | `EOPNOTSUPP` |
//! | in such a job: `linkat` of a descriptor from home | `EPERM` |
//! | the value that `times` returns | starts from home's, and advances with the node's monotonic clock |
//! | `clone3` with `set_tid`, by root | `EPERM` |
//! | root locks memory beyond `RLIMIT_MEMLOCK` | The program moves home. If it must stay, the call succeeds on a node that runs as root with `CAP_SYS_RESOURCE`. `mmap(MAP_LOCKED)` of a shared file fails with `EAGAIN`. |
//! | root, after temporarily switching to another user, accesses a System V object whose mode denies access | `EACCES` |
//! | `pidfd_send_signal` with a `/proc/PID` directory instead of a pidfd | `EBADF` |
//! | the link in `/proc/self/fd` of an open namespace | starts with `/proc/PID/ns/` |
//! | closing the master of one's own controlling terminal | `close` does not wait for home, so `SIGHUP` may arrive after it has returned |
//! | `get_robust_list` on a zombie | `ESRCH` |
//!
//! Paths may lead through `/dev/fd` and `/proc/PID`. Of a process at home, a guest can open only pipes and
//! named files in this way. `readlink` shows the former path and ` (deleted)` after a process at home has
//! renamed the file. ACLs, `inotify` and socket addresses fail with `EOPNOTSUPP` if their path reaches a
//! descriptor only through another link or `..`.
//!
//! Using an inherited `epoll` instance moves the process home. So does listing, seeking or locking a directory that was
//! received, or is shared or locked. If the process cannot move, the call fails with `EOPNOTSUPP` or `ENOLCK`. To pass
//! a directory that it has opened without `O_PATH`, a guest moves home first, which it cannot while it holds a lock on
//! a directory.
//!
//! If a reader leaves during a large transfer, `sendfile` to a pipe raises `SIGPIPE` one call early, and a write to a
//! UNIX socket can fail with `ECONNRESET` instead of raising it. `connect` with `SO_SNDTIMEO` fails with `EINTR` if the
//! process leaves home meanwhile, and a contained job ignores that timeout. A peer may notice a `close` or a UDP
//! datagram only after the call has returned. If home has named network namespaces, `ip` also prints "Peer netns
//! reference is invalid". X11 clients send images over the socket, unless the server runs on the same node.
//!
//! On an unprivileged node, root's `su` fails, and `PR_SET_DUMPABLE`, as in `ssh-agent`, moves the process home. If it
//! must stay, the call has no effect, and afield warns.

mod affinity;
mod async_reads;
mod attaching;
mod calls;
mod control;
mod credentials;
mod descriptors;
mod filters;
mod forward;
mod forwarded;
mod fuse_actions;
mod handlers;
pub mod held_calls;
mod home_objects;
mod in_flight;
mod inquiries;
pub mod installer;
mod intercepted;
mod limits;
mod locate;
pub mod lock_memory;
mod locked_memory;
pub mod members;

pub mod node_directories;
pub mod notify;
mod owners;
mod paths;
pub mod process_tree;
mod queries;
pub mod queue_access;
mod queues;
mod receivers;
pub mod refused_ports;
mod rendezvous;
pub mod segments;
mod semaphores;
mod signal_checks;
mod signals;
pub mod sockets;
mod state;
mod status;
mod threads;
mod traced;
mod transfers;
pub mod waits;

pub use descriptors::Descriptors;
pub use forwarded::{Calls, MemoryTask};
pub use fuse_actions::FuseActions;
pub use locate::NODE_DIRECTORIES;
pub use state::{LowerParts, SupervisorState};
