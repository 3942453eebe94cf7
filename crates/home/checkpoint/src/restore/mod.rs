//! Restores a checkpoint's processes, which take the place of the `afield restore` command.
//!
//! The command first reopens the saved files. For each saved process, it then prepares a *skeleton*: a
//! process with the saved descriptors, working directory and limits.
//!
//! For a restore at home, a *loader* process uses ptrace to restore memory and threads into the skeletons.
//! For a restore on a node, home's daemon restores them there, and the skeletons become deputies.

mod descriptors;
mod files;
mod ids;
mod loader;
mod namespaces;
mod parent;
mod resumption;
mod skeleton;
mod walks;

use std::convert::Infallible;
use std::ffi::OsString;
use std::io::Write;

use std::path::PathBuf;

use afield_home_sys::process::{self, EXIT_OWN_FAILURE, Forked};
use afield_home_sys::signals;
use afield_image::Credentials;
use afield_proto::checkpoint::Schedule;
use afield_proto::place::Place;
use afield_proto::runtime::RuntimeDir;
use afield_proto::text::strip_os_error_codes;

use self::files::{Files, Writers};
use self::ids::{Layout, ThreadIds};
use self::loader::Loader;
pub use self::parent::enter;
pub use self::resumption::Resumption;
use self::skeleton::Skeletons;
use crate::Checkpoint;
use crate::error::{Context, Error};
use crate::state::as_path;

/// Where and how to restore a checkpoint.
#[derive(Debug)]
pub struct Options {
    /// The absolute path of the checkpoint file.
    pub file: PathBuf,
    /// The nodes to try in turn, with their names. If empty, the processes are restored at home.
    pub nodes: Vec<(Place, String)>,
    /// Restore even if the CPU lacks features that the programs may use.
    pub force: bool,
    /// Whether to restore the original pid even if the checkpoint has only one process. Normally, a single
    /// process takes over the pid of `afield restore`.
    pub keep_pids: bool,
    /// Whether to leave the processes' output files as they are. Normally, a restore checks their lengths and
    /// removes what was appended after the checkpoint.
    pub keep_files: bool,
    pub runtime: RuntimeDir,
    /// The command-line arguments that make afield run as home's daemon.
    pub agent_arguments: Vec<OsString>,
    /// Periodic checkpoints to take of the restored processes.
    pub schedule: Option<Schedule>,
    pub resumption: Option<Resumption>,
}

/// Restores a checkpoint, and returns only on error. The caller becomes either the checkpoint's first
/// process, or an ancestor that exits with that process's status.
///
/// The caller must be single-threaded. This function forks, so it may return in a child. That child must
/// print the error and exit with status 125.
pub fn restore(checkpoint: &Checkpoint, mut options: Options) -> Result<Infallible, Error> {
    let state = &checkpoint.state;
    let root = state.process(state.root).ok_or(Error::Inconsistent)?;
    check(checkpoint, &options)?;
    process::raise_limit(libc::RLIMIT_NOFILE);
    let ids = state
        .processes
        .iter()
        .map(|process| ThreadIds::find(checkpoint, process));
    let ids = ids.collect::<Result<Vec<_>, _>>()?;
    let layout = Layout::choose(state, &ids, &options);
    let writers = Writers::find(state, options.resumption.is_some());
    let mut credentials = Credentials::own()?;
    signals::set_disposition(libc::SIGCHLD, signals::Disposition::Default, 0).context("SIGCHLD")?;
    let (mut report, mut has_user_namespace) = (None, false);
    if let Layout::Namespaces(purpose) = layout {
        has_user_namespace = namespaces::create(state, purpose)?;
        if has_user_namespace {
            credentials = Credentials::own()?.without_capabilities();
        }
        report = Some(parent::become_init()?);
        namespaces::mount_proc(purpose)?;
        options.runtime = namespaces::runtime(&options.runtime)?;
    }
    // Sockets may have relative paths.
    let directory = as_path(&root.directory);
    std::env::set_current_dir(directory)
        .context(format_args!("working directory {}", directory.display()))?;
    let mut resumption = options.resumption.take();
    let files = Files::locate(checkpoint, options.keep_files, writers)?;
    let tables = descriptors::open_all(state, &files, options.nodes.is_empty(), resumption.as_mut())?;
    let rewinds_files = resumption.is_none() && !options.nodes.is_empty();
    if !rewinds_files {
        files.rewind(
            checkpoint,
            resumption.as_ref().map(|resumption| &resumption.effects),
        )?;
    }
    resumption.inspect(|resumption| resumption.announce(state));
    let (skeletons, channels) = Skeletons::new(
        state,
        &files,
        tables,
        options.nodes.is_empty(),
        has_user_namespace,
    )?;
    signals::set_blocked(signals::ALL);
    if layout == Layout::InPlace && !fork_orphan()? {
        skeletons.become_process(state.root);
    }
    skeletons.fork_eldest(layout != Layout::InPlace)?;
    if report.is_none() {
        // Ctrl-C ends the loader, and thereby the restore.
        signals::set_blocked(signals::only(libc::SIGPIPE));
    }
    let loader = Loader {
        checkpoint,
        options: &options,
        credentials,
        ids,
        channels: &channels,
        rewinds_files,
    };
    let loaded = loader.load(files);
    match (loaded, layout) {
        (Ok(()), Layout::InPlace) => process::exit(0),
        (Ok(()), _) => parent::wait_for(state.root, report),
        (Err(error), _) => {
            // The skeletons exit when their channels close, and the shell must not continue before the message.
            notify(&format!("cannot restore {}: {error}", options.file.display()));
            process::exit(EXIT_OWN_FAILURE.into())
        }
    }
}

fn check(checkpoint: &Checkpoint, options: &Options) -> Result<(), Error> {
    for process in &checkpoint.state.processes {
        if process.user != 0 && rustix::process::geteuid().is_root() {
            let (pid, user) = (process.pid, process.user);
            return Err(Error::Refused(format!(
                "process {pid} ran as user {user} and would become root; restore it as that user"
            )));
        }
        if options.nodes.is_empty() {
            let checked = process.image.check_cpu(&afield_image::local_cpu(), options.force);
            checked.map_err(|mismatch| loader::reword(&mismatch.to_string()))?;
            walks::refuse_walk(checkpoint, process)?;
        }
    }
    Ok(())
}

/// Forks a process that is not the caller's child, so that the restored program never sees it. Returns `true`
/// in the new process.
fn fork_orphan() -> Result<bool, Error> {
    let failed = std::io::Error::from_raw_os_error;
    match process::fork_raw(0, false).map_err(failed).context("fork")? {
        Forked::Parent(child) => {
            process::reap(child);
            Ok(false)
        }
        Forked::Child => match process::fork().map_err(failed).context("fork")? {
            Forked::Parent(_) => process::exit(0),
            Forked::Child => Ok(true),
        },
    }
}

fn notify(text: &str) {
    // Standard error may have no reader.
    let _ = std::io::stderr().write_all(format!("afield: {}\n", strip_os_error_codes(text)).as_bytes());
}
