//! Puts a session's undelivered writes on the node's disk, and ends or shows the jobs of a home that has restarted.
//!
//! While home answers, no write touches the disk. During an outage, the ledger goes there within a [`STEP`], and is synced
//! within a [`SYNC_PERIOD`]. The spool accepts only as much as fits on the disk.
//!
//! A session whose jobs can act without home is listed from its start, since the next agent may come before it has noticed an outage.
//!
//! A draining node does not wait for an agent that has died. It takes an agent for dead if a successor has said so, or if the agent has
//! closed the connection and not come back. One that is merely silent may be on a sleeping laptop, and keeps its grace period.

use std::collections::{BTreeSet, HashMap, HashSet};
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::io;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use afield_context::spool::SILENCE_MAX;
use afield_context::threads::start;
use afield_context::{Context, exits};
use afield_fuse_server::FuseServer;
use afield_fuse_server::receipts;
use afield_guests::quota::Quota;
use afield_guests::sys::signals;
use afield_link::contain::TERMINATION_TIME_MAX;
use afield_link::outage::format_duration;
use afield_link::undelivered::{Action, Detached, Job, LISTED_MAX, Leftovers, Target};
use afield_link::wire::Hello;
use afield_linux::{Pid, Timer, pidfd, proc};
use afield_sync::{Mutex, rank};
use afield_tree::Tree;
use afield_undelivered::directory::{Claim, Directory};
use afield_undelivered::format::{Ending, Header};
use afield_undelivered::ledger::Batch;
use afield_undelivered::now_ms;
use rustix::event::{PollFd, PollFlags, Timespec};
use rustix::process::{Signal, pidfd_send_signal};
use tracing::{debug, info, warn};

use crate::journal::Process;
use crate::outage::{idle_jobs, orphans};
use crate::session::SessionOptions;

/// Makes a session save its writes and die.
pub const END_SIGNAL: Signal = Signal::USR2;

const STEP: Duration = Duration::from_millis(200);
const SYNC_PERIOD: Duration = Duration::from_secs(1);

/// The silence after which unconfirmed writes are worth a message to the user.
const LONG_SILENCE: Duration = Duration::from_secs(6);

/// How long a session without work waits for home, unless home has put the link to rest. Only its caches are lost, and its agent may
/// be gone for good.
const IDLE_SILENCE_MAX: Duration = Duration::from_secs(10);

/// How long a draining node waits for an agent that has closed its connection. A living one reconnects at once.
const RETURN_TIME_MAX: Timer = Timer::new("drain-return", Duration::from_secs(10), Duration::from_secs(1));

/// Lets tests shorten the time that orphans have before `SIGTERM`, without ending their session.
const ORPHAN_TIME_MAX: Timer = Timer::new("orphans", Duration::MAX, Duration::ZERO);

/// A connection that ends after less silence than this has been closed. The link's own timeout is longer.
const CLOSING_SILENCE_MAX: Duration = Duration::from_secs(5);

/// The number of steps between two listings of the directory: while it has something or the session is new, and otherwise.
const WATCH_STEPS: u64 = 5;
const IDLE_STEPS: u64 = 150;

/// The defaults of `spool=` and, on a lent node, `keep=`.
pub(crate) const BYTES_DEFAULT: u64 = 1 << 30;
pub(crate) const DAYS_DEFAULT: u32 = 30;

/// How far writes may exceed `spool=` if they had succeeded before the outage was noticed.
const IN_FLIGHT_BYTES: u64 = 64 << 20;

/// The free space that the spool leaves on the disk.
const FREE_BYTES_MIN: u64 = 64 << 20;

/// Maximum size of the lost writes that wait in memory for disk space.
const LOST_BYTES_MAX: u64 = 512 << 20;

/// Returns whether the home has anything in `directory`. First tells the sessions from before its boot, whose devices the
/// new one may need.
pub fn greet(directory: &Directory, hello: &Hello) -> bool {
    let greeted = directory.list().and_then(|all| {
        let uptime = Duration::from_nanos(hello.boottime_ns);
        let old = all
            .sessions
            .iter()
            .filter(|it| it.precedes_boot_of(&hello.origin, uptime, all.now_ms));
        directory.apply(&Vec::from_iter(old.map(|it| Action::Orphan(it.id.clone()))))?;
        Ok(!all.files.is_empty() || all.sessions.iter().any(|it| it.origin != hello.origin))
    });
    greeted
        .inspect_err(|error| debug!("{}: {error}", directory.path().display()))
        .unwrap_or(false)
}

/// Tells the `session` process that its agent is gone. Returns whether it continues, and is listed.
pub fn orphan(directory: &Directory, session: Process) -> bool {
    let continues = id_of(session).and_then(|id| {
        directory.apply(&[Action::Orphan(id.clone())])?;
        Ok(directory
            .list()?
            .sessions
            .iter()
            .any(|it| it.id == id && it.is_orphan))
    });
    continues
        .inspect_err(|error| debug!("{}: {error}", directory.path().display()))
        .unwrap_or(false)
}

/// Returns a session's name in the directory, which several machines and containers may share.
fn id_of(session: Process) -> io::Result<String> {
    let identity = (
        proc::boot_id()?,
        proc::link("self/ns/pid")?,
        session.pid,
        session.start,
    );
    Ok(format!(
        "{:016x}",
        BuildHasherDefault::<DefaultHasher>::new().hash_one(identity)
    ))
}

#[derive(Default)]
struct State {
    claim: Option<Claim>,
    /// The options that name the directories of the node which jobs can change.
    directories: Vec<String>,
    lost: Vec<Batch>,
    /// The paths of files that home has not described, by inode.
    paths: HashMap<u64, Vec<u8>>,
    /// The time of the last contact, during an outage.
    contact_ms: Option<u64>,
    synced: Option<Instant>,
    is_orphan: bool,
    /// When it was declared an orphan, if it has noticed no outage since.
    doubted: Option<Instant>,
    /// The jobs that have been killed. Their threads stay for as long as they wait for home.
    ended: HashSet<Pid>,
    /// When jobs have got `SIGTERM`.
    terminated: HashMap<Pid, Instant>,
    /// The jobs whose end has been [explained](Keeper::explain).
    explained: HashSet<Pid>,
    survey: orphans::Survey,
    last_error: Option<io::ErrorKind>,
    /// Since when the session has had neither contact nor anything that home lacks.
    idle: Option<Instant>,
    is_resting: bool,
    is_finished: bool,
}

pub struct Keeper {
    pub directory: Directory,
    context: Arc<Context>,
    tree: Arc<Tree>,
    files: Arc<FuseServer>,
    init: OwnedFd,
    header: Header,
    /// The session's description, without times, jobs and directories.
    description: Detached,
    /// Whether jobs have effects that do not pass through home.
    acts_alone: bool,
    grace: Duration,
    bytes_max: u64,
    quota: Quota,
    /// Whether home has yet to be notified of a new file.
    has_news: AtomicBool,
    state: Mutex<State, rank::Keeper>,
}

impl std::fmt::Debug for Keeper {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter
            .debug_tuple("Keeper")
            .field(&self.description.id)
            .finish()
    }
}

impl Keeper {
    /// Returns `None` for the embedded node.
    pub fn start(
        context: &Arc<Context>,
        tree: &Arc<Tree>,
        files: &Arc<FuseServer>,
        hello: &Hello,
        terms: &SessionOptions,
        init: Pid,
    ) -> io::Result<Option<Arc<Self>>> {
        let Some(directory) = terms.undelivered() else {
            return Ok(None);
        };
        let id = id_of(Process::of(Pid::current()).ok_or(io::ErrorKind::NotFound)?)?;
        let days = terms
            .limits
            .keep_days
            .or((!terms.has_account).then_some(DAYS_DEFAULT));
        let directories = hello.resources.writable_directories();

        let keeper = Arc::new(Self {
            directory,
            context: Arc::clone(context),
            tree: Arc::clone(tree),
            files: Arc::clone(files),
            init: pidfd::open(init)?,
            header: Header {
                session: id.clone(),
                machine: format!("{:.64}", hello.origin.machine),
                keep_seconds: days.map(|days| u64::from(days) * 86_400),
                ending: None,
            },
            acts_alone: !directories.is_empty() || hello.resources.network,
            description: Detached {
                id,
                origin: hello.origin.clone(),
                ..Detached::default()
            },
            grace: terms.outage.grace.unwrap_or_default(),
            bytes_max: terms.limits.spool_bytes.unwrap_or(BYTES_DEFAULT),
            quota: terms.quota.clone(),
            has_news: AtomicBool::new(false),
            state: Mutex::default(),
        });

        if keeper.acts_alone {
            keeper.set_directories(directories);
        }

        let (keeping, asking) = (Arc::clone(&keeper), Arc::clone(&keeper));
        let requests = signals::block_and_watch(&[END_SIGNAL.as_raw()])?;
        start("keeper", move || keeping.run(&requests))?;
        // A full link blocks this one.
        start("receipts", move || asking.talk_to_home())?;

        // With the node's network, a daemon may still have clients.
        if keeper.acts_alone && hello.resources.is_contained && !hello.resources.network {
            let context = Arc::clone(context);
            start("idle jobs", move || idle_jobs::report(&context))?;
        }
        Ok(Some(keeper))
    }

    /// Publishes the options that name the directories which jobs can change from now on.
    pub fn set_directories(&self, directories: Vec<String>) {
        let mut state = self.state.lock();
        state.directories = directories;
        self.advance(&mut state);
    }

    /// Lists what the home has on this node besides this session.
    pub fn leftovers(&self) -> io::Result<Leftovers> {
        let mut all = self.directory.list()?;
        all.sessions.retain(|session| session.id != self.description.id);
        Ok(all)
    }

    fn talk_to_home(&self) {
        let mut last = Leftovers::default();
        for step in 1.. {
            std::thread::sleep(STEP);
            receipts::refresh(&self.files);
            exits::refresh(&self.context);

            let period = if last.is_empty() && step > IDLE_STEPS {
                IDLE_STEPS
            } else {
                WATCH_STEPS
            };
            if self.silence().is_some() || !self.has_news.swap(false, Ordering::AcqRel) && step % period != 0
            {
                continue;
            }
            // An unusable directory is reported when it is needed.
            let mut now = self.leftovers().unwrap_or_default();
            now.now_ms = 0;
            now.sessions.retain(|session| !session.has_contact);
            if now != last
                && let Err(error) = self.context.home.leftovers_changed()
            {
                return debug!("notifying home: {error}");
            }
            last = now;
        }
    }

    /// Returns the time since the last contact, if home is away.
    fn silence(&self) -> Option<Duration> {
        let status = self.context.writer.status()?;
        (status.down.is_some() || status.silent >= SILENCE_MAX).then_some(status.silent)
    }

    /// Returns whether home has closed the connection, and has had the time to reconnect.
    fn has_home_left(&self) -> bool {
        self.context.writer.status().is_some_and(|status| {
            status.down.is_some_and(|down| {
                down >= RETURN_TIME_MAX.get() && status.silent.saturating_sub(down) < CLOSING_SILENCE_MAX
            })
        })
    }

    /// Sends `SIGTERM` to those of `jobs` that have not had it, and marks those as ended whose time is over.
    fn terminate(&self, state: &mut State, jobs: impl IntoIterator<Item = Pid>) {
        for job in jobs {
            state.terminated.entry(job).or_insert_with(|| {
                orphans::terminate_job(&self.context, job);
                Instant::now()
            });
        }

        let overdue = (state.terminated.iter()).filter(|(_, since)| since.elapsed() >= TERMINATION_TIME_MAX);
        state.ended.extend(overdue.map(|(job, _)| *job));
    }

    /// Leaves home the `cause` for which the node is about to end `job`, unless that is ending already.
    fn explain(&self, state: &mut State, job: &Job, cause: &str) {
        let is_ending = state.ended.contains(&job.pid) || state.terminated.contains_key(&job.pid);
        // Any other job is known to end with its home. Without receipts, the node must keep nothing.
        let is_reported = self.acts_alone && self.context.receipts.is_enabled();
        if is_ending || !is_reported || !state.explained.insert(job.pid) {
            return;
        }

        let ending = Ending {
            job: job.clone(),
            cause: format!("{cause:.1000}"),
        };
        if let Err(error) = self
            .claim(&mut state.claim)
            .and_then(|claim| claim.report(ending))
        {
            warn!(
                "home will not learn that job {} is ended because {cause}: {error}",
                job.pid
            );
        }
    }

    /// Explains the end of `jobs` at the end of the grace period or of the node.
    fn explain_all(&self, state: &mut State, jobs: &BTreeSet<Arc<Job>>) {
        let cause = match self.quota.is_draining() {
            true => "the node was shutting down".to_owned(),
            false => format!(
                "the node keeps a job for only {} without its home (`link.grace_seconds`)",
                format_duration(self.grace)
            ),
        };
        for job in jobs {
            self.explain(state, job, &cause);
        }
    }

    /// Marks the jobs that can do nothing more as ended.
    fn end_stuck_jobs(&self, state: &mut State) {
        let stuck = state.survey.stuck_jobs(&self.context, &self.tree, &self.files);
        if stuck.is_empty() {
            return;
        }

        let mut waits = state.survey.waits.clone();
        waits.retain(|(pid, _)| stuck.contains(pid));
        for job in orphans::unfinished_jobs(&self.context) {
            if let Some((_, wait)) = waits.iter().find(|(pid, _)| *pid == job.pid) {
                let cause = format!("it was waiting {wait}, and could never continue after home's restart");
                self.explain(state, &job, &cause);
            }
        }
        state.ended.extend(stuck);
    }

    fn run(&self, requests: &OwnedFd) {
        let timeout = Timespec {
            tv_sec: 0,
            tv_nsec: STEP.subsec_nanos().into(),
        };
        while rustix::event::poll(&mut [PollFd::new(requests, PollFlags::IN)], Some(&timeout)) != Ok(1) {
            let state = &mut *self.state.lock();
            if state.is_finished {
                return;
            }

            self.advance(state);
            if state.is_orphan && (!self.acts_alone || self.jobs(state).is_empty()) {
                info!("home has restarted, and no job can continue");
                break;
            }

            let is_resting = self
                .context
                .writer
                .status()
                .is_some_and(|status| status.is_resting);
            if !std::mem::replace(&mut state.is_resting, is_resting) && is_resting {
                afield_linux::process::release_freed_memory();
            }

            let is_idle = !is_resting
                && self.silence().is_some()
                && state.lost.is_empty()
                && exits::are_complete(&self.context);
            state.idle = is_idle.then(|| state.idle.unwrap_or_else(Instant::now));
            if state
                .idle
                .is_some_and(|since| since.elapsed() >= IDLE_SILENCE_MAX)
            {
                info!("home is away, and has left no work");
                break;
            }
        }

        self.finish();
        afield_linux::process::exit(0);
    }

    fn advance(&self, state: &mut State) {
        let result = self.step(state);
        if let Err(error) = &result {
            self.context.spool.set_disk_room(0);
            if state.last_error != Some(error.kind()) {
                warn!(
                    "cannot keep writes in {}: {error}",
                    self.directory.path().display()
                );
            }
        }
        state.last_error = result.err().map(|error| error.kind());
    }

    fn step(&self, state: &mut State) -> io::Result<()> {
        let silence = self.silence();
        let is_due = state.synced.is_none_or(|time| time.elapsed() >= SYNC_PERIOD);
        state.contact_ms = silence.map(|silence| {
            state
                .contact_ms
                .unwrap_or(now_ms().saturating_sub(silence.as_millis() as u64))
        });
        let mut requests = state
            .claim
            .as_ref()
            .map(Claim::requests)
            .transpose()?
            .unwrap_or_default();

        // A session that has contact belongs to its agent. It takes a while to be sure of that.
        state.doubted =
            (requests.is_orphan && silence.is_none()).then(|| state.doubted.unwrap_or_else(Instant::now));
        requests.is_orphan &= state.doubted.is_none_or(|since| since.elapsed() >= LONG_SILENCE);
        let is_draining = self.quota.is_draining();
        state.is_orphan = silence.is_some()
            && (state.is_orphan || requests.is_orphan || is_draining && self.has_home_left());
        if let Some(silence) = silence {
            self.context
                .receipts
                .ledger()
                .note_outage(silence >= LONG_SILENCE || state.is_orphan);
            state.ended.extend(&requests.jobs);
            // The end of the grace period would kill them unsaved.
            let time = self.grace.saturating_sub(TERMINATION_TIME_MAX);
            let is_over = is_draining || silence >= time.min(ORPHAN_TIME_MAX.get());
            let ending = (state.is_orphan && is_over && self.acts_alone).then(|| self.jobs(state));
            if ending.is_some() {
                self.explain_all(state, &orphans::unfinished_jobs(&self.context));
            }
            let ending = ending.into_iter().flatten().map(|job| job.pid);
            self.terminate(state, ending.chain(requests.terminations.iter().copied()));
            if state.is_orphan && is_due {
                self.end_stuck_jobs(state);
            }
            state
                .ended
                .iter()
                .for_each(|job| receipts::note_kill(&self.files, *job));
            orphans::kill_jobs(&self.context, &state.ended);
        } else {
            state.ended.clear();
            state.terminated.clear();
            state.explained.clear();
        }

        let jobs = silence.map(|_| self.jobs(state)).unwrap_or_default();
        if state.is_orphan && (!self.acts_alone || jobs.is_empty()) {
            return Ok(());
        }
        if self.acts_alone || !jobs.is_empty() || silence >= Some(SILENCE_MAX) {
            self.claim(&mut state.claim)?;
        }
        let saved = self.save(state, silence.is_some());
        let Some(claim) = &mut state.claim else {
            return saved;
        };

        if silence.is_some() && saved.is_ok() && self.context.receipts.is_enabled() {
            let usage = self.directory.usage()?;
            // Half, because writes have been accepted since the save, and other sessions have the same room.
            let room = self
                .bytes_max
                .saturating_sub(usage.used_bytes)
                .min(usage.free_bytes.saturating_sub(FREE_BYTES_MIN))
                / 2;
            self.context.spool.set_disk_room(room as usize);
        }
        if state.is_orphan && requests != Default::default() {
            let ends = claim.finish()?;
            self.context
                .receipts
                .ledger()
                .forget(|target| ends.get(&target).copied().unwrap_or(0));
        }

        let (contact_ms, is_idle) = (
            state.contact_ms.unwrap_or(0),
            silence.is_none() || jobs.is_empty() && claim.open_bytes() == 0,
        );
        let mut projects = silence
            .map(|_| orphans::projects(&self.context))
            .unwrap_or_default();
        projects.retain(|pid, _| jobs.iter().any(|job| job.pid == *pid));
        claim.publish((self.acts_alone || silence.is_some()).then(|| Detached {
            has_contact: silence.is_none(),
            is_idle,
            contact_ms,
            expiry_ms: contact_ms.saturating_add(self.grace.as_millis() as u64),
            is_orphan: state.is_orphan,
            waits: Vec::from_iter(state.survey.waits.iter().take(LISTED_MAX).cloned()),
            jobs,
            directories: state.directories.clone(),
            ..self.description.clone().with_projects(projects)
        }))?;
        claim.acknowledge(&requests)?;
        if is_due {
            state.synced = Some(Instant::now());
            claim.sync()?;
        }
        saved
    }

    fn jobs(&self, state: &State) -> Vec<Job> {
        let pids = self.context.guests.lock().pids();
        let jobs: BTreeSet<_> = pids
            .into_iter()
            .filter_map(|pid| afield_context::receipts::job_of(&self.context, pid))
            .collect();
        jobs.into_iter()
            .filter(|job| !state.ended.contains(&job.pid))
            .take(LISTED_MAX)
            .map(Arc::unwrap_or_clone)
            .collect()
    }

    fn claim<'a>(&self, slot: &'a mut Option<Claim>) -> io::Result<&'a mut Claim> {
        let claim = slot
            .take()
            .map_or_else(|| self.directory.claim(self.header.clone()), Ok)?;
        Ok(slot.insert(claim))
    }

    /// Saves the lost writes, and the unconfirmed ones if home `is_away` or is still catching up.
    fn save(&self, state: &mut State, is_away: bool) -> io::Result<()> {
        receipts::note_closes(&self.files);
        let mut ledger = self.context.receipts.ledger();
        state.lost.extend(ledger.take_lost());
        let mut unconfirmed = match &state.claim {
            Some(claim) if claim.open_bytes() > 0 => ledger.unconfirmed(|target| claim.end_of(target)),
            _ if is_away => ledger.unconfirmed(|_| 0),
            _ => Vec::new(),
        };
        drop(ledger);

        if !is_away {
            unconfirmed.iter_mut().for_each(|batch| batch.writes.clear());
            if !state
                .claim
                .as_ref()
                .is_some_and(|claim| claim.is_needed(&unconfirmed))
            {
                unconfirmed.clear();
            }
            state.paths.clear();
        }
        if state.claim.is_none() && state.lost.is_empty() && unconfirmed.is_empty() {
            return Ok(());
        }
        // Home may have been executing writes for as long as it can be silent.
        let cutoff_ms = state.contact_ms.unwrap_or_else(now_ms) + SILENCE_MAX.as_millis() as u64;
        let cutoff_ms = self.context.receipts.time_at_home(cutoff_ms);
        for Batch { description, .. } in state.lost.iter_mut().chain(&mut unconfirmed) {
            description.cutoff_ms.get_or_insert(cutoff_ms);
            if let (Target::Inode(inode), []) = (description.target, &description.path[..]) {
                let cached = || self.tree.cached().path_of(inode);
                description
                    .path
                    .clone_from(state.paths.entry(inode).or_insert_with(cached));
            }
        }

        let bytes = |batches: &[Batch]| batches.iter().map(Batch::bytes).sum::<u64>();
        while bytes(&state.lost) > LOST_BYTES_MAX
            && let Some(batch) = state.lost.pop()
        {
            warn!(
                "dropping writes of job {}, for which there is no space",
                batch.description.job.pid
            );
        }
        let claim = self.claim(&mut state.claim)?;
        // Until this has succeeded, the open file must not mark these writes as delivered.
        if !state.lost.is_empty() {
            claim.check_room(
                bytes(&state.lost),
                self.bytes_max
                    .saturating_add(claim.open_bytes() + IN_FLIGHT_BYTES),
            )?;
            claim.keep(&mut state.lost)?;
            state.lost.clear();
            self.has_news.store(true, Ordering::Release);
        }
        claim.check_room(
            bytes(&unconfirmed),
            self.bytes_max.saturating_add(IN_FLIGHT_BYTES),
        )?;
        claim.update(unconfirmed)
    }

    /// Kills the guests, and leaves their undelivered writes for home's next contact.
    pub fn finish(&self) {
        let jobs = orphans::unfinished_jobs(&self.context);
        let guests = self.context.guests.lock().pids();
        guests
            .into_iter()
            .for_each(|pid| receipts::note_kill(&self.files, pid));
        if let Err(errno) = pidfd_send_signal(&self.init, Signal::KILL) {
            debug!("killing init: {errno}");
        }
        self.context.receipts.close();

        let state = &mut *self.state.lock();
        if std::mem::replace(&mut state.is_finished, true) {
            return;
        }
        let away = |contact_ms| Duration::from_millis(now_ms().saturating_sub(contact_ms));
        if state
            .contact_ms
            .is_some_and(|time| away(time) + STEP >= self.grace)
        {
            self.explain_all(state, &jobs);
        }
        let saved = self.save(state, true);
        if let Err(error) = saved.and(state.claim.take().map_or(Ok(()), Claim::release)) {
            warn!(
                "undelivered writes are lost: {}: {error}",
                self.directory.path().display()
            );
        }
    }
}
