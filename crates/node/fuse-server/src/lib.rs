//! The FUSE server for the root file system that guests see.
//!
//! It reads the kernel's requests (`readers`), and dispatches each (`dispatch`) to home's tree ([`home`]), to `/proc` (`proc`) or to the
//! [proxies](afield_proxies). For home's tree, it drives the [file client](afield_file_client) and the
//! [content cache](afield_content_cache). [`delivery`] passes home's frames to them.
//!
//! This crate never depends on the tracer, the syscall supervisor or the sandbox. It reaches them through its [`Queues`].
//!
//! # Differences from Linux
//!
//! `docs/compatibility.md` and `docs/guarantees.md` list those that programs commonly meet or that can cost
//! data. These are the rarer ones.
//!
//! Files:
//!
//! | case | difference |
//! |---|---|
//! | `DIRECTORY/.` without search permission for the directory | resolves instead of failing with `EACCES` |
//! | home rejects a deferred `fchmod`, `fchown` or `futimens` of a file being written | treated as a failed write |
//! | the creator's `fdinfo` and `maps`, or `statx` with `AT_STATX_DONT_SYNC`, after a deferred creation | the inode number and times may be placeholders until the first `stat` |
//! | a store through a shared mapping of a set-user-ID file | clears that bit, as `write` does |
//! | `ftruncate` to size 0 of a removed file that is already empty | may leave its times unchanged |
//! | a record lock on another user's file that the guest cannot write | is released when the last duplicate of its descriptor is closed, rather than when any descriptor of the file is |
//! | `read` into invalid memory past the end of a file | `EFAULT` if the file is not cached |
//! | opening a small file that guests have just written, while home has no free descriptor | succeeds; operations that need home fail |
//! | a file in a lower layer of overlayfs has several hard links | A node caches only the first name that it uses, and reads the others from home each time. |
//! | `fdinfo` of a descriptor held at home | does not show file locks. A pidfd's process, `inotify` watches, and the state of an eventfd or timer appear only if a guest opens its own `fdinfo/N` by an absolute path. They are those at the time of `open`, which fails with `EOVERFLOW` beyond `DETAILS_BYTES_MAX` in `afield_proxies`. |
//! | a guest closes an unlinked file | its blocks are freed within a few seconds |
//! | mount ids | `statx` returns home's id for `STATX_MNT_ID`; a bind mount within one file system reports the enclosing mount. `STATX_MNT_ID_UNIQUE` and `fdinfo` return the node's ids. |
//! | removing or renaming a mount point in a directory without write permission | `EBUSY` (from `unlink`, `EISDIR`) instead of `EACCES` |
//! | renaming a mount point to or from another bind mount of the same file system | fails with `EBUSY`, `ENOENT` or `EEXIST` instead of `EXDEV` |
//! | root's `chattr` on an unlinked open file | `EPERM` |
//! | `STATX_ATTR_*` | not reported; `lsattr` works |
//! | a `file_setattr` that needs privileges | `EPERM`; `chattr` works |
//! | `st_ctime` after `chattr` at home | may be stale on the node until the next change |
//! | a guest renames a directory that was moved at home since the guest last looked it up | may fail with `ESTALE` |
//! | `/proc/PID/maps` after a change to the attributes of a mapped file's directory, or to home's mounts | The name may end in ` (deleted)` if the node is older than Linux 6.2, if a lookup of it was a thread's latest file request, or if a later lookup is denied. `exe` and `fd/N` are right until the file is renamed. |
//! | `copy_file_range` between file systems; `O_DIRECT` with an unaligned buffer | They succeed. |
//! | `lseek` to the end of a directory | It returns the directory's size. |
//! | a mapped file that another machine keeps writing | An access can stall until the writer pauses. `read` does not. |
//! | `F_SETLEASE`, `F_NOTIFY`, `RENAME_WHITEOUT` | `EINVAL` |
//! | `FALLOC_FL_COLLAPSE_RANGE`, `FALLOC_FL_INSERT_RANGE`, `RWF_DONTCACHE` | `EOPNOTSUPP` |
//! | a working directory below two consecutive directories that you may not search | `afield run` refuses to start. |
//! | a call that fails for two reasons | It may report the other error. |
//!
//! Guests may see the daily update of an access time under `relatime` only when the cached attributes expire
//! (`LIFETIME` in the file client's `inodes`). Several small writes may cause a single `IN_MODIFY`. With
//! `files.cache` off, a mapping shows home's changes only when the guest queries the file's attributes.
//!
//! Descriptors that are held at home:
//!
//! | case | difference |
//! |---|---|
//! | a pipe with high throughput, on a remote node | Home increases its capacity, up to `PIPE_BYTES` in `afield_streams`. |
//! | reopening another user's pipe through `/dev/fd/N`, as after `su` | It succeeds instead of failing with `EACCES`. |
//! | `fstat` of a terminal, pipe, FIFO or socket | Other processes' changes to its times, mode or owner show only after the guest's next operation on it that waits for home. |
//! | a record lock that begins before `SEEK_CUR` or `SEEK_END` | may fail with `EINVAL` |
//! | `fadvise`, `readahead` or `sync_file_range` on a pipe, socket or terminal | They may succeed without effect. |
//! | `truncate` (not `ftruncate`) of `/dev/fd/N`, if N is read-only | `EINVAL` |
//! | a directory that is not reachable by a searchable path | Files cannot be opened relative to it. |
//! | an `O_PATH` descriptor of a FIFO, device or socket | It appears to be open for reading. A process with only one free descriptor slot gets a socket instead. |
//! | `open` of a socket through `/proc/self/fd` | succeeds instead of failing with `ENXIO` |
//! | `mmap` of a stream | A one-byte mapping, which programs use as a probe, fails with `ENODEV`. A longer one succeeds, and accessing it raises `SIGBUS`. A shared one fails with `ENODEV`, also where Linux gives `EACCES`. |
//! | reopening a pipe or terminal that came from home | It keeps its access mode: a read end does not become a write end. |
//! | `/proc/PID/fd/N` of a guest on another node | It shows the deputy's descriptors, which follow the guest's as `afield_daemon::open_files` polls them. |
//! | `lseek` on a device, eventfd, timerfd or `inotify` instance | It fails with `ESPIPE`. |
//! | `fadvise` on a pipe; a transfer of no bytes; `sendfile` or `splice` to an eventfd, or to a file on which another holder has since set `O_APPEND` | They may succeed instead of failing. A `splice` to a timerfd fails only once it has data. |
//! | `pwrite` to a file on which another holder has since cleared `O_APPEND` | `ESPIPE`. Clear the flag in the job too. |
//! | a mapped file that grows | The new part is accessible once the guest has queried the size or made a shared mapping. |
//! | a terminal or pipe that is blocked when a signal ends the job | Output that the agent has buffered may appear after the exit: for a terminal, up to `TERMINAL_BYTES` in `afield_streams`. |
//!
//! A removed file that `lsof` or `fuser` has shown at home can keep its disk space until the node's next poll.
//!
//! If a write fails after the job's first process has exited, the message also goes to the job's standard
//! error, provided that the writer still has that open.
//!
//! A file system reports the device number of the enclosing one if it was mounted during the job, or is
//! beyond the first [`FILE_SYSTEMS_MAX`](afield_link::wire::FILE_SYSTEMS_MAX). So do btrfs subvolumes that are
//! not mount points, and all file systems on nodes before Linux 6.2.
//!
//! Other machines see a store to a mapped file before any message that follows it, and otherwise within 30 seconds.
//! Stores reach home in the order of their addresses, and a failed one raises no `SIGBUS`. Writable shared mappings beyond
//! the file client's `MEMORY_PAGES_MAX` take space in the node's `TMPDIR` or `/var/tmp`. The data of an unnamed file in
//! `/dev/shm` or of a private `/tmp` goes home when its descriptor leaves the node, a guest moves, or that space runs low.
//!
//! A write at home to a running program succeeds until `afield_daemon::open_files` has reported the program, in a
//! contained job, or if the agent may not use `ptrace`. An `open` with `O_NONBLOCK` at home very rarely fails with `EAGAIN`,
//! because home tests for other writers with a brief lease. `IN_DELETE_SELF` and `IN_CLOSE_NOWRITE` can be seconds late.
//! `link` or `unlink` can fail with `ENOENT` for a name that another machine has just made.

mod barrier;
mod call_kind;
pub mod contents;
mod deferred;
pub mod delivery;
mod dev;
mod dispatch;
mod expiry;
pub mod home;
mod lanes;
pub mod mapped;
pub mod mount_points;
mod moved_directories;
pub mod outage;
mod proc;
pub mod programs;
mod readers;
pub mod receipts;
mod revalidate;
mod server;
mod timeout;
mod used_directories;

pub use crate::proc::NODE_FACTS;
pub use crate::readers::drain_requests;
pub use crate::server::{FuseServer, Queues, RemovedVolumes, WriteOut};
