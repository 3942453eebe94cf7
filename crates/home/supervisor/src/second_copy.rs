//! Speculatively repeats a slow compilation on an idle machine, and uses the result of whichever run finishes
//! first.
//!
//! The second run has the same arguments, environment and paths, so it produces the same bytes. Its file
//! changes and messages are held back. They are discarded if the second run fails or finishes last.
//!
//! If the second run wins, afield kills the first and removes its temporary files, as for a [rerun](crate::rerun)
//! after a node failure. afield then applies the second run's output.

use std::convert::Infallible;
use std::ffi::{CString, OsStr, OsString};
use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};

use afield_deputy::run::{self, Job};
use afield_home_sys::{proc, process};
use afield_linux::Pid;
use afield_proto::messages::Request;
use afield_proto::place::Place;
use afield_sched::{SecondCopy, Site};
use afield_scratch::{KeepOptions, Store};
use afield_view::{Scratch, View};
use rustix::process::{Signal, kill_process_group};
use serde::{Deserialize, Serialize};

use crate::agent::Connection;
use crate::event_loop::Supervisor;
use crate::order::{Dispatch, SUBCOMMAND};
use crate::{caller, commands};

/// Maximum number of speculative compiler runs that a job may have at a time. Each duplicates a slow
/// compilation on an idle machine, and needs its own connection to a node.
const COPIES_MAX: usize = 4;

/// Environment variables that name the descriptors of a `make` or Cargo jobserver. They are removed when
/// afield starts a second copy of a slow compiler, because the copy does not inherit those descriptors.
const JOB_SERVER_VARIABLES: [&str; 3] = ["CARGO_MAKEFLAGS", "MAKEFLAGS", "MFLAGS"];

/// A compiler's path and arguments, saved so that a duplicate can be started on another machine if the
/// compiler is slow.
#[derive(Debug)]
pub struct Invocation {
    path: CString,
    /// The compiler's command-line arguments, each terminated by NUL.
    arguments: Vec<u8>,
    /// True if the compiler's standard error is a terminal.
    ///
    /// afield may race a slow compiler against a duplicate on another machine. If this flag is set and the
    /// duplicate prints diagnostics, its result is discarded. The diagnostics would lack terminal formatting
    /// such as color.
    has_terminal: bool,
}

impl Invocation {
    /// Reads from `/proc` what is needed to start a duplicate of the compiler process `pid`, which has just
    /// executed `path`.
    pub fn of(pid: Pid, path: &CString) -> Option<Self> {
        let stderr = proc::link(&format!("{pid}/fd/2")).ok()?;
        Some(Self {
            path: path.clone(),
            arguments: proc::bytes(&format!("{pid}/cmdline")).ok()?,
            has_terminal: stderr.starts_with(b"/dev/") && stderr != b"/dev/null",
        })
    }
}

/// The extra parameters for starting a second copy of a slow compiler. They are passed to the copy's deputy.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct CopyOrder {
    /// The copy-on-write directory that receives the file changes made by a backup run of a slow compiler.
    store: std::ffi::OsString,
    umask: u32,
}

/// A job's speculative compiler runs. Each repeats a slow compilation on an idle machine, and its result is
/// used if it finishes first.
#[derive(Debug, Default)]
pub struct Copies {
    races: Vec<Race>,
    /// The machines on which afield failed to run a duplicate of a slow compilation. These machines get no
    /// further duplicates.
    unusable: Vec<Site>,
}

/// A duplicate of a slow compiler, racing it on another machine. Dropping this value kills the duplicate and
/// deletes its output.
#[derive(Debug)]
struct Race {
    plan: SecondCopy,
    /// The pid of the slow compiler whose command is being run a second time on another machine.
    process: Pid,
    /// The deputy of the duplicate compiler that afield started to race a slow one. `None` once the deputy
    /// has been reaped.
    child: Option<Child>,
    /// The output directory of a duplicate compiler run, started because the original run is slow. The
    /// subdirectory `layer` holds the duplicate's file changes, and the files `stdout` and `stderr` hold its
    /// messages.
    directory: PathBuf,
    has_terminal: bool,
    /// Whether the duplicate compiler run, started because the original was slow, has finished with usable
    /// output. Cleared once that output has been collected.
    has_result: bool,
}

impl Drop for Race {
    fn drop(&mut self) {
        if let Some(child) = &self.child {
            // The deputies of its children are in its process group, which does not exist until it has started.
            let _ = process::kill(Pid::of(child), libc::SIGKILL);
            let _ = kill_process_group(rustix::process::Pid::from_child(child), Signal::KILL);
            process::reap(Pid::of(child));
        }
        // A later job removes what the agent was still writing.
        let _ = fs::remove_dir_all(&self.directory);
    }
}

impl Supervisor {
    /// Starts a duplicate of a slow compiler on an idle machine, if the duplicate is expected to finish
    /// first.
    pub(crate) fn start_second_copy(&mut self) {
        let is_usable = |site: Site| {
            // A new session with a node that a command provides would allocate another machine.
            let is_provided = matches!(site, Site::Node(node) if matches!(self.spread.nodes[node.index()].0, Place::Shell(_)));
            !is_provided && !self.copies.unusable.contains(&site)
        };
        if self.copies.races.len() < COPIES_MAX
            && let Some(plan) = self.placing.second_copy(is_usable)
        {
            match self.spawn_copy(plan) {
                Some(race) => self.copies.races.push(race),
                // The original simply continues.
                None => self.placing.forget(plan.reservation),
            }
        }
    }

    fn spawn_copy(&mut self, plan: SecondCopy) -> Option<Race> {
        let pid = self
            .running
            .process_of(plan.original)
            .filter(|&pid| !caller::is_stopped(pid))?;
        let invocation = self.running.get_mut(pid)?.invocation.take()?;
        let arguments: Vec<_> = invocation
            .arguments
            .strip_suffix(b"\0")?
            .split(|&byte| byte == 0)
            .collect();
        let working_directory = fs::read_link(format!("/proc/{pid}/cwd")).ok()?;
        let has_same_limits = [
            libc::RLIMIT_AS,
            libc::RLIMIT_CPU,
            libc::RLIMIT_DATA,
            libc::RLIMIT_FSIZE,
        ]
        .into_iter()
        .all(|resource| process::limit_of(pid, resource) == process::limit(resource));
        if !has_same_limits || !commands::can_run_twice(&working_directory, &arguments) {
            return None;
        }
        let mut race = Race {
            plan,
            process: pid,
            child: None,
            directory: create_directory(&self.spread.profiles.with_file_name("copies"), pid).ok()?,
            has_terminal: invocation.has_terminal,
            has_result: false,
        };
        let embedded = (Place::Embedded, "embedded".to_owned());
        let node = plan.site.node_index();
        let order = Dispatch {
            copy: Some(CopyOrder {
                store: race.directory.join("layer").into(),
                umask: proc::Status::of(pid).ok()?.umask()?,
            }),
            ..Dispatch::new(
                &self.spread,
                node.map_or(&embedded, |node| &self.spread.nodes[node]),
                0,
            )
        };
        let environment = proc::bytes(&format!("{pid}/environ")).ok()?;
        let variables = environment.split(|&byte| byte == 0).filter_map(|entry| {
            let mut parts = entry.splitn(2, |&byte| byte == b'=').map(OsStr::from_bytes);
            parts.next().zip(parts.next())
        });
        let child = Command::new("/proc/self/exe")
            .arg(SUBCOMMAND)
            .args([order.encode().ok()?.as_bytes(), invocation.path.as_bytes()].map(OsStr::from_bytes))
            .args(arguments.into_iter().map(OsStr::from_bytes))
            .env_clear()
            .envs(variables.filter(|(name, _)| !JOB_SERVER_VARIABLES.iter().any(|other| name == other)))
            .current_dir(working_directory)
            // This pipe stays open and empty, so a copy that needs the original's input never finishes.
            .stdin(Stdio::piped())
            .stdout(File::create(race.directory.join("stdout")).ok()?)
            .stderr(File::create(race.directory.join("stderr")).ok()?)
            .spawn();
        race.child = Some(child.ok()?);
        self.report
            .note(pid, node, "a second copy starts, because the first is slow");
        Some(race)
    }

    /// Handles the exit of child `pid` if it was a duplicate compiler, started to race a slow one. If the
    /// duplicate's output is usable, asks the agent to end the slow compiler. Otherwise deletes that output.
    pub(crate) fn copy_exited(&mut self, pid: Pid, status: i32) {
        let is_it = |race: &&mut Race| race.child.as_ref().is_some_and(|child| Pid::of(child) == pid);
        let Some(race) = self.copies.races.iter_mut().find(is_it) else {
            return;
        };
        race.child = None;
        self.placing.forget(race.plan.reservation);
        let is_empty = |name| {
            race.directory
                .join(name)
                .metadata()
                .is_ok_and(|file| file.len() == 0)
        };
        race.has_result = status == 0 && is_empty("stdout") && (!race.has_terminal || is_empty("stderr"));
        if race.has_result {
            // If this fails or comes too late, the original finishes by itself.
            let _ = Connection::ask(&self.spread, &Request::Supersede { pid: race.process });
            return;
        }
        if libc::WEXITSTATUS(status) == i32::from(process::EXIT_OWN_FAILURE) {
            self.copies.unusable.push(race.plan.site);
        }
        let (original, node) = (race.process, race.plan.site.node_index());
        self.report
            .note(original, node, "the second copy has no usable result");
        self.discard_copy(original);
    }

    /// Returns the output directory of a backup run, which repeated the work of the slow compiler `process`.
    /// Returns `None` if no backup run has succeeded, or if an earlier call already returned the directory.
    pub(crate) fn take_copy_result(&mut self, process: Pid) -> Option<OsString> {
        let mut races = self.copies.races.iter_mut();
        let race = races.find(|race| race.process == process && race.has_result)?;
        race.has_result = false;
        self.report.superseded(process, race.plan.site.node_index());
        Some(race.directory.clone().into())
    }

    /// Kills the second copy of compiler `process`, if any, and deletes the copy's output. afield starts such
    /// a copy on another machine when a compiler is slow.
    pub(crate) fn discard_copy(&mut self, process: Pid) {
        for race in self.copies.races.extract_if(.., |race| race.process == process) {
            self.placing.forget(race.plan.reservation);
        }
    }
}

/// Creates a directory in `parent` for the output of a duplicate compiler run. afield starts the duplicate on
/// an idle machine when the original, `pid`, is slow.
///
/// Also removes earlier such directories whose original compilers have exited.
fn create_directory(parent: &Path, pid: Pid) -> io::Result<PathBuf> {
    // Machines and pid namespaces may share the cache directory.
    let boot = proc::boot_id()?;
    let prefix = format!("{boot}-{}-", rustix::fs::stat("/proc/self/ns/pid")?.st_ino);
    DirBuilder::new().recursive(true).mode(0o700).create(parent)?;
    for entry in fs::read_dir(parent)?.flatten() {
        let name = entry.file_name();
        let owner = name
            .to_str()
            .and_then(|name| name.strip_prefix(&prefix)?.parse().ok());
        if owner.is_some_and(|owner| proc::start_time(owner).is_none()) {
            let _ = fs::remove_dir_all(entry.path());
        }
    }
    let directory = parent.canonicalize()?.join(format!("{prefix}{pid}"));
    fs::create_dir(&directory).map(|()| directory)
}

/// Runs `job`, a duplicate of a slow compilation, in the hope that it finishes first. The original is still
/// running, so the duplicate writes its files to a copy-on-write overlay.
///
/// The calling process becomes the deputy of `job` and exits with its status.
pub(crate) fn run(job: Job, order: CopyOrder) -> Result<Infallible, String> {
    process::end_with_parent(libc::SIGKILL);
    process::new_session();
    process::default_signals();
    process::set_umask(order.umask);
    let scratch = Scratch {
        roots: vec!["/".into()],
        store: order.store.into(),
        writable: Vec::new(),
    };
    run::run(&Job {
        view: View {
            scratch: Some(scratch),
            no_network: true,
            ..View::default()
        },
        supervisor: None,
        verbose: false,
        stay: true,
        rerun: None,
        ..job
    });
    Err("the second copy was not started".to_owned())
}

/// Completes a slow compilation with the results of a duplicate run that finished first. Applies the file
/// changes and prints the diagnostics saved in `directory`, then exits with status 0.
///
/// This function runs in the slow compiler's deputy.
pub(crate) fn adopt(directory: &Path) -> io::Result<Infallible> {
    let messages = fs::read(directory.join("stderr"))?;
    let store = Store::open(&directory.join("layer"), true).map_err(io::Error::other)?;
    // The original's changes count as conflicts.
    let options = KeepOptions {
        force: true,
        ..KeepOptions::default()
    };
    store
        .ok_or(io::ErrorKind::NotFound)?
        .keep(&[], &options)
        .map_err(io::Error::other)?;
    afield_deputy::rerun::finish_messages(&messages);
    process::exit(0)
}
