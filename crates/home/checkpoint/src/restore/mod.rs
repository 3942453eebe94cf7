//! Restores a checkpoint's processes, which take the place of the `afield restore` command.
//!
//! The command first reopens the saved files. For each saved process, it then prepares a *skeleton*: a
//! process with the saved descriptors, working directory and limits.
//!
//! For a restore at home, a *loader* process uses ptrace to restore memory and threads into the skeletons.
//! For a restore on a node, the agent restores them there, and the skeletons become deputies.

mod changes;
mod descriptors;
mod files;
mod groups;
mod ids;
mod loader;
mod lookup;
mod namespaces;
mod proxy;
mod reaper;
mod resumption;
mod rewind;
mod skeleton;
mod unnamed;
mod walks;

use std::convert::Infallible;
use std::ffi::OsString;

use std::path::PathBuf;
use std::time::Duration;

use afield_home_sys::process::{self, EXIT_OWN_FAILURE, Forked};
use afield_home_sys::signals;
use afield_image::Credentials;
use afield_proto::checkpoint::Schedule;
use afield_proto::place::NamedNode;
use afield_proto::runtime::RuntimeDir;
use afield_proto::text::strip_os_error_codes;

use self::changes::Changes;
use self::files::LocatedFiles;
use self::groups::Groups;
pub use self::ids::Pids;
use self::ids::{Layout, ThreadIds};
use self::loader::Loader;
pub use self::lookup::enter;
pub use self::resumption::Resumption;
use self::rewind::Rewind;
use self::skeleton::Skeletons;
use crate::channels::{Channel, Fifo};
use crate::error::{Context, Error};
use crate::state::{as_path, shown};
use crate::{Checkpoint, Process, State, tree};

/// Where and how to restore a checkpoint.
#[derive(Debug)]
pub struct Options {
    /// The absolute path of the checkpoint file.
    pub file: PathBuf,
    /// The nodes to try in turn, with their names. If empty, the processes are restored at home.
    pub nodes: Vec<NamedNode>,
    /// Restore even if the CPU lacks features that the programs may use, or an `epoll` instance must be copied.
    pub force: bool,
    pub pids: Pids,
    /// Whether to continue with the files as they are, instead of returning them to the checkpoint.
    pub keep_files: bool,
    /// The directory that receives the bytes which a restore removes from files.
    pub store: PathBuf,
    pub runtime: RuntimeDir,
    /// The command-line arguments that make afield run as the agent.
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
pub fn restore(mut checkpoint: Checkpoint, mut options: Options) -> Result<Infallible, Error> {
    let (ids, layout, notices) = prepare(&mut checkpoint, &options)?;
    let checkpoint = &checkpoint;
    let state = &checkpoint.state;
    let root = state.process(state.root).ok_or(Error::Inconsistent)?;

    let (rewind, writers) = {
        let changes = Changes::find(checkpoint, &options)?;
        (Rewind::begin(&changes, state, &mut options)?, changes.writers)
    };

    let mut credentials = Credentials::own()?;
    signals::set_disposition(libc::SIGCHLD, signals::Disposition::Default, 0).context("SIGCHLD")?;

    let has_user_namespace =
        layout == Layout::Namespaces && namespaces::create().context("creating namespaces")?;
    if has_user_namespace {
        credentials = Credentials::own()?.without_capabilities();
    }

    let reaper = (layout != Layout::InPlace).then(proxy::fork_reaper).transpose()?;
    if layout == Layout::Namespaces {
        namespaces::mount_proc().context("mounting /proc")?;
        namespaces::skip_saved_ids(state);
        options.runtime = namespaces::runtime(&options.runtime)?;
    }

    // Sockets may have relative paths.
    let directory = as_path(&root.directory);
    std::env::set_current_dir(directory)
        .context(format_args!("working directory {}", directory.display()))?;
    let mut resumption = options.resumption.take();
    let files = LocatedFiles::locate(checkpoint, rewind, writers)?;
    let tables = descriptors::open_all(checkpoint, &files, options.nodes.is_empty(), resumption.as_mut())?;
    resumption.inspect(|resumption| resumption.announce(state));
    files.rewind.notices.iter().for_each(|text| notify(text));
    notices.iter().for_each(|text| notify(text));

    let groups = Groups::new(state, root, layout == Layout::InPlace);
    let (skeletons, channels) = Skeletons::new(
        state,
        &files,
        &groups,
        tables,
        options.nodes.is_empty(),
        has_user_namespace,
    )?;
    fork_skeletons(skeletons, state, layout)?;

    let loader = Loader {
        foreground: groups.foreground(),
        checkpoint,
        options: &options,
        credentials,
        ids,
        channels: &channels,
    };
    let loaded = loader.load(files);
    match (loaded, reaper) {
        (Ok(()), None) => process::exit(0),
        (Ok(()), Some(reaper)) => reaper.run(state.root, has_user_namespace),
        (Err(error), _) => {
            // The skeletons exit when their channels close, and the shell must not continue before the message.
            notify(&format!("cannot restore {}: {error}", options.file.display()));
            process::exit(EXIT_OWN_FAILURE.into())
        }
    }
}

/// Makes the checks that concern processes. Returns their thread ids, their layout, and notices for the user.
fn prepare(
    checkpoint: &mut Checkpoint,
    options: &Options,
) -> Result<(Vec<ThreadIds>, Layout, Vec<String>), Error> {
    let mut notices = checkpoint.substitute_programs()?;
    let (checkpoint, state) = (&*checkpoint, &checkpoint.state);
    check(checkpoint, options)?;
    if let Some(why) = state
        .home_needed()
        .filter(|_| !options.nodes.is_empty() && !options.force)
    {
        return Err(Error::Refused(format!(
            "{why}; restore it there, or use `--force` if only one of them uses it"
        )));
    }
    if options.resumption.is_none() {
        check_original(state, state.process(state.root).ok_or(Error::Inconsistent)?)?;
    }

    process::raise_limit(libc::RLIMIT_NOFILE);
    let ids = state
        .processes
        .iter()
        .map(|process| ThreadIds::find(checkpoint, process));
    let ids = ids.collect::<Result<Vec<_>, _>>()?;
    let layout = Layout::choose(state, &ids, options, &mut notices)?;
    for process in state.processes.iter().filter(|_| layout == Layout::InPlace) {
        let renames_threads = options.nodes.is_empty() && process.image.threads.len() > 1;
        if renames_threads || process.pid != afield_linux::Pid::current() {
            process
                .image
                .check_lock_layout()
                .map_err(afield_image::Error::from)?;
        }
    }
    Ok((ids, layout, notices))
}

/// Creates the skeletons, and returns in the loader.
fn fork_skeletons(skeletons: Skeletons<'_>, state: &State, layout: Layout) -> Result<(), Error> {
    signals::set_blocked(signals::ALL);
    if layout == Layout::InPlace {
        if !fork_orphan()? {
            skeletons.become_process(state.root);
        }
        skeletons.fork_eldest(false)?;
        // Ctrl-C ends the loader, and thereby the restore.
        signals::set_blocked(signals::only(libc::SIGPIPE));
        return Ok(());
    }

    let former_clocks = namespaces::continue_clocks(state);
    // The skeletons have missed the signals to the process group so far, so the reaper must forward them.
    while signals::take_pending(signals::ALL).is_some() {}
    skeletons.fork_eldest(true)?;

    match former_clocks {
        // An agent that the loader starts will serve other jobs too.
        Ok(former) if layout == Layout::Proxy => {
            if let Err(error) = namespaces::enter(&former) {
                tracing::debug!("cannot leave the time namespace: {error}");
            }
        }
        Ok(_) => {}
        Err(error) => notify(&format!(
            "the time since the checkpoint counts against timeouts, because a time namespace cannot be set up: {error}"
        )),
    }
    Ok(())
}

/// Fails if the saved job still runs and has a FIFO, which it would share with its copy.
fn check_original(state: &State, root: &Process) -> Result<(), Error> {
    /// A process dies shortly after the `afield restore` that stands for it.
    const EXIT_TIME_MAX: Duration = Duration::from_secs(1);

    let Some(pid) = tree::find((root.pid, root.start_time)) else {
        return Ok(());
    };

    process::await_end(pid, EXIT_TIME_MAX);
    for channel in state.channels.iter().filter(|_| !tree::has_exited(pid)) {
        if let Channel::Fifo(Fifo { path: Some(path), .. }) = channel {
            return Err(Error::Refused(format!(
                "the original process {pid} is still running and uses {}; end it first",
                shown(path)
            )));
        }
    }
    Ok(())
}

/// Makes a restore's checks, prints its warnings, and returns a line for each change to files that it would make.
pub fn dry_run(mut checkpoint: Checkpoint, options: &Options) -> Result<String, Error> {
    let (.., notices) = prepare(&mut checkpoint, options)?;
    let changes = Changes::find(&checkpoint, options)?;
    notices
        .iter()
        .chain(&changes.notices)
        .for_each(|text| notify(text));
    Ok(match &changes.steps[..] {
        [] => "would change no file\n".to_owned(),
        steps => steps.iter().map(|step| format!("would {step}\n")).collect(),
    })
}

/// Explains why the saved processes should continue on a node, which translates device numbers, if that is so.
pub fn node_needed(checkpoint: &Checkpoint) -> Option<String> {
    let mut processes = checkpoint.state.processes.iter();
    processes.find_map(
        |process| match walks::refuse_recorded(checkpoint, process, true) {
            Err(Error::Refused(why)) => Some(why),
            // The restore reports a damaged file.
            _ => None,
        },
    )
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
            if options.force {
                // Otherwise the caller has used `node_needed`.
                walks::refuse_recorded(checkpoint, process, false)?;
            }
        }
    }
    Ok(())
}

/// Forks a process that is not the caller's child, so that the restored program never sees it. Returns `true`
/// in the new process.
fn fork_orphan() -> Result<bool, Error> {
    let failed = std::io::Error::from;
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
    afield_proto::print_notice(strip_os_error_codes(text));
}
