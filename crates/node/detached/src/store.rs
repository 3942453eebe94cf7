//! The files of one home's detached jobs, beside its volumes. `docs/internals/formats.md` has the layout.

use std::collections::{HashMap, HashSet};
use std::fs::{self, DirBuilder, File, TryLockError};
use std::io::ErrorKind;
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use afield_content_cache::tree;
use afield_daemon::admission::{Limits, limits_of};
use afield_daemon::bridge::account_options;
use afield_devices::{Allocation, Lender, Volumes};
use afield_link::wall_clock::now_ms;
use afield_snapshot::calls::Order;
use afield_snapshot::jobs::{End, Job, JobState, Launch, Scope};
use afield_snapshot::{Entry, Hash, Id, RawPath, frames};
use serde::{Deserialize, Serialize};

use crate::log::Log;
use crate::pool::Pool;
use crate::{About, Error, Result, bell};

const DIRECTORY: &str = "detached";

/// Maximum number of paths that are remembered for each kind of notice.
const PATHS_MAX: usize = 8;

/// Opens a file that serves as a lock, or holds one record.
pub(crate) fn open_plain(path: &Path) -> Result<File> {
    let mut options = File::options();
    options
        .read(true)
        .write(true)
        .create(true)
        .mode(0o600)
        .open(path)
        .at(path)
}

pub(crate) fn lock(path: &Path) -> Result<File> {
    let file = open_plain(path)?;
    file.lock().map(|()| file).at(path)
}

pub(crate) fn create_directory(path: &Path) -> Result<()> {
    DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(path)
        .at(path)
}

#[derive(Debug, Clone)]
pub struct Store(PathBuf);

impl Store {
    pub fn beside(volumes: &Volumes) -> Self {
        Self(volumes.path().join(DIRECTORY))
    }

    pub fn directory(&self) -> &Path {
        &self.0
    }

    pub(crate) fn pool(&self) -> Pool {
        Pool(self.0.join("blobs"))
    }

    pub(crate) fn ring(&self) {
        bell::ring(&self.0);
    }

    /// Keeps blobs from being removed.
    pub(crate) fn hold_blobs(&self) -> Result<File> {
        let file = open_plain(&self.0.join("blobs.lock"))?;
        file.lock_shared().map(|()| file).at(&self.0)
    }

    /// Gives the caller the sole right to remove blobs and snapshots.
    pub(crate) fn seize(&self) -> Result<File> {
        lock(&self.0.join("blobs.lock"))
    }

    pub(crate) fn place(&self, id: Id) -> Snapshot {
        Snapshot {
            id,
            directory: self.0.join("snapshots").join(id.to_string()),
            store: self.clone(),
        }
    }

    pub(crate) fn snapshot(&self, id: Id) -> Result<Snapshot> {
        Some(self.place(id))
            .filter(Snapshot::is_made)
            .ok_or(Error::Unknown)
    }

    /// Includes the snapshots whose creation was interrupted.
    pub(crate) fn places(&self) -> Result<Vec<Snapshot>> {
        let paths = tree::entries(&self.0.join("snapshots")).at(&self.0)?;
        let mut ids = Vec::from_iter(paths.iter().filter_map(|path| Id::of_file(path)));
        ids.sort();
        Ok(ids.into_iter().map(|id| self.place(id)).collect())
    }

    pub(crate) fn snapshots(&self) -> Result<Vec<Snapshot>> {
        Ok(self.places()?.into_iter().filter(Snapshot::is_made).collect())
    }

    /// Removes the store, unless a job or its user may still need something in it. Returns whether it is gone.
    pub fn purge(&self) -> Result<bool> {
        if !self.0.exists() {
            return Ok(true);
        }

        let _all = self.seize()?;
        for snapshot in self.snapshots()? {
            if snapshot.has_layer() {
                return Ok(false);
            }
        }
        tree::remove(&self.0).at(&self.0)?;
        let home = self.0.parent().unwrap_or(&self.0);
        afield_linux::own_files::remove_if_empty(home)
            .map(|_| true)
            .at(home)
    }

    /// Returns the limits in a job's options, and what lends it devices and directories under them.
    pub(crate) fn terms(&self, launch: &Launch) -> Result<(Limits, Lender)> {
        let limits = limits_of(&account_options(&launch.options)).map_err(Error::Refused)?;
        let lender = Lender {
            grant: limits.devices.clone(),
            home: String::new(),
            allocation: Some(Allocation::inherited()),
            directories: None,
            volumes: Volumes::at(self.0.parent().unwrap_or(&self.0)),
        };
        Ok((limits, lender))
    }
}

/// The fixed part of a snapshot.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Header {
    pub scope: Scope,
    pub root: Entry,
    /// The [state](crate::builds::fingerprint) of the build directories that were copied.
    pub builds: Hash,
}

/// A record of a snapshot's journal. Times are in milliseconds.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) enum Event {
    Submitted(Job),
    Told(Id, Order),
    Started(Id, i64),
    Leftovers(Id),
    Waited(Id, RawPath, i64),
    Ended(Id, End, i64),
    /// A job has got a newer version of one of the project's files than home had at the submission.
    Newer(RawPath),
    /// afield has made this entry in the layer, for a device or a directory of the node.
    Placeholder(RawPath),
    Crashed,
    Closed,
    /// The number of results that could not be applied at home.
    Conflicts(u64),
    /// All results have come home.
    Fetched,
}

/// The state that a journal describes. An event may be applied twice.
#[derive(Debug, Default)]
pub(crate) struct History {
    pub jobs: Vec<JobState>,
    positions: HashMap<Id, usize>,
    /// The jobs that are to end, and whether that is so even if they have started.
    pub unwanted: HashMap<Id, bool>,
    pub newer: Vec<RawPath>,
    pub placeholders: HashSet<PathBuf>,
    pub has_crashed: bool,
    /// Whether no more jobs may join.
    pub is_closed: bool,
    pub conflicts: u64,
    pub is_fetched: bool,
}

impl History {
    pub fn job(&self, id: Id) -> Option<&JobState> {
        self.positions.get(&id).map(|position| &self.jobs[*position])
    }

    pub fn unfinished(&self) -> impl Iterator<Item = &JobState> {
        self.jobs.iter().filter(|it| it.end.is_none())
    }

    pub fn apply(&mut self, event: Event) {
        match event {
            Event::Submitted(job) => {
                self.positions.insert(job.id, self.jobs.len());
                self.jobs.push(JobState {
                    job,
                    started_ms: None,
                    end: None,
                    has_leftovers: false,
                    waited: Vec::new(),
                    is_attached: false,
                });
            }
            Event::Told(id, Order::Stop) => _ = self.unwanted.insert(id, true),
            Event::Told(id, Order::Dequeue) => _ = self.unwanted.entry(id).or_default(),
            Event::Told(id, Order::Priority(new)) => {
                self.change(id, |it| it.job.priority = it.job.priority.and(Some(new)))
            }
            Event::Told(id, Order::Attached) => self.change(id, |it| it.is_attached = true),
            Event::Started(id, time) => self.change(id, |it| _ = it.started_ms.get_or_insert(time)),
            Event::Leftovers(id) => self.change(id, |it| it.has_leftovers = true),
            Event::Ended(id, end, time) => self.change(id, |it| _ = it.end.get_or_insert((end, time))),
            Event::Waited(id, path, time) => self.change(id, |it| {
                match it.waited.iter_mut().find(|(other, _)| *other == path) {
                    Some((_, longest)) => *longest = time.max(*longest),
                    None => it.waited.push((path, time)),
                }
                it.waited.sort_by_key(|(_, time)| std::cmp::Reverse(*time));
                it.waited.truncate(PATHS_MAX);
            }),
            Event::Newer(path) => self.newer.extend((self.newer.len() < PATHS_MAX).then_some(path)),
            Event::Placeholder(path) => _ = self.placeholders.insert(path.0),
            Event::Crashed => self.has_crashed = true,
            Event::Closed => self.is_closed = true,
            Event::Conflicts(count) => self.conflicts = self.conflicts.saturating_add(count),
            Event::Fetched => self.is_fetched = true,
        }
    }

    fn change(&mut self, id: Id, change: impl FnOnce(&mut JobState)) {
        if let Some(position) = self.positions.get(&id) {
            change(&mut self.jobs[*position]);
        }
    }
}

/// A snapshot's journal with its present state.
pub(crate) struct Journal {
    pub log: Log<Event>,
    pub history: History,
}

impl Journal {
    pub fn refresh(&mut self) -> Result<()> {
        self.log
            .read()?
            .into_iter()
            .for_each(|event| self.history.apply(event));
        Ok(())
    }

    pub fn record(&mut self, events: &[Event]) -> Result<()> {
        self.log.append(events).and_then(|()| self.refresh())
    }
}

#[derive(Debug, Clone)]
pub(crate) struct Snapshot {
    pub id: Id,
    directory: PathBuf,
    pub store: Store,
}

impl Snapshot {
    pub fn at(directory: PathBuf) -> Option<Self> {
        let store = Store(directory.parent()?.parent()?.to_owned());
        Some(store.place(Id::of_file(&directory)?))
    }

    pub fn directory(&self) -> &Path {
        &self.directory
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.directory.join(name)
    }

    pub fn launch_path(&self, job: Id) -> PathBuf {
        self.path(&format!("{job}.launch"))
    }

    pub fn output_path(&self, job: Id) -> PathBuf {
        self.path(&format!("{job}.output"))
    }

    /// Tells the keeper and the gateways to look again.
    pub fn ring(&self) {
        bell::ring(&self.directory);
        self.store.ring();
    }

    pub fn is_made(&self) -> bool {
        self.path("snapshot").exists()
    }

    pub fn has_layer(&self) -> bool {
        self.path("layer").exists()
    }

    pub fn header(&self) -> Result<Header> {
        read_stored(&self.path("snapshot"))
    }

    pub fn launch(&self, job: Id) -> Result<Launch> {
        read_stored(&self.launch_path(job))
    }

    pub fn forget_launch(&self, job: Id) {
        match fs::remove_file(self.launch_path(job)) {
            Err(error) if error.kind() != ErrorKind::NotFound => tracing::warn!("job {job}: {error}"),
            _ => {}
        }
    }

    pub fn events(&self) -> Result<Log<Event>> {
        Log::open(self.path("journal"))
    }

    pub fn journal(&self) -> Result<Journal> {
        let mut journal = Journal {
            log: self.events()?,
            history: History::default(),
        };
        journal.refresh().map(|()| journal)
    }

    /// Keeps jobs from joining, and the keeper from exiting.
    pub fn lock(&self) -> Result<File> {
        lock(&self.path("jobs.lock"))
    }

    pub fn has_keeper(&self) -> Result<bool> {
        let path = self.path("keeper.lock");
        match open_plain(&path)?.try_lock_shared() {
            Ok(()) => Ok(false),
            Err(TryLockError::WouldBlock) => Ok(true),
            Err(TryLockError::Error(error)) => Err(error).at(&path),
        }
    }

    /// Returns the journal, after recording what has happened to a keeper that has not exited in order.
    pub fn checked_journal(&self) -> Result<Journal> {
        let mut journal = self.journal()?;
        if !self.losses(&journal.history)?.is_empty() {
            let _lock = self.lock()?;
            self.note_losses(&mut journal)?;
        }
        Ok(journal)
    }

    /// Does the same for a caller with the [lock](Self::lock).
    pub fn note_losses(&self, journal: &mut Journal) -> Result<()> {
        // The last records of a keeper precede its exit.
        if self.has_keeper()? {
            return journal.refresh();
        }
        journal.refresh()?;

        let losses = self.losses(&journal.history)?;
        journal
            .history
            .unfinished()
            .for_each(|it| self.forget_launch(it.job.id));
        if let Err(error) = journal.log.append(&losses) {
            // A user with a full disk needs the job's files most.
            tracing::warn!("{error}");
        }
        losses.into_iter().for_each(|event| journal.history.apply(event));
        Ok(())
    }

    fn losses(&self, history: &History) -> Result<Vec<Event>> {
        if history.is_closed || self.has_keeper()? {
            return Ok(Vec::new());
        }

        let lost = |it: &JobState| Event::Ended(it.job.id, End::Lost, now_ms());
        let boot = fs::read(self.path("unsynced")).unwrap_or_default();
        let present = afield_linux::proc::boot_id().about("the boot id")?;
        let has_crashed = !history.has_crashed && !boot.is_empty() && boot != present.as_bytes();
        Ok(history
            .unfinished()
            .map(lost)
            .chain(has_crashed.then_some(Event::Crashed))
            .collect())
    }
}

fn read_stored<T: serde::de::DeserializeOwned>(path: &Path) -> Result<T> {
    fs::read(path)
        .and_then(|bytes| frames::decode_stored(&bytes))
        .at(path)
}

#[cfg(test)]
mod tests {
    use afield_snapshot::changes::{Outcome, Settled};
    use afield_snapshot::jobs::Wait;
    use afield_snapshot::{Answer, Kind, Listing, Miss, Stamp, Wanted};

    use super::*;

    /// The encoding has no names, so a new field or a new order of variants would make a running job's files unreadable.
    #[test]
    fn stored_records_keep_their_encoding() {
        let (id, path) = (Id::of_file("0123456789abcdef".as_ref()).unwrap(), || {
            RawPath::from("/p")
        });
        let entry = |kind| Entry {
            kind,
            stamp: Stamp {
                inode: 1,
                size: 2,
                modified_ns: 3,
                changed_ns: 4,
            },
            born_ns: Some(5),
            mode: 6,
            is_volatile: true,
        };
        let file = || entry(Kind::File(Some([7; 32])));
        let header = Header {
            scope: Scope {
                project: path(),
                origin: "o".into(),
                builds: vec![path()],
                protocol: 8,
            },
            root: entry(Kind::UNLISTED),
            builds: [9; 32],
        };
        let job = Job {
            id,
            name: "n".into(),
            command: "c".into(),
            submitted_ns: 10,
            priority: Some(11),
            volumes: vec![path()],
        };

        let orders =
            [Order::Stop, Order::Dequeue, Order::Priority(12), Order::Attached].map(|it| Event::Told(id, it));
        let ends = [
            End::Exited(13),
            End::Failed("f".into()),
            End::Lost,
            End::Cancelled,
        ]
        .map(|it| Event::Ended(id, it, 14));
        let events = [
            Event::Submitted(job),
            Event::Started(id, 15),
            Event::Leftovers(id),
            Event::Waited(id, path(), 16),
            Event::Newer(path()),
            Event::Placeholder(path()),
            Event::Crashed,
            Event::Closed,
            Event::Conflicts(17),
            Event::Fetched,
        ];
        let answers = [
            Answer::Listing(path(), Err(18)),
            Answer::Entry(path(), None),
            Answer::File(path(), Ok(file())),
            Answer::Whole(path(), file()),
            Answer::Lost([19; 32]),
        ];
        let wanted = Wanted {
            path: path(),
            size: 20,
            chunks: vec![(21, [22; 32])],
        };
        let waits = [
            Miss::Listing(path()),
            Miss::Entry(path()),
            Miss::File(path()),
            Miss::Chunks(wanted),
        ]
        .map(|miss| Wait {
            miss,
            job: Some(id),
            since_ms: 23,
        });
        let settled =
            [Outcome::Applied(None), Outcome::Unapplied, Outcome::Moved(path())].map(|outcome| Settled {
                path: path(),
                version: None,
                outcome,
            });
        let listing = Listing {
            entries: vec![("n".into(), entry(Kind::Link("l".into())))],
            is_partial: false,
        };

        let bytes =
            frames::encode_stored(&(header, orders, ends, events, answers, waits, settled, listing)).unwrap();
        assert_eq!(
            afield_text::hexadecimal(&afield_snapshot::hash(&bytes)[..8]),
            "0f14c87337dd1bd5"
        );
    }
}
