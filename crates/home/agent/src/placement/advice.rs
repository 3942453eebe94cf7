//! Tells the user, once, why a job mostly waits for home, and which command would help.
//!
//! | it mostly waits for | option |
//! |---|---|
//! | creating, renaming and removing files in one tree | `--own DIR` |
//! | its own processes, `/proc` or sockets | `--contain` |
//! | other work in a directory that it has made, such as locks and `fsync`, on a node that is reached by ssh | `--node-volume DIR` |
//! | anything else | `--spread`, as in `afield run --spread --on big sh -c './configure && make -j$(nproc)'` |
//!
//! The advice appears if standard error is a terminal and `--quiet` is not given, and names only options that
//! combine with the job's own.

use std::ffi::OsStr;
use std::fs::File;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Component, Path, PathBuf};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant, UNIX_EPOCH};

use afield_file_service::files::allows_write_behind;
use afield_link::deferred::NAMES_MAX;
use afield_link::shortcuts::{Shortcut, Shortcuts};
use afield_proto::messages::{Remedies, RunRequest};
use afield_sched::mostly_waits;
use afield_text::{printable, shell_word};
use tracing::debug;

use crate::process::job::Job;
use crate::session::Session;
use crate::session::export::delegation::allows_owning;
use crate::session::guests::deputy_table::DeputyTable;
use crate::session::link::NodeCalls;
use crate::stats::waits::Waits;
use crate::threads::small_thread;

/// A job must mostly wait in two intervals in a row.
const INTERVAL: Duration = Duration::from_millis(1500);

/// Longer arguments of the program are left out of the suggested command.
const ARGUMENT_BYTES_MAX: usize = 100;

/// The directories of version control tools and editors.
const METADATA: [&str; 7] = [".git", ".hg", ".jj", ".sl", ".svn", ".idea", ".vscode"];

/// Watches a job that is about to start, until its first process leaves the node.
pub(crate) fn watch(session: &Arc<Session>, job: &Arc<Job>, request: &RunRequest, disabled: Shortcuts) {
    // The deputy is about to show the program's command line instead.
    let line = afield_linux::proc::bytes(&format!("{}/cmdline", job.pid)).unwrap_or_default();
    let adviser = Adviser {
        session: Arc::downgrade(session),
        job: Arc::downgrade(job),
        directory: std::fs::read_link(format!("/proc/{}/cwd", job.pid)).unwrap_or_default(),
        command: split_command(&line, request.spawn.arguments.len()),
        remedies: request.remedies,
        may_delegate: !disabled.contains(Shortcut::Delegation)
            && job.supervisor.is_none()
            && allows_owning(session.export.view()),
    };
    *job.waits.lock() = Some(Waits::default());

    let work = move || {
        adviser.advise();
        if let Some(job) = adviser.job.upgrade() {
            *job.waits.lock() = None;
        }
    };
    if let Err(error) = small_thread("advice").spawn(work) {
        debug!("cannot watch a job's waits: {error}");
    }
}

struct Adviser {
    session: Weak<Session>,
    job: Weak<Job>,
    /// The working directory of `afield run`, to which `--own` is relative.
    directory: PathBuf,
    /// The command line, split where an option can be added.
    command: Option<(String, String)>,
    remedies: Remedies,
    may_delegate: bool,
}

impl Adviser {
    fn advise(&self) -> Option<()> {
        let (mut began, mut cpu) = (Instant::now(), None);
        loop {
            std::thread::sleep(INTERVAL);
            let (session, job) = self.session.upgrade().zip(self.job.upgrade())?;
            let root = session
                .guests
                .deputy(job.pid)
                .filter(|root| Arc::ptr_eq(&root.job_record, &job))?;

            let waits = job.waits.lock().replace(Waits::default())?.self_paced();
            let time = std::mem::replace(&mut began, Instant::now()).elapsed();
            // Busy CPUs inflate every measurement but the lowest.
            let (_, round_trip) = session.link.writer().status()?.round_trip.unwrap_or_default();
            let is_slow = |cpu| mostly_waits(waits.total(), round_trip, cpu, time);

            // The node is asked only about a job with enough round trips.
            let before = cpu;
            cpu = is_slow(Duration::ZERO)
                .then(|| cpu_time(session.guests.deputies(), session.link.node(), &job))
                .flatten();
            if cpu
                .zip(before)
                .is_some_and(|(now, before)| is_slow(now.saturating_sub(before)))
            {
                let text = format!(
                    "this job mostly waits for home, {} ms each time, {}",
                    round_trip.as_millis(),
                    self.cause_and_remedy(&job, &waits)?
                );
                session
                    .guests
                    .end_on_error(session.guests.notices().on_terminal(&root, text));
                return Some(());
            }
        }
    }

    fn cause_and_remedy(&self, job: &Job, waits: &Waits) -> Option<String> {
        let may_hold = |directory: &Path| self.may_delegate && could_hold(job, directory).unwrap_or(false);
        // Other programs change the home directory all the time.
        let is_private = |tree: &Path| std::env::home_dir().is_none_or(|home| !home.starts_with(tree));
        let may_own = |tree: &&Path| may_hold(tree) && is_private(tree);
        let owned = waits.tree_to_hold(may_hold).filter(may_own).and_then(|tree| {
            // The job may be filling only one part of a tree that it has made.
            let made = tree
                .ancestors()
                .take_while(|above| is_new(job, above) && may_own(above));
            match made.last() {
                Some(top) if is_temporary(top) => top.parent().filter(may_own),
                top => top.or(Some(tree)),
            }
        });
        let owned = owned.filter(|tree| !is_changed_by_editors(job, tree));
        if let Some(tree) = owned.map(|tree| self.shown(tree)) {
            return Some(format!(
                "to create, rename or remove files in {tree}; if nothing else changes that directory, {}",
                self.suggest(&format!("--own {tree}"))
            ));
        }

        // A volume hides home's files, so it must cover neither the project nor the job's input.
        let volume = waits.busiest_tree().filter(|tree| {
            self.remedies.node_volume
                && is_new(job, tree)
                && !tree
                    .ancestors()
                    .any(|above| is_temporary(above) && is_new(job, above))
                && is_private(tree)
                && !is_changed_by_editors(job, tree)
                && !self.directory.starts_with(tree)
                && tree.metadata().is_ok_and(|status| is_users(&status))
        });
        let remedy = if self.remedies.contain && 2 * waits.internal() > waits.total() {
            format!(
                "if its processes and local ports need not be visible at home, {}",
                self.suggest("--contain")
            )
        } else if let Some(tree) = volume
            .filter(|_| 2 * waits.internal() <= waits.total())
            .map(|tree| self.shown(tree))
        {
            format!(
                "if {tree} can start empty and stay on the node, {}",
                self.suggest(&format!("--node-volume {tree}"))
            )
        } else if self.remedies.spread {
            format!(
                "to run only its CPU-heavy programs on the node, {}",
                self.suggest("--spread")
            )
        } else {
            format!(
                "run it at home or on a nearer node, or see `afield explain {}`",
                job.pid
            )
        };

        let (operation, directory) = waits.main_cause()?;
        let place = directory.map(|directory| format!(" in {}", self.shown(directory)));
        Some(format!(
            "most often for {}{}; {remedy}",
            operation.name(),
            place.unwrap_or_default()
        ))
    }

    fn suggest(&self, option: &str) -> String {
        match &self.command {
            Some((before, after)) => format!("run `{before} {option} {after}`"),
            None => format!("run it with `{option}`"),
        }
    }

    fn shown(&self, path: &Path) -> String {
        let relative = path.strip_prefix(&self.directory).ok();
        let relative =
            relative.filter(|path| !matches!(path.as_os_str().as_encoded_bytes(), [] | [b'-', ..]));
        printable(&shell_word(relative.unwrap_or(path)))
    }
}

/// Quotes a command `line` from `/proc`, and splits it after `run`. Its last `count` words are the job's command.
fn split_command(line: &[u8], count: usize) -> Option<(String, String)> {
    let words = line.strip_suffix(&[0])?.split(|byte| *byte == 0);
    let words: Vec<String> = words
        .map(|word| match word {
            [] => "''".to_owned(),
            word => shell_word(OsStr::from_bytes(word).as_ref()),
        })
        .collect();
    let (own, arguments) = words.split_at_checked(words.len().checked_sub(count)? + 1)?;
    let (before, after) = own.split_at(own[..own.len() - 1].iter().position(|word| word == "run")? + 1);

    let mut arguments = arguments.join(" ");
    if arguments.len() > ARGUMENT_BYTES_MAX || arguments.contains(char::is_control) {
        "...".clone_into(&mut arguments);
    }
    Some((
        printable(&before.join(" ")),
        printable(format!("{} {arguments}", after.join(" ")).trim_end()),
    ))
}

/// Returns whether a directory belongs to the user, and is not for all users.
fn is_users(status: &std::fs::Metadata) -> bool {
    status.uid() == rustix::process::geteuid().as_raw() && status.mode() & libc::S_ISVTX == 0
}

/// Returns whether `--own` would give `job` a directory that it has not held so far, and that is not for all users.
fn could_hold(job: &Job, path: &Path) -> io::Result<bool> {
    let holdings = job.holdings.get();
    if holdings.is_some_and(|holdings| holdings.directories.iter().any(|tree| path.starts_with(tree))) {
        return Ok(false);
    }

    // The dot fails for anything but a directory, such as a FIFO that has taken its place.
    let directory = File::open(path.join("."))?;
    let status = directory.metadata()?;
    Ok(is_users(&status)
        && allows_write_behind(&directory)
        && std::fs::read_dir(path)?.nth(NAMES_MAX).is_none())
}

/// Returns whether editors and prompts at home are likely to write in `tree`, as their `git status` does in `.git`.
fn is_changed_by_editors(job: &Job, tree: &Path) -> bool {
    let is_metadata = |part: Component<'_>| METADATA.iter().any(|name| part.as_os_str() == *name);
    let has_metadata = || {
        METADATA
            .iter()
            .any(|name| tree.join(name).symlink_metadata().is_ok())
    };

    // No editor has opened a repository that the job is still making.
    tree.components().any(is_metadata) || has_metadata() && !is_new(job, tree)
}

/// Returns whether a name looks like one from `mktemp` or a library's equivalent, which differs in the next run.
fn is_temporary(path: &Path) -> bool {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    name.trim_start_matches('.')
        .strip_prefix("tmp")
        .is_some_and(|random| random.len() >= 6)
}

/// Returns whether `path` was created after `job` started.
fn is_new(job: &Job, path: &Path) -> bool {
    let start = UNIX_EPOCH + Duration::from_millis(job.started_ms);
    path.metadata()
        .and_then(|status| status.created())
        .is_ok_and(|created| created > start)
}

/// Returns the CPU time that `job` has used on the node.
fn cpu_time(deputies: &DeputyTable, node: &NodeCalls, job: &Job) -> Option<Duration> {
    let uses = node
        .uses()
        .inspect_err(|error| debug!("a job's CPU time: {error}"))
        .ok()?;
    let its = uses
        .iter()
        .filter(|usage| deputies.get(usage.pid).is_some_and(|guest| guest.job == job.pid));
    let times = its.map(|usage| Duration::from_nanos(usage.cpu_ns));
    Some(times.fold(job.exited_totals().1, Duration::saturating_add))
}
