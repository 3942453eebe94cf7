//! Fetches the writes that a node has kept, and finds the jobs that earlier agents have left there.
//!
//! The writes and jobs of another machine with the same key are left alone, unless the user asks for them.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use afield_coordination::events::Kind;
use afield_home_sys::thread::spawn;
use afield_link::contain::ProjectRoot;
use afield_link::origin;
use afield_link::undelivered::{Action, Detached, LISTED_MAX, Leftovers};
use afield_link::wire::presentable;
use afield_linux::Pid;
use afield_proto::messages::Recovery;
use afield_rpc::CallError;
use afield_sync::mpsc::{Receiver, RecvTimeoutError, channel};
use afield_sync::{Mutex, rank};
use afield_undelivered::store::{Contents, Store};
use tracing::warn;

use super::Outages;
use crate::session::parts::PartRef;

/// How long a new session waits for a fetch, which then continues in the background.
const FETCH_WAIT_MAX: Duration = Duration::from_secs(2);

/// Lets one session at a time fetch from each node.
static TURNS: Mutex<BTreeMap<String, Arc<Mutex<(), rank::SessionTask>>>> = Mutex::new(BTreeMap::new());

/// The latest jobs of which a deputy was killed, each with whether its fenced writes have been announced. Any session may fetch those.
static KILLED: Mutex<VecDeque<(Pid, bool)>> = Mutex::new(VecDeque::new());

#[derive(Debug, thiserror::Error)]
pub(crate) enum FetchError {
    #[error(transparent)]
    Call(#[from] CallError),
    /// The node's own reason, made safe to print.
    #[error("{0}")]
    Refused(String),
    #[error("saving in {}: {}", .0.display(), afield_proto::text::strip_os_error_codes(&.1.to_string()))]
    Store(PathBuf, #[source] io::Error),
}

#[derive(Debug, Default)]
pub(crate) struct Fetcher {
    store: OnceLock<Store>,
    /// Whether the node itself is restricted. A view can also have the restrictions of other nodes.
    is_restricted: AtomicBool,
    /// The node's other sessions that have no contact, as last reported.
    pub(super) detached: Mutex<Vec<Detached>>,
    /// Whether a thread waits for its turn to fetch.
    is_queued: AtomicBool,
    /// Why the node still has writes for this machine. The next job says so.
    delay: Mutex<Option<String>>,
    /// The projects that the store lists for this session, each with its first job. `None` until it has a record of the session.
    projects: Mutex<Option<Vec<(Pid, ProjectRoot)>>>,
}

impl Outages {
    /// Call when a session begins. `root` is the store of saved bytes.
    pub(crate) fn find_leftovers(&self, this: &PartRef<Self>, root: &Path, is_restricted: bool) {
        self.fetcher.is_restricted.store(is_restricted, Ordering::SeqCst);
        let store = self.fetcher.store.get_or_init(|| Store::new(root));
        let grant = Vec::from_iter(self.export.view().rule_sets());
        if is_restricted && let Err(error) = store.record_grant(self.link.name(), &grant) {
            warn!("{}", failed_in(store)(error));
        }

        let surveyed = match self.link.welcome().outage.has_leftovers {
            true => self.survey(true).map(|_| self.await_fetch(this)),
            false => store.set_orphans(self.link.name(), &[]).map_err(failed_in(store)),
        };
        if let Err(error) = surveyed {
            warn!("earlier jobs on node {} are unknown: {error}", self.link.name());
        }
    }

    /// Serves a command's request, and returns what remains on the node.
    pub(crate) fn recover(&self, request: Recovery) -> Result<Leftovers, FetchError> {
        if let Recovery::Fetch { ends: Some(pid) } = request {
            let find = |all: Leftovers| {
                Vec::from_iter(
                    all.sessions
                        .into_iter()
                        .filter(|it| it.jobs.iter().any(|job| job.pid == pid)),
                )
            };
            let mut found = find(self.survey(false)?);
            if found.len() > 1 {
                found.retain(is_own_orphan);
            }
            let Some(Detached { id, .. }) = found.pop() else {
                return Err(FetchError::Refused(format!(
                    "{pid} does not identify a job without contact there"
                )));
            };

            if find(self.act(vec![Action::End(id.clone(), pid)])?)
                .iter()
                .any(|it| it.id == id)
            {
                return Err(FetchError::Refused(format!(
                    "job {pid} has not ended yet: see `afield ps`"
                )));
            }
        }
        self.fetch(request != Recovery::FetchOwn)
    }

    /// Lets `afield ps`, and `afield stop` in its `project`, find the node of `job` after a restart.
    pub(crate) fn note_job(&self, job: Pid, project: Option<&ProjectRoot>) {
        if !self.can_have_orphans() {
            return;
        }

        let mut recorded = self.fetcher.projects.lock();
        let is_first = recorded.is_none();
        let projects = recorded.get_or_insert_default();
        let new = project.filter(|project| projects.iter().all(|(_, other)| other != *project));
        if is_first || new.is_some() {
            projects.extend(new.map(|project| (job, project.clone())));
            self.record_projects(Some(projects.as_slice()));
        }
    }

    /// Call when the session has ended without jobs.
    pub(crate) fn forget_projects(&self) {
        if self.fetcher.projects.lock().take().is_some() {
            self.record_projects(None);
        }
    }

    fn record_projects(&self, projects: Option<&[(Pid, ProjectRoot)]>) {
        if let Some(store) = self.fetcher.store.get()
            && let Err(error) = store.set_projects(self.link.name(), self.link.number(), projects)
        {
            warn!("{}", failed_in(store)(error));
        }
    }

    /// Has the node terminate the jobs that earlier agents of this machine have left in `project`.
    pub(crate) fn terminate_orphans(&self, project: &ProjectRoot) -> Result<(), FetchError> {
        let mut actions = Vec::new();
        for session in self.fetcher.detached.lock().iter().filter(|it| is_own_orphan(it)) {
            let jobs = session.jobs_of(project);
            actions.extend(jobs.map(|job| Action::Terminate(session.id.clone(), job)));
        }

        if !actions.is_empty() {
            self.act(actions)?;
        }
        Ok(())
    }

    /// Returns what the user must know before a job starts in this session.
    pub(crate) fn leftover_notices(&self, this: &PartRef<Self>) -> Vec<String> {
        let (fetcher, name) = (&self.fetcher, self.link.name());
        if fetcher.delay.lock().is_some() {
            self.await_fetch(this);
        }
        let mut all = fetcher
            .store
            .get()
            .map(Store::take_announcements)
            .unwrap_or_default();
        all.extend(fetcher.delay.lock().iter().map(|why| {
            format!(
                "node {name} has undelivered writes of earlier jobs ({why}): see `afield recover --on {name}`"
            )
        }));

        let ours = self.export.resources().writable_directories();
        for other in fetcher.detached.lock().iter() {
            let overlaps = |ours: &&String| {
                other
                    .directories
                    .iter()
                    .any(|theirs| Path::new(ours).starts_with(theirs) || Path::new(theirs).starts_with(ours))
            };
            let Some(directory) = ours.iter().find(overlaps) else {
                continue;
            };
            all.extend(other.jobs.iter().map(|job| {
            let (pid, command) = (job.pid, presentable(&job.command));
            format!("job {pid} ({command}) has lost its connection to the machine that started it, but \
                still runs on node {name} and can write to {directory}; `afield recover --on {name} --end {pid}` ends it")
        }));
        }
        all
    }

    /// Leaves a message for the user's next command.
    pub(crate) fn announce_failure(&self, text: &str) {
        if let Some(store) = self.fetcher.store.get()
            && let Err(error) = store.announce_failure(self.link.name(), text)
        {
            warn!("{text}; {}", failed_in(store)(error));
        }
    }

    /// Fetches in the background. The channel is closed afterwards.
    pub(crate) fn fetch_later(&self, this: &PartRef<Self>) -> Receiver<()> {
        let ((running, done), shared) = (channel(), this.clone());
        let work = move || {
            if let Err(error) = shared.fetch(false) {
                warn!("fetching undelivered writes from {}: {error}", shared.link.name());
            }
            drop(running);
        };
        if !self.fetcher.is_queued.swap(true, Ordering::SeqCst)
            && let Err(error) = spawn("fetch", work)
        {
            self.fetcher.is_queued.store(false, Ordering::SeqCst);
            warn!("fetching undelivered writes: {error}");
        }
        done
    }

    fn await_fetch(&self, this: &PartRef<Self>) {
        if self.fetch_later(this).recv_timeout(FETCH_WAIT_MAX) == Err(RecvTimeoutError::Timeout) {
            tracing::debug!("still fetching from {}", self.link.name());
        }
    }

    fn act(&self, actions: Vec<Action>) -> Result<Leftovers, FetchError> {
        let mut all = self
            .link
            .node()
            .leftovers(actions)?
            .map_err(|why| FetchError::Refused(presentable(&why)))?;
        all.files.truncate(LISTED_MAX);
        all.sessions.truncate(LISTED_MAX);
        all.sessions.retain(|it| it.origin != *origin::OURS);
        for session in &mut all.sessions {
            session.jobs.truncate(LISTED_MAX);
            session.projects.truncate(LISTED_MAX);
            session.identities.truncate(LISTED_MAX);
        }
        Ok(all)
    }

    /// Tells the sessions whose agent is gone, and records those that continue. If it `repeats` that, they offer their latest writes.
    fn survey(&self, repeats: bool) -> Result<Leftovers, FetchError> {
        let orphans = |all: &Leftovers| {
            Vec::from_iter(
                all.sessions
                    .iter()
                    .filter(|it| origin::is_gone(it, all.now_ms) || is_own_orphan(it))
                    .cloned(),
            )
        };
        let mut all = self.act(Vec::new())?;

        let mut new = orphans(&all);
        new.retain(|it| repeats || !it.is_orphan);
        if !new.is_empty() {
            all = self.act(new.into_iter().map(|it| Action::Orphan(it.id)).collect())?;
        }

        self.fetcher.detached.lock().clone_from(&all.sessions);
        if let Some(store) = self.fetcher.store.get()
            && let Err(error) = store.set_orphans(self.link.name(), &orphans(&all))
        {
            warn!("{}", failed_in(store)(error));
        }
        Ok(all)
    }

    /// Moves the node's finished files for this machine into the store. If the user `has_asked`, moves those for others too.
    fn fetch(&self, has_asked: bool) -> Result<Leftovers, FetchError> {
        let (fetcher, name) = (&self.fetcher, self.link.name());
        let turn = Arc::clone(TURNS.lock().entry(name.to_owned()).or_default());
        let _turn = turn.lock();
        fetcher.is_queued.store(false, Ordering::SeqCst);

        let mut all = self.survey(has_asked)?;
        let Some(store) = fetcher.store.get() else {
            return Ok(all);
        };
        for kept in all
            .files
            .clone()
            .iter()
            .filter(|kept| has_asked || kept.machine == origin::OURS.machine)
        {
            let read = |offset| {
                if offset > 0 {
                    *fetcher.delay.lock() = Some("they are being fetched".to_owned());
                }
                let chunk = self
                    .link
                    .node()
                    .read_kept(kept.name.clone(), offset)
                    .map_err(io::Error::other)?;
                chunk
                    .map(|chunk| chunk.0)
                    .map_err(|why| io::Error::other(presentable(&why)))
            };
            let saved = store
                .fetch(name, kept, fetcher.is_restricted.load(Ordering::SeqCst), read)
                .and_then(|path| self.report_saved(store, path))
                .map_err(failed_in(store));
            *fetcher.delay.lock() = saved.as_ref().err().map(ToString::to_string);
            saved?;

            all = self.act(vec![Action::Remove(kept.name.clone())])?;
        }
        *fetcher.delay.lock() = None;
        Ok(all)
    }

    fn report_saved(&self, store: &Store, path: PathBuf) -> io::Result<()> {
        let mut contents = Contents::default();
        contents.add(self.link.name(), path);

        for ((node, job), (cause, _)) in &contents.causes {
            let text = format!(
                "node {node} has ended the orphaned job {} ({}), because {}; `afield run --detach` starts a job that needs no home",
                job.pid,
                presentable(&job.command),
                presentable(cause)
            );
            self.announce_failure(&text);
            self.reports.journal().record(Kind::Link, job.pid, text);
        }

        let mut jobs: BTreeMap<Pid, u64> = BTreeMap::new();
        for saved in contents.saved.values() {
            *jobs.entry(saved.description.job.pid).or_default() += saved.bytes();
        }
        for (job, bytes) in jobs.into_iter().take(LISTED_MAX) {
            let text = format!(
                "saved {bytes} undelivered bytes from node {}: see `afield recover`",
                self.link.name()
            );
            self.reports.journal().record(Kind::Link, job, text);
        }

        let mut is_news = false;
        for saved in contents.saved.values() {
            is_news |= match KILLED
                .lock()
                .iter_mut()
                .find(|(job, _)| *job == saved.description.job.pid)
            {
                Some((_, is_announced)) => !std::mem::replace(is_announced, true),
                None => saved.description.is_overdue,
            };
        }
        match is_news {
            true => store.announce(self.link.name()),
            false => Ok(()),
        }
    }
}

fn failed_in(store: &Store) -> impl Fn(io::Error) -> FetchError {
    |error| FetchError::Store(store.path().to_owned(), error)
}

fn is_own_orphan(session: &Detached) -> bool {
    session.is_orphan && session.origin.machine == origin::OURS.machine
}

pub(crate) fn note_kill(job: Pid) {
    let mut killed = KILLED.lock();
    killed.retain(|(other, _)| *other != job);
    killed.push_front((job, false));
    killed.truncate(LISTED_MAX);
}
