//! A node's directory for the undelivered writes and detached sessions of one home key.
//!
//! Sessions talk to each other through its files, so they may belong to daemons of different releases.
//! `docs/internals/formats.md` lists the files.

use std::collections::BTreeMap;
use std::fs::{self, File, TryLockError};
use std::io::{self, BufReader, BufWriter, ErrorKind, Read, Seek, SeekFrom, Write};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant, SystemTime};

use afield_link::secure::Fingerprint;
use afield_link::undelivered::{Action, Chunk, Detached, KeptFile, LISTED_MAX, Leftovers, Target};
use afield_linux::Pid;
use afield_linux::atomic_file::{self, Options};
use afield_linux::own_files::{HOME_DIGITS, has_hex_name};
use tracing::{debug, warn};

use crate::format::{self, Description, Ending, Header, Reader, Record};
use crate::ledger::Batch;
use crate::{checked, existing, make_directory, names, now_ms, remove, sync_directory, used_bytes};

const NAME: &str = "undelivered";
const CHUNK_BYTES: u64 = 256 << 10;

/// How long a request waits for the other session.
const REQUEST_TIME_MAX: Duration = Duration::from_secs(10);
const REQUEST_POLL_PERIOD: Duration = Duration::from_millis(20);

/// Where locks do not work, a session counts as dead once it has not touched its lock file for this long.
const UNTOUCHED_TIME_MAX: Duration = Duration::from_mins(10);

#[derive(Debug, Clone)]
pub struct Directory(PathBuf);

fn age(file: &File) -> io::Result<Duration> {
    Ok(file.metadata()?.modified()?.elapsed().unwrap_or_default())
}

/// Removes all homes' files whose time is over. `volumes` is the node's directory of volumes.
pub fn expire(volumes: &Path) -> io::Result<()> {
    let root = volumes.join(NAME);
    // Home's own store has a directory of the same name.
    names(&root, "")?
        .iter()
        .filter(|home| has_hex_name(home.as_ref(), "", HOME_DIGITS))
        .try_for_each(|home| Directory(root.join(home)).list().map(drop))
}

impl Directory {
    pub fn new(volumes: &Path, home: Fingerprint) -> Self {
        Self(volumes.join(NAME).join(home.to_hex()))
    }

    pub fn path(&self) -> &Path {
        &self.0
    }

    fn file(&self, name: &str, extension: &str) -> io::Result<PathBuf> {
        Ok(self.0.join(format!("{}.{extension}", checked(name)?)))
    }

    fn is_alive(&self, id: &str) -> io::Result<bool> {
        let Some(lock) = existing(File::open(self.file(id, "lock")?))? else {
            return Ok(false);
        };
        match lock.try_lock_shared() {
            Ok(()) => Ok(false),
            Err(TryLockError::WouldBlock) => Ok(true),
            Err(TryLockError::Error(_)) => Ok(age(&lock)? < UNTOUCHED_TIME_MAX),
        }
    }

    /// Finishes the file of a session that has ended, and removes its others.
    fn clean_up(&self, id: &str) -> io::Result<()> {
        existing(fs::rename(
            self.file(id, "open")?,
            self.file(&format!("{id}-0"), "writes")?,
        ))?;
        let (prefix, lock) = (format!("{id}."), format!("{id}.lock"));
        let others = names(&self.0, "")?
            .into_iter()
            .filter(|name| name.starts_with(&prefix) && *name != lock);
        others
            .chain([lock.clone()])
            .try_for_each(|name| remove(&self.0.join(name)))
    }

    /// Also cleans up after dead sessions, and removes the files whose time is over.
    pub fn list(&self) -> io::Result<Leftovers> {
        let mut all = Leftovers {
            now_ms: now_ms(),
            ..Leftovers::default()
        };
        for id in names(&self.0, ".lock")?.iter().filter(|id| checked(id).is_ok()) {
            if !self.is_alive(id)? {
                self.clean_up(id)?;
            } else if let Some(text) = existing(fs::read(self.file(id, "jobs")?))? {
                match serde_json::from_slice(&text) {
                    Ok(session) => all.sessions.push(session),
                    Err(error) => warn!("the jobs of session {id} are unknown: {error}"),
                }
            }
        }

        for name in names(&self.0, ".writes")?
            .into_iter()
            .filter(|name| checked(name).is_ok())
        {
            let path = self.file(&name, "writes")?;
            let Some(file) = existing(File::open(&path))? else {
                continue;
            };
            // Home may be able to read what this release cannot.
            let header = Reader::open(BufReader::new(&file))
                .map(|(header, _)| header)
                .unwrap_or_default();
            if age(&file)?.as_secs() > header.keep_seconds.unwrap_or(u64::MAX) {
                warn!(
                    "removing {}, which its home has not fetched in time",
                    path.display()
                );
                remove(&path)?;
            } else {
                all.files.push(KeptFile {
                    name,
                    bytes: file.metadata()?.len(),
                    machine: header.machine,
                });
            }
        }

        all.files.truncate(LISTED_MAX);
        all.sessions.truncate(LISTED_MAX);
        Ok(all)
    }

    pub fn read(&self, name: &str, offset: u64) -> io::Result<Chunk> {
        let (mut file, mut data) = (File::open(self.file(name, "writes")?)?, Vec::new());
        file.seek(SeekFrom::Start(offset))?;
        file.take(CHUNK_BYTES).read_to_end(&mut data)?;
        Ok(Chunk(data))
    }

    /// Carries out `actions`, and gives the sessions concerned some time to obey.
    pub fn apply(&self, actions: &[Action]) -> io::Result<()> {
        let mut requests = Vec::new();
        for action in actions.iter().take(LISTED_MAX) {
            match action {
                Action::Remove(name) => remove(&self.file(name, "writes")?)?,
                Action::Orphan(id) => requests.push((id, self.file(id, "orphan")?)),
                Action::End(id, job) => requests.push((id, self.file(id, &format!("{job}.end"))?)),
                Action::Terminate(id, job) => requests.push((id, self.file(id, &format!("{job}.term"))?)),
            }
        }
        for (id, path) in &requests {
            if self.is_alive(id)? {
                File::create(path)?;
            }
        }

        let deadline = Instant::now() + REQUEST_TIME_MAX;
        for (id, path) in &requests {
            while path.exists() && self.is_alive(id)? && Instant::now() < deadline {
                std::thread::sleep(REQUEST_POLL_PERIOD);
            }
        }
        Ok(())
    }

    /// Measures the directory and its file system.
    pub fn usage(&self) -> io::Result<DiskUsage> {
        let figures = rustix::fs::statvfs(&self.0)?;
        Ok(DiskUsage {
            used_bytes: used_bytes(&self.0)?,
            free_bytes: figures.f_bavail.saturating_mul(figures.f_frsize),
        })
    }

    /// Gives a session its place in the directory.
    pub fn claim(&self, header: Header) -> io::Result<Claim> {
        make_directory(&self.0)?;
        // The file is locked before it has its name, or another session would take this one for dead.
        let (path, mut lock) = (self.file(&header.session, "lock")?, None);
        atomic_file::replace_with(&path, Options::PLAIN, |file| {
            if let Err(error) = file.try_lock() {
                debug!("{} is not locked: {error}", path.display());
            }
            file.try_clone().map(|file| lock = Some(file))
        })?;

        Ok(Claim {
            directory: self.clone(),
            header,
            lock: lock.expect("the file has been written"),
            open: None,
            finished: 0,
            published: None,
        })
    }
}

/// A file of writes that is not finished.
#[derive(Debug)]
struct OpenFile {
    file: File,
    /// The end of the last complete append.
    length: u64,
    is_synced: bool,
    /// Each target's last description, and the sequence number that follows its last write.
    targets: BTreeMap<Target, (Description, u64)>,
}

impl OpenFile {
    fn create(path: &Path) -> io::Result<Self> {
        Ok(Self {
            file: File::create(path)?,
            length: 0,
            is_synced: false,
            targets: BTreeMap::new(),
        })
    }

    /// After a failure, the next call overwrites what this one has written.
    fn append(&mut self, header: &Header, batches: &[Batch]) -> io::Result<()> {
        let mut file = BufWriter::new(&self.file);
        file.seek(SeekFrom::Start(self.length))?;
        if self.length == 0 {
            format::begin(&mut file, header)?;
        }
        for Batch { description, writes } in batches {
            let target = description.target;
            if self
                .targets
                .get(&target)
                .is_none_or(|(last, _)| last != description)
            {
                format::append(&mut file, &Record::Description(description.clone()), &[])?;
            }
            for write in writes {
                let record = Record::Write {
                    target,
                    sequence: write.sequence,
                    position: write.position,
                    bytes: write.data.len() as u64,
                };
                format::append(&mut file, &record, &write.data)?;
            }
        }
        file.flush()?;
        let length = file.stream_position()?;
        self.is_synced &= std::mem::replace(&mut self.length, length) == length;

        for Batch { description, writes } in batches {
            let before = self.targets.get(&description.target).map_or(0, |(_, end)| *end);
            let end = writes.last().map_or(before, |write| write.sequence + 1);
            self.targets
                .insert(description.target, (description.clone(), end));
        }
        Ok(())
    }
}

/// The space that the directory takes, and that is left on its file system.
#[derive(Debug, Clone, Copy)]
pub struct DiskUsage {
    pub used_bytes: u64,
    pub free_bytes: u64,
}

/// What other sessions ask of one whose home is away.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Requests {
    /// Whether one has declared it an orphan.
    pub is_orphan: bool,
    /// The jobs to end.
    pub jobs: Vec<Pid>,
    /// The jobs to end after a `SIGTERM`.
    pub terminations: Vec<Pid>,
}

/// The files of one session.
#[derive(Debug)]
pub struct Claim {
    directory: Directory,
    header: Header,
    lock: File,
    open: Option<OpenFile>,
    /// The number of files that it has finished.
    finished: u64,
    published: Option<Detached>,
}

impl Claim {
    fn file(&self, extension: &str) -> io::Result<PathBuf> {
        self.directory.file(&self.header.session, extension)
    }

    /// Returns the sequence number that follows the last write to `target` in the open file.
    pub fn end_of(&self, target: Target) -> u64 {
        self.open
            .as_ref()
            .and_then(|open| open.targets.get(&target))
            .map_or(0, |(_, end)| *end)
    }

    pub fn open_bytes(&self) -> u64 {
        self.open.as_ref().map_or(0, |open| open.length)
    }

    /// Returns whether the open file has any write that is still `unconfirmed`.
    pub fn is_needed(&self, unconfirmed: &[Batch]) -> bool {
        unconfirmed
            .iter()
            .any(|batch| batch.description.first < self.end_of(batch.description.target))
    }

    /// Brings the open file up to date. Targets that `unconfirmed` lacks have been delivered.
    pub fn update(&mut self, mut unconfirmed: Vec<Batch>) -> io::Result<()> {
        if !self.is_needed(&unconfirmed) && self.open.take().is_some() {
            remove(&self.file("open")?)?;
        }
        let open = match &mut self.open {
            Some(open) => open,
            None if unconfirmed.is_empty() => return Ok(()),
            None => self.open.insert(OpenFile::create(&self.file("open")?)?),
        };

        let mut delivered = open.targets.clone();
        for batch in &unconfirmed {
            delivered.remove(&batch.description.target);
        }
        unconfirmed.extend(delivered.into_values().map(|(last, first)| Batch {
            description: Description { first, ..last },
            writes: Vec::new(),
        }));
        open.append(&self.header, &unconfirmed)
    }

    /// Makes the open file durable, and shows that the session is alive.
    pub fn sync(&mut self) -> io::Result<()> {
        if let Some(open) = self.open.as_mut().filter(|open| !open.is_synced) {
            open.file.sync_data()?;
            sync_directory(&self.directory.0)?;
            open.is_synced = true;
        }
        match age(&self.lock)? > UNTOUCHED_TIME_MAX / 10 {
            true => self.lock.set_modified(SystemTime::now()),
            false => Ok(()),
        }
    }

    fn offer(&mut self, path: &Path) -> io::Result<()> {
        self.finished += 1;
        fs::rename(
            path,
            self.directory
                .file(&format!("{}-{}", self.header.session, self.finished), "writes")?,
        )
    }

    /// Offers the open file to home. Returns each target's [end](Self::end_of) in it.
    pub fn finish(&mut self) -> io::Result<BTreeMap<Target, u64>> {
        self.sync()?;
        if self.open.is_some() {
            self.offer(&self.file("open")?)?;
        }
        let targets = self.open.take().into_iter().flat_map(|open| open.targets);
        Ok(targets.map(|(target, (_, end))| (target, end)).collect())
    }

    /// Offers `lost` to home in a file of its own.
    pub fn keep(&mut self, lost: &mut [Batch]) -> io::Result<()> {
        lost.iter_mut().for_each(|batch| batch.description.first = 0);
        self.offer_new(&self.header.clone(), lost)
    }

    /// Tells home of `ending` in a file of its own, since the job may have no undelivered writes.
    pub fn report(&mut self, ending: Ending) -> io::Result<()> {
        let header = Header {
            ending: Some(ending),
            ..self.header.clone()
        };
        self.offer_new(&header, &[])
    }

    fn offer_new(&mut self, header: &Header, batches: &[Batch]) -> io::Result<()> {
        let draft = self.file("draft")?;
        let mut file = OpenFile::create(&draft)?;

        let kept = file
            .append(header, batches)
            .and_then(|()| file.file.sync_data())
            .and_then(|()| self.offer(&draft));
        kept.and(remove(&draft))?;
        sync_directory(&self.directory.0)
    }

    /// Shows the session to others, or with `None` stops that.
    pub fn publish(&mut self, session: Option<Detached>) -> io::Result<()> {
        match &session {
            _ if session == self.published => {}
            Some(session) => {
                atomic_file::replace(&self.file("jobs")?, &serde_json::to_vec(session)?, Options::PLAIN)?
            }
            None => remove(&self.file("jobs")?)?,
        }
        self.published = session;
        Ok(())
    }

    /// Returns what other sessions have asked of this one.
    pub fn requests(&self) -> io::Result<Requests> {
        let prefix = format!("{}.", self.header.session);
        let jobs = |suffix| -> io::Result<Vec<Pid>> {
            let names = names(&self.directory.0, suffix)?;
            let pids = names
                .iter()
                .filter_map(|name| name.strip_prefix(&prefix)?.parse().ok());
            Ok(pids.collect())
        };
        Ok(Requests {
            is_orphan: self.file("orphan")?.exists(),
            jobs: jobs(".end")?,
            terminations: jobs(".term")?,
        })
    }

    /// Tells the other session that these [requests](Self::requests) have been carried out.
    pub fn acknowledge(&self, requests: &Requests) -> io::Result<()> {
        let mut extensions = (requests.jobs)
            .iter()
            .map(|job| format!("{job}.end"))
            .chain(requests.terminations.iter().map(|job| format!("{job}.term")))
            .chain(requests.is_orphan.then(|| "orphan".to_owned()));
        extensions.try_for_each(|extension| remove(&self.file(&extension)?))
    }

    /// Offers the open file to home, and removes the session's other files.
    pub fn release(mut self) -> io::Result<()> {
        let synced = self.sync();
        self.directory.clean_up(&self.header.session).and(synced)
    }

    /// Fails if `bytes` more would take the directory beyond `bytes_max`.
    pub fn check_room(&self, bytes: u64, bytes_max: u64) -> io::Result<()> {
        match bytes > 0 && used_bytes(&self.directory.0)? + bytes > bytes_max {
            true => Err(io::Error::new(
                ErrorKind::QuotaExceeded,
                "this home's `spool=` limit is reached",
            )),
            false => Ok(()),
        }
    }
}
