//! Turns undo logs into the steps that undo them, without changing any file.
//!
//! The records are replayed on a model of the names and files that they mention. If the file system differs
//! from the model's final state, another process has interfered, and nothing is undone: a database is
//! several files.
//!
//! The changes to names are reversed, newest first. The job's new files are removed as late as possible
//! ([`Sequence`]). Temporary files take no step at all.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::io;
use std::os::unix::fs::FileTypeExt;
use std::path::{Path, PathBuf};

use super::location::Xattrs;
use super::log::{Latest, Record, damaged};
use super::steps::Sequence;
use super::{Action, ChangeLog, FileIdentity, Piece, Status, Step, UndoError, moved};

/// If the agent or a deputy died during a change, a modification time this soon after is that change's.
const CHANGE_SECONDS_MAX: i64 = 2;

struct Inode {
    former: Status,
    latest: Latest,
    is_new: bool,
    /// Whether the job has added, changed or removed one of its names.
    is_relinked: bool,
    /// Former contents, oldest first.
    pieces: Vec<Piece>,
    xattrs: Xattrs,
    /// Its hard link in a log's directory.
    retained: Option<PathBuf>,
    /// One of its names, for messages.
    name: PathBuf,
}

impl Inode {
    fn is_modified(&self) -> bool {
        self.latest.is_modified || self.latest.changing_since.is_some()
    }

    /// Returns whether `found` is this file as the job left it.
    fn is(&self, found: &Status) -> bool {
        let Latest {
            status,
            changing_since,
            ..
        } = &self.latest;
        let is_same = status.identity.matches(&found.identity);
        // A restore that failed may have put a copy back.
        let is_copy = found.identity.born >= found.modified || found.kind().is_dir();
        let is_in_time = |since: i64| found.modified.0 <= since.saturating_add(CHANGE_SECONDS_MAX);
        (is_same || is_copy) && status.is_same_version(found)
            || is_same && changing_since.is_some_and(is_in_time)
    }

    /// Returns the former contents in the order in which to write them.
    fn contents(&self) -> Vec<Piece> {
        self.pieces.iter().rev().cloned().collect()
    }
}

/// A directory entry, which keeps its identity when it is renamed.
#[derive(Clone, Copy)]
struct Link {
    inode: usize,
    /// Created by the job, and not a directory. Its history does not matter.
    is_disposable: bool,
}

#[derive(Default)]
struct Name {
    link: Option<Link>,
    /// Whether the rollback puts something here, which no other process's file may obstruct.
    is_needed: bool,
}

enum Event {
    MadeDirectory,
    Removed(usize),
    RenamedTo(PathBuf),
}

/// The steps that undo a job's changes to files.
#[derive(Default)]
pub struct Plan {
    pub steps: Vec<Step>,
    /// Those of the message files that others have changed too. They are left alone.
    pub shared: Vec<PathBuf>,
    inodes: Vec<Inode>,
    by_identity: HashMap<FileIdentity, usize>,
    names: BTreeMap<PathBuf, Name>,
    events: Vec<(PathBuf, Event)>,
    /// The first name that another process took or replaced between two of the job's changes.
    contested: Option<PathBuf>,
}

fn find(path: &Path) -> Result<Option<Status>, UndoError> {
    Status::at(path).map_err(|source| UndoError::File {
        path: path.into(),
        source,
    })
}

impl Plan {
    /// Plans the return to a checkpoint. `messages` are files to which others may have printed as well.
    pub fn for_checkpoint(logs: &[ChangeLog], messages: &[&Path]) -> Result<Self, UndoError> {
        Self::default().build(logs, messages)
    }

    /// Returns the status that the file which was at `path` will have after the steps, and where its
    /// contents can be read now, if they are unchanged.
    pub fn outcome(&self, path: &Path) -> io::Result<Option<(Status, Option<PathBuf>)>> {
        let mut path = path.to_owned();
        for (subject, event) in &self.events {
            match event {
                Event::Removed(inode) if *subject == path => {
                    return Ok(Some((self.inodes[*inode].former, None)));
                }
                Event::RenamedTo(target) => path = moved(&path, subject, target).unwrap_or(path),
                _ => {}
            }
        }

        if Status::at(&path)?.is_some_and(|found| !found.kind().is_symlink() || path.exists()) {
            path = path.canonicalize()?;
        }
        Ok(Status::at(&path)?.map(|found| {
            let index = self.link(&path).map(|link| link.inode);
            match index
                .or(self.by_identity.get(&found.identity).copied())
                .map(|index| &self.inodes[index])
            {
                Some(inode) if inode.is_modified() => (inode.former, None),
                _ => (found, Some(path)),
            }
        }))
    }

    fn build(mut self, logs: &[ChangeLog], messages: &[&Path]) -> Result<Self, UndoError> {
        logs.iter()
            .try_for_each(|log| self.replay(log))
            .map_err(UndoError::Log)?;

        for &path in messages {
            if let Some(link) = self.link(path)
                && let inode = &mut self.inodes[link.inode]
                && (inode.latest.is_shared || !find(path)?.is_some_and(|found| inode.is(&found)))
            {
                (inode.latest.is_modified, inode.latest.changing_since) = (false, None);
                self.shared.push(path.into());
            }
        }

        self.skip_recreated()?;
        let present = self.check()?;
        self.add_steps(present);
        Ok(self)
    }

    fn link(&self, path: &Path) -> Option<Link> {
        self.names.get(path)?.link
    }

    fn index(&self, file: FileIdentity) -> io::Result<usize> {
        self.by_identity.get(&file).copied().ok_or_else(damaged)
    }

    fn replay(&mut self, log: &ChangeLog) -> io::Result<()> {
        let (mut entries, mut creating) = (log.read()?.into_iter().peekable(), None);
        while let Some((record, data)) = entries.next() {
            match record {
                Record::Removed(path) | Record::Renamed { from: path, .. }
                    if entries.peek().is_none() && self.is_in_place(path.as_ref())? => {}
                Record::File { status, is_new } => self.add_file(status, data.decode()?, is_new),
                Record::Named(path, file) => self.add_name(path.into(), self.index(file)?),
                Record::Data(file, offset) => {
                    let index = self.index(file)?;
                    self.inodes[index].pieces.push(Piece { offset, ..data });
                }
                Record::Retained(file, number) => {
                    let index = self.index(file)?;
                    self.inodes[index].retained = Some(log.directory.join(number.to_string()));
                }
                Record::Xattr(file, name, value) => {
                    let index = self.index(file)?;
                    self.inodes[index].xattrs.push((name, value));
                }
                Record::Done => {}
                Record::Creating(path) => creating = Some(PathBuf::from(path)),
                Record::Created(path, file) => {
                    creating = None;
                    self.create(path.into(), self.index(file)?);
                }
                Record::Removed(path) => self.remove(path.as_ref()),
                Record::Renamed {
                    from,
                    to,
                    is_exchange: false,
                } => self.rename(from.as_ref(), to.as_ref())?,
                Record::Renamed {
                    from,
                    to,
                    is_exchange: true,
                } => {
                    let aside = Path::new(&to).with_file_name(".afield-exchange");
                    self.rename(to.as_ref(), &aside)?;
                    self.rename(from.as_ref(), to.as_ref())?;
                    self.rename(&aside, from.as_ref())?;
                }
            }
        }

        // The agent died before it could log the new file, so the job has not written to it.
        if let Some(path) = creating
            && let Some(status) = Status::at(&path)?
            && let is_link = status.links > 1
            && self.by_identity.contains_key(&status.identity)
            && (is_link || status.size == 0 || !status.kind().is_file())
        {
            let latest = Latest {
                status,
                ..Latest::default()
            };
            self.add_file(status, latest, !is_link);
            self.create(path, self.index(status.identity)?);
        }
        Ok(())
    }

    fn is_in_place(&self, path: &Path) -> io::Result<bool> {
        let both = self.link(path).zip(Status::at(path)?);
        Ok(
            both.is_some_and(|(link, found)| {
                self.inodes[link.inode].former.identity.matches(&found.identity)
            }),
        )
    }

    fn add_file(&mut self, status: Status, mut latest: Latest, is_new: bool) {
        // A file occurs again in the next interval's log.
        if let Some(&index) = self.by_identity.get(&status.identity).filter(|_| !is_new) {
            let inode = &mut self.inodes[index];
            latest.is_shared |= inode.latest.is_shared || !inode.is(&status);
            latest.is_modified |= inode.is_modified();
            latest.has_new_rights |= inode.latest.has_new_rights;
            inode.latest = latest;
            return;
        }

        self.by_identity.insert(status.identity, self.inodes.len());
        self.inodes.push(Inode {
            former: status,
            latest,
            is_new,
            is_relinked: false,
            pieces: Vec::new(),
            xattrs: Vec::new(),
            retained: None,
            name: PathBuf::new(),
        });
    }

    fn add_name(&mut self, path: PathBuf, inode: usize) {
        self.inodes[inode].name.clone_from(&path);
        let name = self.names.entry(path.clone()).or_default();
        if name.link.map_or(name.is_needed, |link| link.inode != inode)
            || name.link.is_none() && self.inodes[inode].is_new
        {
            self.contested.get_or_insert(path);
        }
        name.link.get_or_insert(Link {
            inode,
            is_disposable: false,
        });
    }

    fn create(&mut self, path: PathBuf, index: usize) {
        let inode = &mut self.inodes[index];
        (inode.is_relinked, inode.name) = (true, path.clone());
        let link = Link {
            inode: index,
            is_disposable: !inode.former.kind().is_dir(),
        };

        let former = self.names.entry(path.clone()).or_default().link.replace(link);
        if former.is_some_and(|former| !former.is_disposable) {
            self.contested.get_or_insert(path.clone());
        }
        if !link.is_disposable {
            self.events.push((path, Event::MadeDirectory));
        }
    }

    /// Takes the entry at `path`, and everything that is known below it.
    fn detach(&mut self, path: &Path) -> Option<(Link, Vec<(PathBuf, Name)>)> {
        let name = self.names.get_mut(path)?;
        let link = name.link.take()?;
        name.is_needed |= !link.is_disposable;
        self.inodes[link.inode].is_relinked = true;

        let later = self
            .names
            .range(path.to_owned()..)
            .skip(1)
            .map(|(other, _)| other);
        let below: Vec<_> = later
            .take_while(|other| other.starts_with(path))
            .cloned()
            .collect();
        Some((
            link,
            below
                .iter()
                .filter_map(|other| self.names.remove_entry(other))
                .collect(),
        ))
    }

    fn remove(&mut self, path: &Path) {
        if let Some((
            Link {
                inode,
                is_disposable: false,
            },
            _,
        )) = self.detach(path)
        {
            match self.events.last() {
                Some((made, Event::MadeDirectory)) if made == path => _ = self.events.pop(),
                _ => self.events.push((path.into(), Event::Removed(inode))),
            }
        }
    }

    fn rename(&mut self, from: &Path, to: &Path) -> io::Result<()> {
        self.remove(to);
        let (link, below) = self.detach(from).ok_or_else(damaged)?;
        self.names.entry(to.into()).or_default().link = Some(link);
        self.names.extend(
            below
                .into_iter()
                .filter_map(|(path, name)| Some((moved(&path, from, to)?, name))),
        );
        if !link.is_disposable {
            self.events.push((from.into(), Event::RenamedTo(to.into())));
        }
        Ok(())
    }

    /// Drops the removals that an interrupted restore has taken back already.
    fn skip_recreated(&mut self) -> Result<(), UndoError> {
        // A renamed directory changes the meaning of paths, so only those that no rename concerns are compared.
        let renames = self.events.iter().filter_map(|(from, event)| match event {
            Event::RenamedTo(to) => Some([from.clone(), to.clone()]),
            _ => None,
        });
        let renamed: HashSet<PathBuf> = renames.flatten().collect();

        let (mut seen, mut recreated) = (HashSet::new(), HashSet::new());
        for (path, event) in &self.events {
            if seen.insert(path)
                && let Event::Removed(index) = event
                && !path.ancestors().any(|above| renamed.contains(above))
                && let Some(found) = find(path)?
                && self.inodes[*index].former.is_same_version(&found)
                && self.inodes[*index].former.mode == found.mode
                && self
                    .link(path)
                    .is_none_or(|link| !self.inodes[link.inode].is(&found))
            {
                recreated.insert(path.clone());
            }
        }

        self.events.retain(|(path, _)| !recreated.contains(path));
        self.names.retain(|path, _| !recreated.contains(path));
        Ok(())
    }

    /// Compares the model with the file system, and returns the entries that exist.
    fn check(&self) -> Result<Vec<(PathBuf, Link, Status)>, UndoError> {
        let conflict = |path: &Path| Err(UndoError::Conflict(path.into()));
        let is_changed = |inode: &Inode| inode.is_modified() || inode.is_relinked;
        let shared = self
            .inodes
            .iter()
            .find(|inode| inode.latest.is_shared && is_changed(inode));
        if let Some(path) = self.contested.as_ref().or(shared.map(|inode| &inode.name)) {
            return conflict(path);
        }

        let mut present = Vec::new();
        for (path, name) in self
            .names
            .iter()
            .filter(|(_, name)| name.is_needed || name.link.is_some())
        {
            match (
                name.link.map(|link| (link, &self.inodes[link.inode])),
                find(path)?,
            ) {
                (Some((_, inode)), _) if !is_changed(inode) => {}
                (Some((link, inode)), Some(found)) if inode.is(&found) => {
                    if inode.is_new && found.kind().is_dir() {
                        self.check_entries(path)?;
                    }
                    present.push((path.clone(), link, found));
                }
                (
                    None
                    | Some((
                        Link {
                            is_disposable: true, ..
                        },
                        _,
                    )),
                    None,
                ) => {}
                _ => return conflict(path),
            }
        }

        for (index, inode) in self
            .inodes
            .iter()
            .enumerate()
            .filter(|(_, inode)| is_changed(inode))
        {
            if let Some(path) = &inode.retained {
                let Some(found) = find(path)?.filter(|found| inode.is(found)) else {
                    return conflict(&inode.name);
                };
                present.push((
                    path.clone(),
                    Link {
                        inode: index,
                        is_disposable: false,
                    },
                    found,
                ));
            }
        }
        Ok(present)
    }

    /// Checks that a directory that the job has made holds only the job's files.
    fn check_entries(&self, directory: &Path) -> Result<(), UndoError> {
        let failed = |source| UndoError::File {
            path: directory.into(),
            source,
        };
        for entry in std::fs::read_dir(directory).map_err(failed)? {
            let entry = entry.map_err(failed)?;
            // A deputy binds sockets without the file service.
            if self.link(&entry.path()).is_none() && !entry.file_type().map_err(failed)?.is_socket() {
                return Err(UndoError::Conflict(entry.path()));
            }
        }
        Ok(())
    }

    fn add_steps(&mut self, present: Vec<(PathBuf, Link, Status)>) {
        let (mut originals, mut sequence) = (HashMap::new(), Sequence::default());
        for (path, link, found) in present {
            let inode = &self.inodes[link.inode];
            if originals.insert(link.inode, path.clone()).is_none() && !inode.is_new && inode.is_modified() {
                let mut status = inode.former;
                if !inode.latest.has_new_rights && inode.latest.changing_since.is_none() {
                    (status.mode, status.owner) = (found.mode, found.owner);
                }
                let action = Action::Rewrite {
                    found,
                    status,
                    pieces: inode.contents(),
                };
                // A retained file is not in the tree, and a directory's mode may be in the way of other steps.
                match found.kind().is_file() && inode.retained.as_ref() != Some(&path) {
                    true => sequence.postpone(action.at(&path)),
                    false => sequence.push(action.at(&path)),
                }
            }
            if link.is_disposable {
                sequence.postpone(Action::Remove(inode.is_new.then_some(found)).at(&path));
            }
        }

        for (path, event) in self.events.iter().rev() {
            match event {
                Event::MadeDirectory => sequence.postpone(Action::RemoveDirectory.at(path)),
                Event::RenamedTo(target) => sequence.push(Action::Rename(path.clone()).at(target)),
                Event::Removed(index) => {
                    let (inode, original) = (&self.inodes[*index], originals.get(index).cloned());
                    let action = Action::Create {
                        status: inode.former,
                        pieces: inode.contents(),
                        original,
                        xattrs: inode.xattrs.clone(),
                        is_retained: inode.retained.is_some(),
                    };
                    sequence.push(action.at(path));
                }
            }
        }
        self.steps = sequence.finish();
    }
}
