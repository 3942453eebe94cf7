//! The process that serves one snapshot, and starts its jobs.
//!
//! It is the init of their pid namespace, so no job outlives its files. The jobs share that namespace as they share the layer: a pid in
//! a file's name or in a lock file means the same to all. Its parent stays outside, and syncs the layer at the end.
//!
//! The keeper never touches the overlay itself. If it were killed during such a call, the call would wait for its own FUSE server.

mod files;
pub mod mounts;
mod queue;
pub mod waits;

use std::collections::HashMap;
use std::fs::File;
use std::io::{self, Write};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::FileExt;
use std::process::Stdio;
use std::sync::Arc;
use std::time::{Duration, Instant};

use afield_guests::sys::{namespaces, process, signals};
use afield_link::wall_clock::now_ms;
use afield_linux::{Pid, clone};
use afield_snapshot::Id;
use afield_snapshot::jobs::End;
use rustix::process::WaitOptions;

use self::files::Files;
use self::queue::{Queue, Turn};
use crate::bell::Bell;
use crate::store::{self, Event, Journal, Snapshot};
use crate::{About, Result, part};

/// The line that a keeper prints once it can take jobs. Any other says why it cannot.
pub const READY: &str = "ready";

/// How long a keeper without jobs waits for the next one of a sweep.
const IDLE_TIME: Duration = Duration::from_secs(2);

/// How often the queue is looked at, and a failed write repeated.
const BUSY_INTERVAL: Duration = Duration::from_millis(250);
const QUIET_INTERVAL: Duration = Duration::from_mins(1);

pub fn main(snapshot: &Snapshot) -> Result<()> {
    let (unsynced, init) = reported(enter(snapshot))?;
    if init == Pid::NONE {
        let keeper = reported(Keeper::start(snapshot))?;
        report(READY)?;
        return keeper.run();
    }

    close_output()?;
    process::wait_for_exit(init);
    rustix::fs::syncfs(&unsynced).at(snapshot.directory())?;
    unsynced
        .set_len(0)
        .and_then(|()| unsynced.sync_data())
        .at(snapshot.directory())
}

fn reported<T>(result: Result<T>) -> Result<T> {
    result.or_else(|error| report(&error.to_string()).and(Err(error)))
}

fn report(line: &str) -> Result<()> {
    // A gateway that has gone adds no job, so the keeper exits anyway.
    writeln!(io::stdout(), "{line}").unwrap_or_else(|error| tracing::debug!("the gateway has gone: {error}"));
    close_output()
}

fn close_output() -> Result<()> {
    File::open("/dev/null")
        .and_then(|null| process::place(null, libc::STDOUT_FILENO))
        .about("/dev/null")
}

/// Forks the keeper into its namespaces. Returns the locked file that shows a crash of the node, and the result of the fork.
fn enter(snapshot: &Snapshot) -> Result<(File, Pid)> {
    rustix::process::setsid().about("setsid")?;
    std::env::set_current_dir(snapshot.directory()).at(snapshot.directory())?;

    // This waits until the previous keeper's overlay is gone.
    let path = snapshot.path("unsynced");
    let (unsynced, boot) = (
        store::lock(&path)?,
        afield_linux::proc::boot_id().about("the boot id")?,
    );
    unsynced
        .write_all_at(boot.as_bytes(), 0)
        .and_then(|()| unsynced.sync_data())
        .at(&path)?;

    mounts::become_root()?;
    let namespaces = libc::CLONE_NEWNS | libc::CLONE_NEWPID | libc::CLONE_NEWIPC;
    let init = clone::fork_with(namespaces as u64, libc::SIGCHLD, None);
    Ok((
        unsynced,
        init.about("cannot create namespaces (see `afield doctor NODE`)")?,
    ))
}

struct Running {
    job: Id,
    /// The hardware that the queue has reserved for it.
    units: Vec<String>,
    is_stopped: bool,
}

struct Keeper<'a> {
    snapshot: &'a Snapshot,
    journal: Journal,
    /// The events that the disk has not taken yet.
    unwritten: Vec<Event>,
    files: Arc<Files>,
    queue: Queue<'a>,
    /// By the pid of the job's runner.
    running: HashMap<Pid, Running>,
    children: OwnedFd,
    bell: Bell,
    /// Locked while the keeper takes jobs.
    presence: File,
}

impl<'a> Keeper<'a> {
    fn start(snapshot: &'a Snapshot) -> Result<Self> {
        namespaces::die_with_parent(None).about("PR_SET_PDEATHSIG")?;
        rustix::thread::set_name(c"afield-keeper").about("PR_SET_NAME")?;
        let children = signals::block_and_watch(&[libc::SIGCHLD]).about("signalfd")?;
        let (bell, files) = (Bell::of(snapshot.directory()), mounts::mount(snapshot)?);
        Ok(Self {
            snapshot,
            journal: snapshot.journal()?,
            unwritten: Vec::new(),
            files,
            queue: Queue::new(snapshot)?,
            running: HashMap::new(),
            children,
            bell,
            presence: store::lock(&snapshot.path("keeper.lock"))?,
        })
    }

    fn run(mut self) -> Result<()> {
        let mut busy_at = Instant::now();
        loop {
            // An exit would end all jobs, and the next step may succeed.
            let has_failed = self
                .step()
                .inspect_err(|error| tracing::warn!("{error}"))
                .is_err();
            let interval = match self.is_idle() {
                true if self.journal.history.is_closed || busy_at.elapsed() >= IDLE_TIME => {
                    let _lock = self.snapshot.lock()?;
                    self.journal.refresh()?;
                    if self.is_idle() {
                        return self.presence.unlock().at(self.snapshot.directory());
                    }
                    continue;
                }
                true => IDLE_TIME.saturating_sub(busy_at.elapsed()),
                false if has_failed || self.journal.history.unfinished().count() > self.running.len() => {
                    BUSY_INTERVAL
                }
                false => QUIET_INTERVAL,
            };

            self.bell.wait(interval, Some(self.children.as_fd()));
            if !self.is_idle() {
                busy_at = Instant::now();
            }
        }
    }

    fn is_idle(&self) -> bool {
        self.journal.history.unfinished().next().is_none() && self.unwritten.is_empty()
    }

    fn step(&mut self) -> Result<()> {
        self.reap();
        self.journal.refresh()?;
        self.stop_unwanted()?;

        let waiting = self
            .journal
            .history
            .unfinished()
            .filter(|it| it.started_ms.is_none());
        let (queued, direct): (Vec<_>, Vec<_>) = waiting
            .map(|it| it.job.clone())
            .partition(|it| it.priority.is_some());
        for job in direct {
            self.begin(job.id, Turn::default());
        }

        let units = self.running.values().flat_map(|it| it.units.clone()).collect();
        for (job, turn) in self.queue.take_turns(queued, self.running.len(), units)? {
            match turn {
                Ok(turn) => self.begin(job, turn),
                Err(error) => self.end(job, End::Failed(error.to_string())),
            }
        }

        if !self.unwritten.is_empty() {
            self.journal.log.append(&self.unwritten)?;
            self.unwritten.clear();
            self.snapshot.store.ring();
        }
        Ok(())
    }

    fn record(&mut self, event: Event) {
        self.journal.history.apply(event.clone());
        self.unwritten.push(event);
    }

    fn begin(&mut self, job: Id, turn: Turn) {
        self.record(Event::Started(job, now_ms()));
        let mut command = part("run", self.snapshot);
        command
            .arg(job.to_string())
            .args(&turn.devices)
            .stdin(Stdio::null());

        match self
            .files
            .add_runner(job, || command.spawn().map(|child| Pid::of(&child)))
        {
            Ok(pid) => {
                let (units, is_stopped) = (turn.units, false);
                self.running.insert(
                    pid,
                    Running {
                        job,
                        units,
                        is_stopped,
                    },
                );
            }
            Err(error) => self.end(job, End::Failed(format!("it could not be started: {error}"))),
        }
    }

    fn end(&mut self, job: Id, end: End) {
        self.snapshot.forget_launch(job);
        self.record(Event::Ended(job, end, now_ms()));
    }

    fn stop_unwanted(&mut self) -> Result<()> {
        let history = &self.journal.history;
        for (pid, running) in &mut self.running {
            if !running.is_stopped && history.unwanted.get(&running.job) == Some(&true) {
                signals::kill(*pid, libc::SIGTERM).about("kill")?;
                running.is_stopped = true;
            }
        }

        let waiting = history.unfinished().filter(|it| it.started_ms.is_none());
        for job in Vec::from_iter(
            waiting
                .map(|it| it.job.id)
                .filter(|id| history.unwanted.contains_key(id)),
        ) {
            self.end(job, End::Cancelled);
        }
        Ok(())
    }

    fn reap(&mut self) {
        signals::read_signalfd(&self.children);
        while let Ok(Some((pid, status))) = rustix::process::wait(WaitOptions::NOHANG) {
            let Some(running) = self.running.remove(&pid.into()) else {
                continue;
            };
            let end = match (self.files.remove_runner(pid.into()), status.exit_status()) {
                (Some(why), _) => End::Failed(why),
                (None, Some(code)) => End::Exited(code as u8),
                // The runner had yet to start the job.
                (None, None) if running.is_stopped => End::Exited(128 + libc::SIGTERM as u8),
                (None, None) => End::Failed("afield's process for it was killed on the node".into()),
            };
            self.queue.note_end();
            self.end(running.job, end);
        }
    }
}
