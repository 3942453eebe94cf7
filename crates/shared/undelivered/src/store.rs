//! The part of home's store of saved bytes that holds the files fetched from nodes. Only the user removes them.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::{self, BufReader, ErrorKind, Write};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use afield_link::contain::ProjectRoot;
use afield_link::origin;
use afield_link::undelivered::{Detached, Job, KeptFile, Target};
use afield_linux::Pid;
use afield_linux::atomic_file::{self, Options, TEMPORARY_SUFFIX};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tracing::warn;

use crate::format::{Description, Naming, Position, Reader, Record, Renamed};
use crate::{checked, epoch_ms, existing, make_directory, names, now_ms, remove, sync_directory, used_bytes};

/// No node can fill home's disk beyond this. Further files stay on that node.
const NODE_BYTES_MAX: u64 = 4 << 30;

/// An unfinished copy that has not grown for this long belongs to an agent that is gone.
const ABANDONED_AGE: Duration = Duration::from_mins(10);

/// A session that has had no new project for this long, and whose agent is gone, is no longer worth a hint. Its node may be gone too.
const HINT_AGE_MAX: Duration = Duration::from_hours(30 * 24);

/// The number of grants that are remembered for each restricted node.
const GRANTS_MAX: usize = 64;

/// The extension of the empty file that marks a file from a restricted node.
const RESTRICTED: &str = "restricted";

/// The suffix of the files of [`Store::set_projects`].
const PROJECTS: &str = ".projects";

/// One write in a fetched file.
#[derive(Debug, Clone)]
pub struct Piece {
    pub source: Arc<Path>,
    pub start: u64,
    pub bytes: u64,
    pub position: Position,
}

/// The writes of one session to one target.
#[derive(Debug)]
pub struct Saved {
    pub node: String,
    /// Whether the node was restricted at the fetch.
    pub is_restricted: bool,
    pub description: Description,
    /// By sequence number.
    pub pieces: BTreeMap<u64, Piece>,
    /// The files that describe it, with or without writes.
    pub sources: Vec<Arc<Path>>,
    /// Why the node has ended the job, if that was its own decision.
    pub cause: Option<String>,
}

impl Saved {
    pub fn bytes(&self) -> u64 {
        self.pieces.values().map(|piece| piece.bytes).sum()
    }

    pub fn kind(&self) -> &'static str {
        match (self.description.target, &self.description.path[..]) {
            (Target::Stream(_), []) => "output",
            (Target::Stream(_), path) if path.starts_with(b"/dev/") => "terminal",
            (Target::Stream(_), _) => "pipe",
            _ if self.renamed().is_some_and(|it| it.is_directory) => "directory",
            _ => "file",
        }
    }

    pub fn path(&self) -> Option<&Path> {
        let path = &self.description.path;
        let is_stream = matches!(self.description.target, Target::Stream(_));
        (!is_stream && !path.is_empty()).then(|| Path::new(OsStr::from_bytes(path)))
    }

    pub fn renamed(&self) -> Option<&Renamed> {
        match &self.description.naming {
            Some(Naming::Renamed(renamed)) => Some(renamed),
            Some(Naming::Created) | None => None,
        }
    }

    /// Returns the path that the file still has at home if a rename has not arrived.
    pub fn former_path(&self) -> Option<&Path> {
        Some(Path::new(OsStr::from_bytes(&self.renamed()?.from)))
    }

    /// Applies a description from a later file of the session.
    fn amend(&mut self, later: Description) {
        let ours = &mut self.description;
        if ours.job == later.job && (later.outcome.is_some() || ours.outcome.is_none()) {
            (ours.outcome, ours.progress) = (later.outcome, later.progress);
        } else if ours.job != later.job {
            ours.progress = ours.progress.max(later.progress);
        }
        if later.path.starts_with(b"/") || ours.path.is_empty() {
            ours.path = later.path;
        }
        ours.naming = later.naming.or(ours.naming.take());
        ours.is_removed |= later.is_removed;
        ours.resized_at = ours.resized_at.max(later.resized_at);
    }

    fn is_appended_file(&self) -> bool {
        let appends = |piece: &Piece| matches!(piece.position, Position::Next(_));
        !matches!(self.description.target, Target::Stream(_))
            && !self.description.path.is_empty()
            && self.pieces.values().all(appends)
    }

    /// Takes the writes of `other` if one job has appended both to one file, as with `>>log 2>>log`. Returns whether it has.
    pub fn merge_appends(&mut self, other: &mut Self) -> bool {
        let (ours, theirs) = (&self.description, &other.description);
        if (&self.node, &ours.job, &ours.path) != (&other.node, &theirs.job, &theirs.path)
            || !self.is_appended_file()
            || !other.is_appended_file()
            || other.pieces.keys().any(|key| self.pieces.contains_key(key))
        {
            return false;
        }

        self.is_restricted |= other.is_restricted;
        self.description.progress = self.description.progress.max(other.description.progress);
        self.sources.append(&mut other.sources);
        self.pieces.append(&mut other.pieces);
        // The expected offsets of one target do not count the writes to the other.
        for piece in self.pieces.values_mut().skip(1) {
            piece.position = Position::Next(None);
        }
        true
    }
}

/// The writes in some fetched files.
#[derive(Debug, Default)]
pub struct Contents {
    /// By node, session and target.
    pub saved: BTreeMap<(String, String, Target), Saved>,
    /// By node and job, the cause of each [ending](crate::format::Ending) and the file that reports it.
    pub causes: BTreeMap<(String, Job), (String, Arc<Path>)>,
    /// The files that could be read.
    pub files: Vec<PathBuf>,
    pub problems: Vec<(PathBuf, io::Error)>,
}

impl Contents {
    pub fn add(&mut self, node: &str, path: PathBuf) {
        match self.read(node, &path) {
            Ok(()) => self.files.push(path),
            Err(error) => self.problems.push((path, error)),
        }
    }

    fn read(&mut self, node: &str, path: &Path) -> io::Result<()> {
        let (header, mut reader) = Reader::open(BufReader::new(File::open(path)?))?;
        let (source, mut descriptions) = (Arc::from(path), BTreeMap::new());
        let mut writes: BTreeMap<Target, BTreeMap<u64, Piece>> = BTreeMap::new();
        while let Some((record, start)) = reader.read()? {
            match record {
                Record::Header(_) => {}
                Record::Description(description) => {
                    drop(descriptions.insert(description.target, description))
                }
                Record::Write {
                    target,
                    sequence,
                    position,
                    bytes,
                } => {
                    let piece = Piece {
                        source: Arc::clone(&source),
                        start,
                        bytes,
                        position,
                    };
                    writes.entry(target).or_default().insert(sequence, piece);
                }
            }
        }
        if reader.is_cut {
            let error =
                io::Error::other("it ends with an unfinished or damaged write, as after a crash of the node");
            self.problems.push((path.to_owned(), error));
        }

        if let Some(ending) = header.ending {
            self.causes
                .insert((node.to_owned(), ending.job), (ending.cause, Arc::clone(&source)));
        }

        let is_restricted = path.with_extension(RESTRICTED).try_exists()?;
        let fetched_ms = epoch_ms(path.metadata()?.modified()?);
        for (target, mut description) in descriptions {
            description.cutoff_ms = Some(fetched_ms.min(description.cutoff_ms.unwrap_or(u64::MAX)));
            let pieces = writes
                .remove(&target)
                .unwrap_or_default()
                .split_off(&description.first);
            let is_resized = description.resized_at.is_some_and(|it| pieces.contains_key(&it));
            let has_data = is_resized || pieces.values().any(|piece| piece.bytes > 0);
            // Before `is_removed`, a file that had been removed again had no path.
            let has_name = description.naming.is_some() && !pieces.is_empty() && !description.path.is_empty();
            let saved = match self
                .saved
                .entry((node.to_owned(), header.session.clone(), target))
            {
                Entry::Occupied(known) => known.into_mut(),
                Entry::Vacant(new) if has_data || has_name => new.insert(Saved {
                    node: node.to_owned(),
                    is_restricted,
                    description: description.clone(),
                    pieces: BTreeMap::new(),
                    sources: Vec::new(),
                    cause: None,
                }),
                Entry::Vacant(_) => continue,
            };
            saved.amend(description);
            saved.is_restricted |= is_restricted;
            saved.sources.push(Arc::clone(&source));
            let is_named = saved.description.naming.is_some();
            let is_mark = |piece: &Piece| is_named && piece.bytes == 0 && piece.position == Position::At(0);
            let counts = |(_, piece): &(u64, Piece)| (has_data || has_name) && !is_mark(piece);
            saved.pieces.extend(pieces.into_iter().filter(counts));
        }
        self.saved.retain(|_, saved| !saved.description.is_removed);
        Ok(())
    }
}

#[derive(Debug, Clone)]
pub struct Store(PathBuf);

impl Store {
    /// `root` is the store of saved bytes.
    pub fn new(root: &Path) -> Self {
        Self(root.join("undelivered"))
    }

    pub fn path(&self) -> &Path {
        &self.0
    }

    fn folder(&self, node: &str) -> PathBuf {
        self.0.join(format!(
            "{:.200}.node",
            node.replace('%', "%25").replace('/', "%2F")
        ))
    }

    fn nodes(&self) -> io::Result<Vec<String>> {
        Ok(names(&self.0, ".node")?
            .iter()
            .map(|name| name.replace("%2F", "/").replace("%25", "%"))
            .collect())
    }

    /// Copies a node's file durably. `read` returns some bytes from an offset.
    pub fn fetch(
        &self,
        node: &str,
        kept: &KeptFile,
        is_restricted: bool,
        mut read: impl FnMut(u64) -> io::Result<Vec<u8>>,
    ) -> io::Result<PathBuf> {
        let folder = self.folder(node);
        let path = folder.join(format!("{}.writes", checked(&kept.name)?));
        make_directory(&folder)?;
        for name in names(&folder, TEMPORARY_SUFFIX)? {
            let draft = folder.join(name + TEMPORARY_SUFFIX);
            let changed = existing(draft.metadata().and_then(|draft| draft.modified()))?;
            if changed.is_some_and(|time| time.elapsed().is_ok_and(|age| age > ABANDONED_AGE)) {
                remove(&draft)?;
            }
        }
        if used_bytes(&folder)?.saturating_add(kept.bytes) > NODE_BYTES_MAX {
            return Err(io::Error::other(
                "it holds too much from this node; see `afield recover --discard`",
            ));
        }

        atomic_file::replace_with(&path, Options::PLAIN.synced(), |file| {
            let mut offset = 0;
            while offset < kept.bytes {
                let data = read(offset)?;
                offset += data.len() as u64;
                if data.is_empty() || offset > kept.bytes {
                    return Err(io::Error::new(
                        ErrorKind::InvalidData,
                        "the node's file has changed",
                    ));
                }
                file.write_all(&data)?;
            }
            if is_restricted {
                File::create(path.with_extension(RESTRICTED))?.sync_all()?;
            }
            Ok(())
        })?;

        folder.ancestors().take(3).try_for_each(sync_directory)?;
        Ok(path)
    }

    /// Removes a fetched file.
    pub fn discard(file: &Path) -> io::Result<()> {
        remove(file).and_then(|()| remove(&file.with_extension(RESTRICTED)))
    }

    /// Records a grant of a restricted node durably. The session that fetches a job's writes seldom has that job's grant.
    pub fn record_grant(&self, node: &str, grant: &impl Serialize) -> io::Result<()> {
        let (folder, text) = (self.folder(node), serde_json::to_vec(grant)?);
        let path = folder.join(format!("{:.32}.grant", blake3::hash(&text).to_hex().as_str()));
        if existing(fs::read(&path))?.as_ref() == Some(&text) {
            return File::open(&path)?.set_modified(SystemTime::now());
        }

        make_directory(&folder)?;
        atomic_file::replace(&path, &text, Options::PLAIN)?;
        path.ancestors()
            .take(4)
            .try_for_each(|path| File::open(path)?.sync_all())?;
        self.grant_files(node)?
            .skip(GRANTS_MAX)
            .try_for_each(|path| remove(&path))
    }

    /// Returns a node's recorded grants, the latest first.
    pub fn grants<T: DeserializeOwned>(&self, node: &str) -> io::Result<Vec<T>> {
        let mut all = Vec::new();
        for path in self.grant_files(node)? {
            match serde_json::from_slice(&existing(fs::read(&path))?.unwrap_or_default()) {
                Ok(grant) => all.push(grant),
                Err(error) => warn!("{}: {error}", path.display()),
            }
        }
        Ok(all)
    }

    fn grant_files(&self, node: &str) -> io::Result<impl Iterator<Item = PathBuf>> {
        let (folder, mut all) = (self.folder(node), BTreeSet::new());
        for name in names(&folder, ".grant")? {
            let path = folder.join(name + ".grant");
            all.insert((existing(path.metadata().and_then(|it| it.modified()))?, path));
        }
        Ok(all.into_iter().rev().map(|(_, path)| path))
    }

    pub fn contents(&self) -> io::Result<Contents> {
        let mut contents = Contents::default();
        for node in self.nodes()? {
            let folder = self.folder(&node);
            let mut names = names(&folder, ".writes")?;
            // A session numbers its files from 1, but gives its last one 0.
            names.sort_by_key(|name| (name.ends_with("-0"), name.len()));
            for name in names {
                contents.add(&node, folder.join(name + ".writes"));
            }
        }

        let all = &mut contents.saved;
        let job = |saved: &Saved| (saved.node.clone(), saved.description.job.clone());
        let outcomes = BTreeMap::from_iter(
            all.values()
                .filter_map(|it| Some((job(it), it.description.outcome?))),
        );
        for saved in all.values_mut() {
            saved.description.outcome = outcomes.get(&job(saved)).copied();
            if let Some((cause, source)) = contents.causes.get(&job(saved)) {
                saved.cause = Some(cause.clone());
                saved.sources.push(Arc::clone(source));
            }
        }
        Ok(contents)
    }

    /// Several machines may share the store.
    fn own_file(&self, node: &str, extension: &str) -> PathBuf {
        self.folder(node)
            .join(format!("{}.{extension}", origin::OURS.machine))
    }

    /// Records the sessions on `node` that have outlived an agent of this machine.
    pub fn set_orphans(&self, node: &str, sessions: &[Detached]) -> io::Result<()> {
        // A session lists its jobs only once it has noticed the outage.
        if !sessions.iter().any(|session| session.has_contact) {
            let superseded = self.abandoned_projects(node)?;
            superseded.iter().try_for_each(|(path, _)| remove(path))?;
        }

        if sessions.is_empty() {
            return remove(&self.own_file(node, "jobs"));
        }
        make_directory(&self.folder(node))?;
        let text = serde_json::to_vec(sessions)?;
        atomic_file::replace(&self.own_file(node, "jobs"), &text, Options::PLAIN)
    }

    /// Returns those sessions as of the last contact with their nodes, unless their grace period is over.
    pub fn orphans(&self) -> io::Result<Vec<(String, Detached)>> {
        let mut all: Vec<(String, Detached)> = Vec::new();
        for node in self.nodes()? {
            if let Some(text) = existing(fs::read(self.own_file(&node, "jobs")))? {
                let sessions: Vec<Detached> = serde_json::from_slice(&text)?;
                all.extend(
                    sessions
                        .into_iter()
                        .filter(|it| it.expiry_ms > now_ms())
                        .map(|it| (node.clone(), it)),
                );
            }
        }

        // Nodes with a shared home directory list each other's sessions.
        all.sort_by(|one, other| one.1.id.cmp(&other.1.id));
        all.dedup_by(|one, other| one.1.id == other.1.id);
        Ok(all)
    }

    /// Records that the jobs of this agent's session `number` on `node` would outlive it, and their projects. `None` removes the record.
    pub fn set_projects(
        &self,
        node: &str,
        number: u64,
        projects: Option<&[(Pid, ProjectRoot)]>,
    ) -> io::Result<()> {
        let path = self.own_file(node, &format!("{}-{number}{PROJECTS}", origin::OURS.pid));
        let Some(projects) = projects else {
            return remove(&path);
        };

        let session = Detached {
            origin: origin::OURS.clone(),
            ..Detached::default()
        };
        let session = session.with_projects(projects.iter().cloned());
        make_directory(&self.folder(node))?;
        atomic_file::replace(&path, &serde_json::to_vec(&session)?, Options::PLAIN)
    }

    /// Lists those records of `node` whose agent is gone. A crash of home may have left one empty.
    fn abandoned_projects(&self, node: &str) -> io::Result<Vec<(PathBuf, Detached)>> {
        let (folder, mut all) = (self.folder(node), Vec::new());
        for name in names(&folder, PROJECTS)? {
            let path = folder.join(name + PROJECTS);
            let text = existing(fs::read(&path))?.unwrap_or_default();
            let session = serde_json::from_slice(&text).ok();
            all.extend(
                session
                    .filter(|it| origin::is_gone(it, now_ms()))
                    .map(|it| (path, it)),
            );
        }
        Ok(all)
    }

    /// Returns the nodes on which an earlier agent may have left jobs that [`orphans`](Self::orphans) does not list yet.
    pub fn nodes_to_ask(&self) -> io::Result<Vec<String>> {
        let is_recent = |path: &Path| {
            let changed = path.metadata().and_then(|file| file.modified());
            changed.is_ok_and(|time| time.elapsed().unwrap_or_default() < HINT_AGE_MAX)
        };
        let mut all = Vec::new();
        for node in self.nodes()? {
            if self
                .abandoned_projects(&node)?
                .iter()
                .any(|(path, _)| is_recent(path))
            {
                all.push(node);
            }
        }
        Ok(all)
    }

    /// Returns the nodes on which an earlier agent may have left jobs of `project`.
    pub fn nodes_with_orphans(&self, project: &ProjectRoot) -> io::Result<BTreeSet<String>> {
        let mut sessions = self.orphans()?;
        for node in self.nodes()? {
            let abandoned = self.abandoned_projects(&node)?.into_iter();
            sessions.extend(abandoned.map(|(_, session)| (node.clone(), session)));
        }

        sessions.retain(|(_, session)| session.jobs_of(project).next().is_some());
        Ok(sessions.into_iter().map(|(node, _)| node).collect())
    }

    /// Records that the user has yet to be notified of writes from `node`.
    pub fn announce(&self, node: &str) -> io::Result<()> {
        File::create(self.own_file(node, "new")).map(drop)
    }

    /// Records a failure on `node` that no exit status can show. It replaces an earlier one.
    pub fn announce_failure(&self, node: &str, text: &str) -> io::Result<()> {
        make_directory(&self.folder(node))?;
        // On a full disk, even an empty file is a message.
        fs::write(self.own_file(node, "failed"), text)
    }

    /// Returns the messages for both, each only once.
    pub fn take_announcements(&self) -> Vec<String> {
        let new = self.take("new").map(|(node, _)| {
            format!("saved undelivered writes of earlier jobs on node {node}: see `afield recover`")
        });
        self.take_failures().chain(new).collect()
    }

    pub fn take_failures(&self) -> impl Iterator<Item = String> {
        self.take("failed").map(|(node, text)| match &text[..] {
            [] => format!("a job on node {node} has failed in the background: see `afield log`"),
            text => format!("{}; `afield log` lists any others", String::from_utf8_lossy(text)),
        })
    }

    /// Removes this machine's files with an extension, and returns each one's node and contents.
    fn take(&self, extension: &'static str) -> impl Iterator<Item = (String, Vec<u8>)> {
        let log = move |error: &io::Error| warn!("{}: {error}", self.0.display());
        self.nodes()
            .inspect_err(log)
            .into_iter()
            .flatten()
            .filter_map(move |node| {
                let path = self.own_file(&node, extension);
                let taken = fs::read(&path).and_then(|text| fs::remove_file(&path).map(|()| (node, text)));
                existing(taken).inspect_err(log).ok()?
            })
    }
}
