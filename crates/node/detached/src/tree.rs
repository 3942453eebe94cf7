//! Finds what a snapshot has at a path: what was submitted, or else home's first answer.

use std::collections::{HashMap, HashSet};
use std::ffi::OsStr;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use afield_linux::Errno;
use afield_snapshot::{Answer, Entry, Hash, Kind, Listing, Miss};

use crate::log::Log;
use crate::pool::Pool;
use crate::store::Snapshot;

/// The reason why a request has no result.
#[derive(Debug)]
pub enum Obstacle {
    /// Only home can tell.
    Missed(Miss),
    Error(Errno),
}

impl From<io::Error> for Obstacle {
    fn from(error: io::Error) -> Self {
        tracing::warn!("cannot read the snapshot: {error}");
        Self::Error(Errno::EIO)
    }
}

pub type Known<T> = Result<T, Obstacle>;

pub struct Tree {
    pub root: Entry,
    pub pool: Pool,
    answers: Log<Answer>,
    listed: HashMap<PathBuf, Result<Hash, i32>>,
    entries: HashMap<PathBuf, Option<Entry>>,
    files: HashMap<PathBuf, Result<Entry, i32>>,
    whole: HashMap<PathBuf, Entry>,
    decoded: HashMap<Hash, Arc<Listing>>,
}

/// The differences between a later submission and the snapshot.
#[derive(Default)]
pub struct Comparison {
    pub additions: Vec<Answer>,
    /// The first path at which a job of that submission would see something else than home has.
    pub difference: Option<PathBuf>,
}

impl Tree {
    pub fn of(snapshot: &Snapshot) -> crate::Result<Self> {
        let mut tree = Self {
            root: snapshot.header()?.root,
            pool: snapshot.store.pool(),
            answers: Self::answers(snapshot)?,
            listed: HashMap::new(),
            entries: HashMap::new(),
            files: HashMap::new(),
            whole: HashMap::new(),
            decoded: HashMap::new(),
        };
        tree.refresh().map(|_| tree)
    }

    pub fn answers(snapshot: &Snapshot) -> crate::Result<Log<Answer>> {
        Log::open(snapshot.path("answers"))
    }

    /// Reads home's new answers. Returns the chunks that it has reported as lost.
    pub fn refresh(&mut self) -> crate::Result<HashSet<Hash>> {
        let mut lost = HashSet::new();
        for answer in self.answers.read()? {
            match answer {
                Answer::Listing(path, listing) => _ = self.listed.entry(path.0).or_insert(listing),
                Answer::Entry(path, entry) => _ = self.entries.entry(path.0).or_insert(entry),
                Answer::File(path, file) => _ = self.files.entry(path.0).or_insert(file),
                Answer::Whole(path, file) => _ = self.whole.entry(path.0).or_insert(file),
                Answer::Lost(chunk) => _ = lost.insert(chunk),
            }
        }
        Ok(lost)
    }

    /// Returns the entries from which all blobs are reached that home sends in advance. With `has_all`, those of the files that are
    /// sent only as they are read follow.
    pub fn tops(&self, has_all: bool) -> Vec<(PathBuf, Entry)> {
        let directory = |listing: &Hash| Entry {
            kind: Kind::Directory {
                listing: Some(*listing),
                is_complete: false,
            },
            ..self.root.clone()
        };
        let listed = (self.listed.iter()).filter_map(|(path, it)| Some((path, directory(it.as_ref().ok()?))));
        let entries = (self.entries.iter()).filter_map(|(path, it)| Some((path, it.clone()?)));
        let whole = self.whole.iter().map(|(path, it)| (path, it.clone()));
        let files =
            (self.files.iter()).filter_map(|(path, it)| Some((path, it.clone().ok().filter(|_| has_all)?)));

        let added = listed.chain(entries).chain(whole).chain(files);
        let added = added.map(|(path, entry)| (path.clone(), entry));
        added.chain([("/".into(), self.root.clone())]).collect()
    }

    pub fn decode(&mut self, blob: &Hash) -> io::Result<Arc<Listing>> {
        if let Some(listing) = self.decoded.get(blob) {
            return Ok(Arc::clone(listing));
        }
        let listing = Arc::new(self.pool.listing(blob)?);
        self.decoded.insert(*blob, Arc::clone(&listing));
        Ok(listing)
    }

    /// Returns the listing that has come with a directory's entry.
    pub fn own_listing(&mut self, directory: &Entry) -> io::Result<Option<Arc<Listing>>> {
        directory.blob().map(|blob| self.decode(&blob)).transpose()
    }

    /// Returns all entries of a directory.
    pub fn listing(&mut self, path: &Path, directory: &Entry) -> Known<Arc<Listing>> {
        if let Some(own) = self.own_listing(directory)?.filter(|it| !it.is_partial) {
            return Ok(own);
        }
        match self.listed.get(path).copied() {
            None => Err(Obstacle::Missed(Miss::Listing(path.into()))),
            Some(Ok(blob)) => Ok(self.decode(&blob)?),
            // Home has removed the directory since.
            Some(Err(libc::ENOENT | libc::ENOTDIR)) => Ok(Arc::default()),
            Some(Err(errno)) => Err(Obstacle::Error(Errno::from_raw(errno))),
        }
    }

    /// Returns an entry as it was listed.
    pub fn child(&mut self, path: &Path, directory: &Entry, name: &OsStr) -> Known<Option<Entry>> {
        let own = self.own_listing(directory)?;
        let found = own.as_ref().and_then(|it| it.get(name));
        if found.is_some() || own.as_ref().is_some_and(|it| !it.is_partial) {
            return Ok(found.cloned());
        }

        let child = path.join(name);
        if let Some(answer) = self.entries.get(&child) {
            return Ok(answer.clone());
        }
        match self.listing(path, directory) {
            Ok(listing) => Ok(listing.get(name).cloned()),
            Err(missed @ Obstacle::Missed(_)) if own.is_none() => Err(missed),
            Err(_) => Err(Obstacle::Missed(Miss::Entry(child.into()))),
        }
    }

    /// Returns the version of a regular file that the jobs read.
    pub fn fixed(&self, path: &Path, listed: &Entry) -> Known<Entry> {
        match self.files.get(path) {
            _ if listed.kind != Kind::File(None) => Ok(listed.clone()),
            Some(answer) => answer
                .clone()
                .map_err(|errno| Obstacle::Error(Errno::from_raw(errno))),
            None => Err(Obstacle::Missed(Miss::File(path.into()))),
        }
    }

    /// Returns the entries of a directory that the snapshot has so far, each in the version that jobs have seen.
    pub fn known_children(&mut self, path: &Path, directory: &Entry) -> Vec<(PathBuf, Entry)> {
        let listing = self.listing(path, directory).ok();
        let listing = listing.or_else(|| self.own_listing(directory).unwrap_or_default());
        let children = listing.iter().flat_map(|it| &it.entries).map(|(name, listed)| {
            let path = path.join(&**name);
            let entry = self.fixed(&path, listed).unwrap_or_else(|_| listed.clone());
            (path, entry)
        });
        children.collect()
    }

    pub fn compare(&mut self, root: &Entry) -> io::Result<Comparison> {
        let mut comparison = Comparison::default();
        self.compare_entry(Path::new("/"), &self.root.clone(), root, &mut comparison)?;
        Ok(comparison)
    }

    fn compare_entry(
        &mut self,
        path: &Path,
        old: &Entry,
        new: &Entry,
        found: &mut Comparison,
    ) -> io::Result<()> {
        let differs = match (&old.kind, &new.kind) {
            (Kind::Link(one), Kind::Link(other)) => one != other,
            (Kind::File(_), Kind::File(contents)) => {
                let look = |it: &Entry| (it.blob(), it.mode, it.stamp.modified_ns);
                let fixed = self.fixed(path, old);
                let differs = match &fixed {
                    Ok(fixed) if contents.is_some() => look(fixed) != look(new),
                    Ok(fixed) => fixed.stamp != new.stamp,
                    Err(Obstacle::Error(_)) => contents.is_some(),
                    Err(Obstacle::Missed(_)) => false,
                };

                if contents.is_some() && old.blob().is_none() && !differs && !self.whole.contains_key(path) {
                    found
                        .additions
                        .extend(fixed.is_err().then(|| Answer::File(path.into(), Ok(new.clone()))));
                    found.additions.push(Answer::Whole(path.into(), new.clone()));
                }
                differs
            }
            (Kind::Directory { .. }, Kind::Directory { listing, .. }) => {
                if let Some(blob) = listing.filter(|_| old.blob() != *listing) {
                    self.compare_listing(path, old, blob, found)?;
                }
                false
            }
            _ => true,
        };

        if differs && !new.is_volatile {
            found.difference.get_or_insert_with(|| path.to_owned());
        }
        Ok(())
    }

    fn compare_listing(
        &mut self,
        path: &Path,
        old: &Entry,
        blob: Hash,
        found: &mut Comparison,
    ) -> io::Result<()> {
        let new = self.decode(&blob)?;
        if old.blob().is_none() && !self.listed.contains_key(path) && !new.is_partial {
            found.additions.push(Answer::Listing(path.into(), Ok(blob)));
            return Ok(());
        }

        for (name, entry) in &new.entries {
            let child = path.join(&**name);
            match self.child(path, old, name) {
                Ok(Some(old)) => self.compare_entry(&child, &old, entry, found)?,
                Err(Obstacle::Missed(_)) => found
                    .additions
                    .push(Answer::Entry(child.into(), Some(entry.clone()))),
                _ if entry.is_volatile => {}
                _ => _ = found.difference.get_or_insert(child),
            }
        }

        if let Some(listing) = self.listing(path, old).ok().filter(|_| !new.is_partial)
            && let Some((name, _)) =
                (listing.entries.iter()).find(|(name, it)| !it.is_volatile && new.get(name).is_none())
        {
            found.difference.get_or_insert_with(|| path.join(&**name));
        }
        Ok(())
    }
}
