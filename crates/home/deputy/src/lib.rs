//! The deputy: the process that represents a guest at home. It executes the guest's system calls, holds its
//! descriptors, receives its signals and exits with its status.
//!
//! The main thread waits for messages and signals. It tries each of the guest's requests without blocking,
//! and hands those that would block to a worker thread. A blocked request therefore never delays
//! cancellation, signals or forks. The main thread also performs the forks, so that each child runs on a real
//! main-thread stack.
//!
//! The state is in parts that depend one way. A task on a worker thread gets only the parts that it uses.
//!
//! | part | state | depends on |
//! |---|---|---|
//! | `Workers` | threads and their tasks | |
//! | `OpenFiles` | handles and their readiness | |
//! | `Signals` | the `signalfd` and dispositions | |
//! | `Children` | child deputies and resource usage | |
//! | `Channel` | the socket to the agent, and the order of what is sent | `OpenFiles`, `Signals`, `Children` |
//! | `User` | standard error and the terminal's modes | `OpenFiles`, `Signals`, `Children` |
//! | `RecordLocks` | the descriptors that hold record locks | `Channel`, `OpenFiles`, `Workers` |
//!
//! | module | purpose |
//! |---|---|
//! | `main_loop` | the main loop |
//! | `calls`, `waits` | forwarded system calls |
//! | `operations` | operations on descriptors |
//! | `sockets` | sending and receiving socket messages |
//! | `confinement` | enforcing the job's access rules |
//! | `loss`, [`rerun`] | surviving the loss of the node or the agent, and running the program again |
//! | `mirror` | making the guest's open files visible at home |
//! | `forks` | child deputies |
//! | [`restore`] | turning into the program when the guest migrates home |

mod caller_group;
mod calls;
mod channel;
mod children;
mod confinement;
mod connections;
pub mod exit_gate;
mod forks;
mod handles;
mod high_fds;
mod indirect_paths;
mod job_terminals;
mod locks;
mod loss;
mod main_loop;
mod mirror;
mod open_files;
mod operations;
mod pending_stop;
mod promotion;
mod readiness;
mod relayed_keys;
mod relayed_terminal;
pub mod rerun;
mod resolved;
pub mod restore;
mod resume;
pub mod run;
mod semaphores;
mod signals;
mod sockets;
pub mod terminal;
#[cfg(test)]
mod tests;
mod user;
mod waits;
mod workers;

use std::os::fd::OwnedFd;
use std::path::PathBuf;
use std::sync::Arc;

use afield_linux::Pid;

use channel::Channel;
use children::Children;
pub use confinement::is_confined;
pub use handles::Handles;
pub use high_fds::move_to_high_fd;
use locks::RecordLocks;
pub use loss::Loss;
pub use main_loop::MainLoop;
use open_files::OpenFiles;
use signals::{Dispositions, Signals};
pub use terminal::Terminal;
pub use user::RootJob;
use user::User;
use workers::Workers;

/// The parts of a deputy. The main thread passes each request to a handler, with the parts that it needs.
#[derive(Debug)]
pub struct Deputy {
    pid: Pid,
    channel: Arc<Channel>,
    open_files: Arc<OpenFiles>,
    signals: Arc<Signals>,
    children: Arc<Children>,
    workers: Arc<Workers>,
    locks: Arc<RecordLocks>,
    user: User,
    retained: rerun::initial::RetainedFiles,
    /// Whether this deputy or an ancestor was forked by a raw system call, bypassing libc. If so, libc's
    /// records of the process's threads are incomplete.
    raw_forked: bool,
    /// The runtime directory of the agent. The deputy dumps core there, so that its dump cannot overwrite the
    /// guest's.
    dump_directory: Arc<PathBuf>,
}

/// The inputs for constructing a deputy.
#[derive(Debug)]
pub struct DeputyConfig {
    /// The deputy's socket to the agent, which relays messages to and from the node.
    pub channel: OwnedFd,
    /// The open files that the guest inherits from home.
    pub handles: Handles,
    /// The mask of signals that the process ignores.
    pub ignored: u64,
    /// The job's command name and standard error, for messages to the user. Set only for the deputy of the
    /// job's first process.
    pub root: Option<RootJob>,
    /// The job's terminal with its initial settings.
    pub terminal: Option<Arc<Terminal>>,
    /// A directory in which the deputy's own core dump cannot overwrite the guest's.
    pub dump_directory: Arc<PathBuf>,
}

impl Deputy {
    /// Creates a deputy. The process must be single-threaded and have all signals blocked.
    pub fn new(parts: DeputyConfig) -> std::io::Result<Arc<Self>> {
        loss::FIRST_PROCESS.get_or_init(Pid::current);
        Self::build(parts, Dispositions::default(), false)
    }

    fn build(parts: DeputyConfig, mut dispositions: Dispositions, raw: bool) -> std::io::Result<Arc<Self>> {
        dispositions.add_ignored(parts.ignored);
        let open_files = Arc::new(OpenFiles::new(parts.handles));
        let (signals, children) = (Arc::new(Signals::new(dispositions)?), Arc::default());
        let channel = Channel::new(
            parts.channel,
            parts.root.is_some(),
            &open_files,
            &signals,
            &children,
        )?;

        Ok(Arc::new(Self {
            pid: Pid::current(),
            channel: Arc::new(channel),
            user: User::new(parts.root, parts.terminal, &open_files, &signals, &children),
            open_files,
            signals,
            children,
            workers: Arc::default(),
            locks: Arc::default(),
            retained: rerun::initial::RetainedFiles::default(),
            raw_forked: raw,
            dump_directory: parts.dump_directory,
        }))
    }

    /// Returns the inputs for the deputy of one of the guest's children.
    fn config_for_child(&self, channel: OwnedFd, handles: Handles) -> DeputyConfig {
        DeputyConfig {
            channel,
            handles,
            ignored: 0,
            root: None,
            terminal: self.user.terminal(),
            dump_directory: Arc::clone(&self.dump_directory),
        }
    }
}
