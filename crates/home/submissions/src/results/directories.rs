//! Makes the directories that a fetch needs at home, and decides where one goes that both sides have created.

use std::collections::HashMap;
use std::path::{Path, PathBuf};

use afield_snapshot::changes::{Change, Outcome, Settled};
use afield_snapshot::{BYTECODE, Entry, Kind};
use rustix::fs::Mode;

use super::files::{Member, Place, is_unchanged};
use super::{Conflict, Fetch, Licence, Obstacle, PART_PREFIX, parent_of, transfer};
use crate::{About, Error, Result, digest, scan};

pub struct Directories<'a> {
    fetch: &'a Fetch<'a>,
    changes: HashMap<&'a Path, &'a Change>,
    /// Where home has each of the job's directories.
    places: HashMap<PathBuf, PathBuf>,
    /// The job's new directories, each with its place and its time.
    new: Vec<(PathBuf, i64)>,
    made: Vec<PathBuf>,
    pub settled: Vec<Settled>,
    pub conflicts: Vec<Conflict>,
}

impl<'a> Directories<'a> {
    pub fn new(fetch: &'a Fetch<'a>, all: &'a [Change]) -> Self {
        Self {
            fetch,
            changes: all.iter().map(|it| (&*it.path, it)).collect(),
            places: HashMap::from([("/".into(), "/".into())]),
            new: Vec::new(),
            made: Vec::new(),
            settled: Vec::new(),
            conflicts: Vec::new(),
        }
    }

    /// Returns where home has the job's directory at `path`, after making it if necessary.
    pub fn make(&mut self, path: &Path) -> Result<PathBuf> {
        if let Some(place) = self.places.get(path) {
            return Ok(place.clone());
        }
        let own = self
            .make(parent_of(path))?
            .join(path.file_name().unwrap_or_default());
        let change = self.changes.get(path).copied().filter(|it| it.is_directory());

        // The node must not choose any other place.
        let earlier = change.and_then(|it| it.moved_to.as_ref());
        let earlier =
            earlier.filter(|it| it.parent() == own.parent() && it.to_string_lossy().contains(".afield-"));
        let (place, obstacle) = match earlier {
            Some(place) => (place.0.clone(), None),
            None => self.choose(path, own, change)?,
        };

        let target = Place::of(&place)?;
        if target.describe()?.is_none() {
            let mode = change
                .and_then(|it| it.new.as_ref())
                .map_or(0o777, |it| it.mode & 0o777 | 0o700);
            rustix::fs::mkdirat(&target.parent, &target.name, Mode::from_raw_mode(mode)).at(&place)?;
            self.made.push(place.clone());
        }

        match (change, obstacle) {
            (_, Some(why)) => {
                self.settled
                    .extend(change.map(|it| it.settled(Outcome::Moved(place.as_path().into()))));
                let (path, beside) = (path.to_owned(), Some(place.clone()));
                self.conflicts.push(Conflict { path, beside, why });
            }
            (Some(change), None) if is_new(change) && earlier.is_none() => {
                self.settled
                    .push(change.settled(Outcome::Applied(target.describe()?)));
            }
            _ => {}
        }
        let time = change.filter(|it| is_new(it)).and_then(|it| it.new.as_ref());
        self.new
            .extend(time.map(|it| (place.clone(), it.stamp.modified_ns)));
        self.places.insert(path.to_owned(), place.clone());
        Ok(place)
    }

    fn choose(
        &self,
        path: &Path,
        own: PathBuf,
        change: Option<&Change>,
    ) -> Result<(PathBuf, Option<Obstacle>)> {
        let (target, licence) = (Place::of(&own)?, self.fetch.licence);
        let why = match target.describe()? {
            None => return Ok((own, None)),
            Some(home) if home.is_directory() => {
                let is_shared = !change.is_some_and(is_new) || licence == Licence::Overwrite || own != path;
                if is_shared || self.has_only_results(&own, path)? {
                    return Ok((own, None));
                }
                Obstacle::ChangedAtHome
            }
            // The job has replaced a file by a directory.
            Some(home) => match change
                .and_then(|it| it.base.as_ref())
                .filter(|base| is_unchanged(&target, &home, base))
            {
                None => Obstacle::ChangedAtHome,
                Some(_) if licence == Licence::Add => Obstacle::Protected,
                Some(_) => {
                    return target
                        .remove(&home, &self.part_of(path, &own))
                        .map(|()| (own, None));
                }
            },
        };

        for place in self.fetch.beside(&own) {
            let found = Place::of(&place)?.describe()?;
            if found.is_none()
                || found.is_some_and(|it| it.is_directory()) && self.has_only_results(&place, path)?
            {
                return Ok((place, Some(why)));
            }
        }
        Err(Error::Changed(own))
    }

    /// Returns whether home's directory at `place` has nothing that the job's at `path` lacks, as after an interrupted fetch.
    fn has_only_results(&self, place: &Path, path: &Path) -> Result<bool> {
        for (name, home) in scan::list(place, usize::MAX)
            .at(place)?
            .unwrap_or_default()
            .entries
        {
            let child = path.join(&*name);
            let new = self.changes.get(&*child).and_then(|it| it.new.as_ref());
            let is_result = match new {
                _ if *name == *BYTECODE || name.to_string_lossy().starts_with(PART_PREFIX) => true,
                Some(new) if new.is_directory() => {
                    home.is_directory() && self.has_only_results(&place.join(&*name), &child)?
                }
                Some(new) => self.looks_like(&home, new),
                None => false,
            };
            if !is_result {
                return Ok(false);
            }
        }
        Ok(true)
    }

    fn looks_like(&self, home: &Entry, new: &Entry) -> bool {
        let is_same_file = (home.stamp.size, home.stamp.modified_ns)
            == (new.stamp.size, self.fetch.time_at_home(new.stamp.modified_ns));
        home.kind == new.kind && (is_same_file || matches!(home.kind, Kind::Link(_)))
    }

    fn part_of(&self, path: &Path, place: &Path) -> PathBuf {
        let key = [
            self.fetch.snapshot.to_string().as_bytes(),
            path.as_os_str().as_encoded_bytes(),
        ]
        .concat();
        place.with_file_name(format!("{PART_PREFIX}{}", digest(&key)))
    }

    /// Returns a change to a file with its place at home.
    pub fn member(&self, change: &Change) -> Member {
        let (mut change, path) = (change.clone(), &*change.path);
        let above = path
            .ancestors()
            .skip(1)
            .find_map(|it| Some((self.places.get(it)?, path.strip_prefix(it).ok()?)));
        let place = above.map_or(path.to_owned(), |(directory, inner)| directory.join(inner));

        // A directory beside home's has none of the snapshot's files.
        change.base.take_if(|_| place != path && !change.is_refetched);
        Member {
            part: self.part_of(path, &place),
            place,
            change,
            is_unsteady: false,
        }
    }

    pub fn sync(&self) -> Result<()> {
        transfer::sync(self.made.iter().map(|it| parent_of(it)))
    }

    /// A program may resume from the newest of several directories.
    pub fn set_times(&self) -> Result<()> {
        let mut new = self.new.iter();
        new.try_for_each(|(place, time)| Place::of(place)?.set_time(self.fetch.time_at_home(*time)))
    }
}

fn is_new(change: &Change) -> bool {
    !change.base.as_ref().is_some_and(Entry::is_directory)
}
