//! The tracer: handles process events, signals, and everything else that requires stopping a guest.
//!
//! This crate never depends on the FUSE server, the syscall supervisor or the sandbox. It reaches them through the trait
//! [`Supervisor`].
//!
//! One thread traces all guests in a sandbox. It receives ptrace stops from the kernel and [`Order`]s from
//! other threads. It never blocks on home: a guest that needs a reply stays stopped until the reply arrives
//! as an `Order`.
//!
//! # Structure
//!
//! From the top down:
//!
//! * `tracer` routes each event to the parts, and tells them when a thread or process is gone.
//! * Each part owns the state of one job: `fork`, `migration`, `usage`, `signals`, `result_fixup`, `attached`,
//!   `quiesce`, `parent_death`, `limits`, `cpu`, `crash` and `stopped_calls`. None of them sees the [`Tracer`].
//! * `tracees` lists the threads and decides whether a stopped one may run.
//! * `contained` and `members` serve the jobs whose processes are not traced.
//! * `reports` tells home of programs and exits, on a second thread.
//! * `injection` runs a script of system calls in a guest, such as those of `filters`, `replacement`,
//!   `partial_writes` and `open_retry`.
//!
//! # Differences from Linux
//!
//! `docs/compatibility.md` and `docs/guarantees.md` list those that programs commonly meet or that can cost
//! data. These are the rarer ones.
//!
//! | case | difference |
//! |---|---|
//! | a name written to `/proc/self/comm` | visible at home after the next poll of `afield_daemon::titles` |
//! | a process at home signals a process group while a guest in it forks with that signal blocked | The signal is pending for the parent, but not for the child. |
//! | a new job whose pid is in use as a thread id on the node | starts in an additional session |
//! | `/dev/null` and similar devices | show an unmapped owner; `chmod` fails with `EPERM` |
//!
//! A guest moves home to execute a 32-bit or unreadable program, but not for an `execveat` of a path. A
//! `vfork` or `posix_spawn` child cannot move while it shares a pipe or file that its parent opened on the
//! node. Under `--spread`, the parent then runs again at home if it can.
//!
//! If a guest crashes and cannot move home, the node handles the core dump. With an absolute `core_pattern`,
//! the wait status of a user other than root then omits the dump.
//!
//! A blocked transfer continues after a move, checkpoint or freeze. Until more data has passed, a handler with
//! `SA_RESTART` does not end the call, and a connection's error replaces its count.
//!
//! After `renice` by another process, a guest's priority follows within the agent's `SWEEP_PERIOD`.
//!
//! A guest's `/proc/PID/stat` omits its children's CPU time, which `times` and `getrusage` report, and the
//! `pos` in its `fdinfo` is wrong for a file whose offset is at home.
//!
//! | case | difference |
//! |---|---|
//! | `RLIMIT_NPROC` | It counts afield's processes, but not a guest's threads. |
//! | hard limits above those of the agent or the node | They are reduced to those. |
//! | owner ids above 65535, on a node with subordinate ids | An unprivileged user sees 65534. |
//!
//! After `SIGSTOP`, a guest runs on for up to the agent's `WATCH_PERIOD` plus the link's latency. It may see a file
//! change before a signal that was sent earlier. A `gdbserver` that writes to a pipe within the job needs `--on home`.
//!
//! `ps` at home also shows helpers whose names begin with `afield:`, and a defunct thread in each deputy. `lsof` and
//! `fuser` there show most of a guest's descriptors, once `afield_daemon::open_files` has reported them. A guest's
//! `/proc/PID/task/TID/children` is empty if it is opened relative to `task` or `TID`, and lists the children from before
//! a move under the main thread. On a node with another page size, `stat` and `statm` of a process at home count
//! home's pages.
//!
//! # Locks
//!
//! Callbacks for injected system calls run, and are dropped, after the mutex that stores them is released, because they may call
//! back into the tracer.

mod attached;
mod buffers;
mod clone_arguments;
mod contained;
mod cpu;
mod crash;
mod exec;
mod filters;
mod fork;
mod groups;
mod handle;
mod identities;
pub mod inherited;
mod injected;
mod injected_calls;
mod injection;
mod ipc_owner;
mod limits;
mod locks;
mod members;
mod migration;
mod open_retry;
mod orders;
mod parent_death;
mod partial_writes;
mod precopy;
mod quiesce;
mod relay;
mod replacement;
mod reports;
mod restarts;
mod result_fixup;
mod semaphores;
mod siginfo;
mod signalfd;
mod signals;
mod starts;
mod stat_result;
mod stopped_calls;
mod supervisor;
mod tracees;
mod tracer;
mod usage;
mod watches;

use afield_linux::ptrace::log_failure;
use afield_rpc::CallError;
use tracing::debug;

pub use afield_life::node::Pause;
pub use attached::{Debuggers, Waiter};
pub use contained::JobEnd;
pub use filters::Watch;
pub use handle::Handle;
pub use injected::{BlockedThread, OnInjected};
pub use injected_calls::may_inject;
pub use migration::{CaptureError, Migrations};
pub use orders::{CallAnswer, Order, Orders, Task};
pub use precopy::PrecopyState;
pub use quiesce::{InjectedCall, OnQuiesced};
pub use replacement::Received;
pub use semaphores::{SemaphoreAccess, semaphore_at};
pub use starts::died;
pub use stat_result::encode_status;
pub use supervisor::Supervisor;
pub use tracees::Tracees;
pub use tracer::Tracer;

/// Logs the error if a message to home could not be sent. Nothing more is needed, because the guests'
/// sandbox is torn down once the connection to home is lost.
fn log_send_error(sent: Result<(), CallError>) {
    if let Err(error) = sent {
        debug!("notifying home: {error}");
    }
}
