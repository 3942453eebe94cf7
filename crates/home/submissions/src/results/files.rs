//! Puts downloaded files in place, and applies removals.
//!
//! A job controls the names and links among its changes, so no path at home is resolved through a symbolic link.

use std::ffi::OsString;
use std::fs::File;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};

use afield_patterns::JOURNALS;
use afield_scratch::Writers;
use afield_snapshot::changes::{Change, Outcome, Settled};
use afield_snapshot::tree::{contents, hash_chunks};
use afield_snapshot::{Entry, Hash, Kind};
use rustix::fs::{
    self, AtFlags, CWD, Mode, OFlags, RenameFlags, ResolveFlags, Timespec, Timestamps, UTIME_OMIT,
};
use rustix::io::Errno;

use super::{Conflict, Fetch, Licence, Obstacle, Report, parent_of};
use crate::{About, Error, Result, scan};

/// A name in an open directory.
pub struct Place {
    pub parent: OwnedFd,
    pub name: OsString,
    path: PathBuf,
}

impl Place {
    /// Returns `None` if the path does not lead through directories alone.
    fn find(path: &Path) -> Result<Option<Self>> {
        let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
        match fs::openat2(
            CWD,
            parent_of(path),
            flags,
            Mode::empty(),
            ResolveFlags::NO_SYMLINKS,
        ) {
            Err(Errno::NOENT | Errno::NOTDIR | Errno::LOOP) => Ok(None),
            parent => Ok(Some(Self {
                parent: parent.at(parent_of(path))?,
                name: path.file_name().unwrap_or_default().into(),
                path: path.to_owned(),
            })),
        }
    }

    pub fn of(path: &Path) -> Result<Self> {
        Self::find(path)?.ok_or_else(|| Error::Changed(parent_of(path).into()))
    }

    /// A socket, FIFO or device is described as a link that no job can have made.
    pub fn describe(&self) -> Result<Option<Entry>> {
        let special = || Entry {
            kind: Kind::Link(OsString::new()),
            stamp: Default::default(),
            born_ns: None,
            mode: 0,
            is_volatile: false,
        };
        match scan::describe(&self.parent, &*self.name, AtFlags::empty()) {
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(None),
            found => Ok(Some(found.at(&self.path)?.unwrap_or_else(special))),
        }
    }

    pub fn open(&self, flags: OFlags) -> Result<File> {
        let flags = flags | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
        fs::openat(&self.parent, &self.name, flags, Mode::from_raw_mode(0o600))
            .map(File::from)
            .at(&self.path)
    }

    pub fn contents(&self) -> Result<Hash> {
        Ok(contents(
            &hash_chunks(self.open(OFlags::RDONLY)?).at(&self.path)?.0,
        ))
    }

    pub fn set_time(&self, time_ns: i64) -> Result<()> {
        let times = Timestamps {
            last_access: Timespec {
                tv_sec: 0,
                tv_nsec: UTIME_OMIT,
            },
            last_modification: Timespec {
                tv_sec: time_ns.div_euclid(1_000_000_000),
                tv_nsec: time_ns.rem_euclid(1_000_000_000),
            },
        };
        fs::utimensat(&self.parent, &self.name, &times, AtFlags::SYMLINK_NOFOLLOW).at(&self.path)
    }

    pub fn unlink(&self) -> Result<()> {
        match fs::unlinkat(&self.parent, &self.name, AtFlags::empty()) {
            Err(Errno::NOENT) => Ok(()),
            result => result.at(&self.path),
        }
    }

    /// Gives the file another name in its directory.
    fn rename(&self, to: &Path, flags: RenameFlags) -> rustix::io::Result<()> {
        let name = to.file_name().unwrap_or_default();
        match fs::renameat_with(&self.parent, &self.name, &self.parent, name, flags) {
            // NFS has neither flag, so the caller's earlier look has to do.
            Err(Errno::INVAL) => fs::renameat(&self.parent, &self.name, &self.parent, name),
            result => result,
        }
    }

    /// Returns whether the file is missing, or still the one that was `seen` under another name.
    fn is_as(&self, seen: &Entry) -> Result<bool> {
        let look = |it: &Entry| (it.stamp.inode, it.stamp.size, it.stamp.modified_ns);
        Ok(self.describe()?.is_none_or(|it| look(&it) == look(seen)))
    }

    /// Removes the file, unless it has changed since it was `seen`. It passes through the name `part`.
    pub fn remove(&self, seen: &Entry, part: &Path) -> Result<()> {
        let aside = Self::of(part)?;
        self.rename(part, RenameFlags::empty()).at(&self.path)?;
        if aside.is_as(seen)? {
            return aside.unlink();
        }
        aside.rename(&self.path, RenameFlags::NOREPLACE).at(part)?;
        Err(Error::Changed(self.path.clone()))
    }

    /// Moves the file to `target`, unless what is there differs from what was `seen`.
    fn move_to(&self, target: &Path, seen: Option<&Entry>) -> Result<()> {
        let Some(seen) = seen else {
            return match self.rename(target, RenameFlags::NOREPLACE) {
                Err(Errno::EXIST) => Err(Error::Changed(target.into())),
                result => result.at(target),
            };
        };

        self.rename(target, RenameFlags::EXCHANGE).at(target)?;
        if self.is_as(seen)? {
            return self.unlink();
        }
        self.rename(target, RenameFlags::EXCHANGE).at(target)?;
        Err(Error::Changed(target.into()))
    }
}

/// Returns whether `home`, the file at `place`, is what `base` describes. Only its hash shows that for certain.
pub fn is_unchanged(place: &Place, home: &Entry, base: &Entry) -> bool {
    match (&home.kind, &base.kind) {
        (Kind::File(_), Kind::File(Some(blob))) => {
            (home.stamp.size, home.mode) == (base.stamp.size, base.mode)
                && place.contents().is_ok_and(|it| it == *blob)
        }
        (Kind::File(_), Kind::File(None)) => home.stamp == base.stamp,
        (Kind::Directory { .. }, Kind::Directory { .. }) => true,
        (one, other) => one == other,
    }
}

/// A change to anything but a directory that the job has left.
pub struct Member {
    /// Once the file has arrived, its entry has its hash.
    pub change: Change,
    pub place: PathBuf,
    /// The name under which it arrives.
    pub part: PathBuf,
    pub is_unsteady: bool,
}

impl Member {
    pub fn remove_part(&self) -> Result<()> {
        Place::find(&self.part)?
            .filter(|_| self.change.new.is_some())
            .map_or(Ok(()), |it| it.unlink())
    }
}

/// Home's file at a member's place.
enum Found {
    /// The job's version.
    Same,
    Nothing,
    /// The version that the job has found.
    Base(Entry),
    Other(Option<Entry>, Obstacle),
}

pub struct Placer<'a> {
    fetch: &'a Fetch<'a>,
    report: &'a mut Report,
    writers: Writers,
    pub settled: Vec<Settled>,
}

impl<'a> Placer<'a> {
    pub fn new(fetch: &'a Fetch<'a>, report: &'a mut Report) -> Self {
        Self {
            fetch,
            report,
            writers: Writers::default(),
            settled: Vec::new(),
        }
    }

    /// Applies all members of a unit, or none. The last is the database, if the unit has it.
    pub fn place(&mut self, unit: &[Member]) -> Result<()> {
        if unit.iter().any(|it| it.is_unsteady) {
            self.report
                .unsteady
                .extend(unit.iter().map(|it| it.change.path.0.clone()));
            return Ok(());
        }

        let found: Vec<Found> = unit.iter().map(|it| self.examine(it)).collect::<Result<_>>()?;
        let licence = self.fetch.licence;
        let obstacle = found.iter().find_map(|found| match found {
            Found::Other(home, _)
                if licence == Licence::Overwrite && !home.as_ref().is_some_and(Entry::is_directory) =>
            {
                None
            }
            Found::Other(_, why) => Some(*why),
            Found::Base(_) if licence == Licence::Add => Some(Obstacle::Protected),
            _ => None,
        });
        let is_open = !found.iter().all(|it| matches!(it, Found::Same)) && has_other_journal(unit);

        match obstacle.or(is_open.then_some(Obstacle::OpenAtHome)) {
            Some(why) => self.save_beside(unit, why),
            None => unit
                .iter()
                .zip(found)
                .try_for_each(|(member, found)| self.apply(member, found)),
        }
    }

    fn examine(&self, member: &Member) -> Result<Found> {
        let (change, place) = (&member.change, Place::find(&member.place)?);
        let home = place.as_ref().map(Place::describe).transpose()?.flatten();
        let Some((place, home)) = place.zip(home) else {
            return Ok(match (&change.new, &change.base) {
                (None, _) => Found::Same,
                (Some(_), Some(base)) if !base.is_directory() && !change.is_refetched => {
                    Found::Other(None, Obstacle::ChangedAtHome)
                }
                (Some(_), _) => Found::Nothing,
            });
        };

        let is_like =
            |entry: &Option<Entry>| entry.as_ref().is_some_and(|it| is_unchanged(&place, &home, it));
        let is_full = || home.is_directory() && !scan::list(&member.place, 0).is_ok_and(|it| it.is_some());
        Ok(match home.kind {
            _ if is_like(&change.new) => Found::Same,
            _ if !is_like(&change.base) || change.new.is_some() && is_full() => {
                Found::Other(Some(home), Obstacle::ChangedAtHome)
            }
            // Its remaining entries are home's, or have been reported.
            _ if is_full() => Found::Same,
            Kind::File(_) if self.writers.may_write(place.open(OFlags::PATH)?) => {
                Found::Other(Some(home), Obstacle::OpenAtHome)
            }
            _ => Found::Base(home),
        })
    }

    fn apply(&mut self, member: &Member, found: Found) -> Result<()> {
        let mut home = match found {
            Found::Same => return self.settle_applied(member),
            Found::Nothing => None,
            Found::Base(home) => Some(home),
            Found::Other(home, _) => home,
        };

        let target = Place::of(&member.place)?;
        if home.take_if(|it| it.is_directory()).is_some() {
            fs::unlinkat(&target.parent, &target.name, AtFlags::REMOVEDIR).at(&member.place)?;
        }
        match (&member.change.new, &home) {
            (Some(_), _) => {
                Place::of(&member.part)?.move_to(&member.place, home.as_ref())?;
                (self.report.files, self.report.bytes) =
                    (self.report.files + 1, self.report.bytes + member.change.bytes());
            }
            (None, Some(home)) => {
                target.remove(home, &member.part)?;
                self.report.removals += 1;
            }
            (None, None) => {}
        }
        self.settle_applied(member)
    }

    fn settle_applied(&mut self, member: &Member) -> Result<()> {
        self.settled
            .push(member.change.settled(Outcome::Applied(member.change.new.clone())));
        Ok(())
    }

    /// A journal keeps its suffix at the end, so that the database opens with it.
    fn save_beside(&mut self, unit: &[Member], why: Obstacle) -> Result<()> {
        let Some(first) = unit.first() else { return Ok(()) };
        let family = first
            .place
            .with_file_name(first.change.family().file_name().unwrap_or_default());
        let renamed = |member: &Member, base: &Path| {
            let mut path = base.as_os_str().as_encoded_bytes().to_vec();
            path.extend(
                member
                    .place
                    .as_os_str()
                    .as_encoded_bytes()
                    .get(family.as_os_str().len()..)
                    .unwrap_or_default(),
            );
            PathBuf::from(<OsString as std::os::unix::ffi::OsStringExt>::from_vec(path))
        };
        // An interrupted fetch may have saved it already.
        let is_free = |member: &Member, base: &Path| {
            let (Some(new), Ok(place)) = (&member.change.new, Place::of(&renamed(member, base))) else {
                return true;
            };
            place
                .describe()
                .is_ok_and(|home| home.is_none_or(|home| is_unchanged(&place, &home, new)))
        };
        let base = self
            .fetch
            .beside(&family)
            .find(|base| unit.iter().all(|member| is_free(member, base)));
        let base = base.ok_or_else(|| Error::Changed(family.clone()))?;

        for member in unit {
            let beside = member.change.new.as_ref().map(|_| renamed(member, &base));
            if let Some(beside) = &beside
                && Place::of(beside)?.describe()?.is_none()
            {
                Place::of(&member.part)?.move_to(beside, None)?;
            }
            self.settled.push(member.change.settled(Outcome::Unapplied));
            let path = member.place.clone();
            self.report.conflicts.push(Conflict { path, beside, why });
        }
        Ok(())
    }
}

/// Returns whether home has a journal of the unit's database that the job has not seen.
fn has_other_journal(unit: &[Member]) -> bool {
    let databases = unit.iter().filter(|it| it.change.family() == *it.change.path);
    let mut journals = databases.flat_map(|it| {
        JOURNALS.map(|suffix| {
            let mut path = it.place.clone();
            path.as_mut_os_string().push(suffix);
            path
        })
    });
    journals.any(|path| path.is_file() && unit.iter().all(|it| it.place != path))
}
