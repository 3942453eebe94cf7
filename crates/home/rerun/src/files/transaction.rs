//! Changes files so that the changes can be reverted. Before each step, the bytes that it removes go into a
//! [`BackupStore`], and the opposite step is noted.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::fs::File;
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::{fmt, io};

use afield_text::counted;

use rustix::fs::{self, CWD, FileType, Mode, OFlags, RenameFlags};
use rustix::io::Errno;

use super::location::{
    Location, Xattrs, link, proc_path, read_xattrs, reopen, set_attributes, with_access, write_xattrs,
};
use super::{BackupStore, FileIdentity, Piece, Status, UndoError, shown};

/// One change to the file system.
#[derive(Debug)]
pub struct Step {
    pub path: PathBuf,
    pub action: Action,
}

#[derive(Debug)]
pub enum Action {
    /// Writes `pieces` in order to a file that is still as `found`, and gives it `status`.
    Rewrite {
        found: Status,
        status: Status,
        pieces: Vec<Piece>,
    },
    /// Removes a file, which must still have this status.
    Remove(Option<Status>),
    /// Removes a directory unless other programs have put files there.
    RemoveDirectory,
    /// Creates a hard link to `original` if possible, and otherwise a file from `pieces`.
    Create {
        status: Status,
        pieces: Vec<Piece>,
        xattrs: Xattrs,
        /// A name that the file has before the first step.
        original: Option<PathBuf>,
        /// Whether `original` stays in place, and has contents that `pieces` lack.
        is_retained: bool,
    },
    Rename(PathBuf),
}

impl Action {
    pub fn at(self, path: &Path) -> Step {
        Step {
            path: path.into(),
            action: self,
        }
    }

    pub fn create(status: Status, pieces: Vec<Piece>) -> Self {
        Self::Create {
            status,
            pieces,
            xattrs: Vec::new(),
            original: None,
            is_retained: false,
        }
    }
}

impl fmt::Display for Step {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let path = shown(&self.path);
        match &self.action {
            Action::Rewrite { pieces, .. } if !pieces.is_empty() => write!(formatter, "rewrite {path}"),
            Action::Rewrite { found, status, .. } if found.kind().is_file() && found.size > status.size => {
                write!(
                    formatter,
                    "cut {path} from {} to {}",
                    found.size,
                    counted(status.size, "byte", "bytes")
                )
            }
            Action::Rewrite { .. } => write!(formatter, "reset the attributes of {path}"),
            Action::Remove(_) | Action::RemoveDirectory => write!(formatter, "remove {path}"),
            Action::Create { .. } => write!(formatter, "recreate {path}"),
            Action::Rename(to) => write!(formatter, "rename {path} to {}", shown(to)),
        }
    }
}

/// The steps that have been executed so far.
#[derive(Debug)]
pub struct Transaction {
    /// Without a store, nothing is saved, and nothing can be reverted.
    pub store: Option<BackupStore>,
    opposites: Vec<Step>,
    /// The files that may need further names, by their logged identity.
    linkable: HashMap<FileIdentity, OwnedFd>,
}

impl Step {
    /// Writes the file that this step creates, without giving it a name. Returns `None` if the step links a file or
    /// makes no regular one, or if the file system has no unnamed files.
    fn stage(&self, linkable: &HashMap<FileIdentity, OwnedFd>) -> io::Result<Option<OwnedFd>> {
        let Action::Create {
            status,
            pieces,
            is_retained: false,
            ..
        } = &self.action
        else {
            return Ok(None);
        };
        if !status.kind().is_file() || linkable.contains_key(&status.identity) {
            return Ok(None);
        }

        let directory = Location::of(&self.path)?.directory;
        let (flags, mode) = (
            OFlags::TMPFILE | OFlags::RDWR | OFlags::CLOEXEC,
            Mode::RUSR | Mode::WUSR,
        );
        match with_access(&directory, || fs::openat(&directory, c".", flags, mode)) {
            Err(error) if Errno::from_io_error(&error) == Some(Errno::OPNOTSUPP) => Ok(None),
            file => file.and_then(|file| complete(&file, status, pieces).map(|()| Some(file))),
        }
    }
}

fn expect(found: &Status, expected: &Status) -> io::Result<()> {
    match found.is_same_version(expected) {
        true => Ok(()),
        false => Err(io::Error::other("another process is changing it")),
    }
}

/// Writes the parts of `pieces` that lie within `size`, and sets that size.
fn fill(file: &File, pieces: &[Piece], size: u64) -> io::Result<()> {
    for piece in pieces.iter().filter(|piece| piece.offset < size) {
        Piece {
            length: piece.length.min(size - piece.offset),
            ..piece.clone()
        }
        .write_to(file)?;
    }
    file.set_len(size)
}

/// Returns a file's contents. A link's target is copied to memory.
fn contents(file: &OwnedFd) -> io::Result<Vec<Piece>> {
    let source = match Status::of(file)?.kind() {
        FileType::RegularFile => reopen(file, OFlags::RDONLY)?,
        FileType::Symlink => {
            let memory = File::from(fs::memfd_create("afield-link", fs::MemfdFlags::CLOEXEC)?);
            memory.write_all_at(fs::readlinkat(file, c"", Vec::new())?.as_bytes(), 0)?;
            memory
        }
        _ => return Ok(Vec::new()),
    };
    Ok(vec![Piece {
        length: source.metadata()?.len(),
        source: Arc::new(source),
        start: 0,
        offset: 0,
    }])
}

/// Creates an empty file of the given type, or a symbolic link.
fn make(location: &Location<'_>, kind: FileType, pieces: &[Piece]) -> io::Result<()> {
    match kind {
        FileType::Directory => location.edit(|path| fs::mkdir(path, Mode::RWXU)),
        FileType::Symlink => {
            let target = pieces.first().ok_or(Errno::INVAL)?.read_small()?;
            location.edit(|path| fs::symlink(std::ffi::OsStr::from_bytes(&target), path))
        }
        _ => location.edit(|path| fs::mknodat(CWD, path, kind, Mode::RUSR | Mode::WUSR, 0)),
    }
}

/// Gives a new file its contents and attributes.
fn complete(file: &OwnedFd, status: &Status, pieces: &[Piece]) -> io::Result<()> {
    if status.kind().is_file() {
        let open = reopen(file, OFlags::RDWR)?;
        fill(&open, pieces, status.size)?;
        open.sync_data()?;
    }
    set_attributes(file, status)
}

impl Transaction {
    pub fn new(store: Option<BackupStore>) -> Self {
        Self {
            store,
            opposites: Vec::new(),
            linkable: HashMap::new(),
        }
    }

    /// Executes `steps` up to the first error.
    pub fn apply(&mut self, steps: &[Step]) -> Result<(), UndoError> {
        let failed = |step: &Step, source| UndoError::File {
            path: step.path.clone(),
            source,
        };
        for step in steps {
            if let Action::Create {
                status,
                original: Some(path),
                is_retained: false,
                ..
            } = &step.action
                && let Entry::Vacant(entry) = self.linkable.entry(status.identity)
            {
                let pinned = Location::of(path).and_then(|location| location.pin());
                entry.insert(pinned.map_err(|error| failed(step, error))?);
            }
        }

        let mut staged = None;
        for (index, step) in steps.iter().enumerate() {
            // A file is complete before it gets its name, and before the one that it replaces is removed.
            let next = steps.get(index + 1).filter(|next| next.path == step.path);
            let creation = next
                .filter(|_| matches!(step.action, Action::Remove(_)))
                .unwrap_or(step);
            if staged.is_none() {
                staged = creation
                    .stage(&self.linkable)
                    .map_err(|error| failed(step, error))?;
            }

            match self.execute(step, &mut staged) {
                // Another process has just removed the file, and nothing of it was to be saved.
                Err(error)
                    if error.kind() == io::ErrorKind::NotFound
                        && matches!(step.action, Action::Remove(_))
                        && self.store.is_none() => {}
                result => result.map_err(|error| failed(step, error))?,
            }
        }
        Ok(())
    }

    /// Reverts all steps, and returns the failures. Files that have changed again are left alone, except for
    /// `messages`, to which the caller prints.
    pub fn revert(&mut self, messages: Option<FileIdentity>) -> Vec<UndoError> {
        let (mut reversal, mut errors) = (Self::new(None), Vec::new());
        reversal.linkable = std::mem::take(&mut self.linkable);
        while let Some(mut step) = self.opposites.pop() {
            if let Action::Rewrite { found, .. } = &mut step.action
                && Some(found.identity) == messages
                && let Ok(Some(now)) = Status::at(&step.path)
            {
                *found = now;
            }
            errors.extend(reversal.apply(&[step]).err());
        }
        errors
    }

    fn execute(&mut self, Step { path, action }: &Step, staged: &mut Option<OwnedFd>) -> io::Result<()> {
        if matches!(action, Action::RemoveDirectory) && Status::at(path)?.is_none() {
            return Ok(());
        }

        let location = Location::of(path)?;
        match action {
            Action::Rewrite {
                found,
                status,
                pieces,
            } => self.rewrite(path, &location.pin()?, found, status, pieces)?,
            Action::Remove(expected) => self.remove(path, &location, expected.as_ref())?,
            Action::RemoveDirectory => {
                let directory = location.pin()?;
                let opposite = Action::Create {
                    status: Status::of(&directory)?,
                    pieces: Vec::new(),
                    xattrs: read_xattrs(&directory)?,
                    original: None,
                    is_retained: false,
                };
                match location.edit(|path| fs::rmdir(path)) {
                    Ok(()) => self.opposites.push(opposite.at(path)),
                    Err(error) if error.kind() == io::ErrorKind::DirectoryNotEmpty => {}
                    Err(error) => return Err(error),
                }
            }
            Action::Create {
                status,
                pieces,
                original,
                xattrs,
                is_retained,
            } => {
                let retained = original.as_ref().filter(|_| *is_retained);
                let retained = retained.map(|path| Location::of(path)?.pin()).transpose()?;
                let staged = staged.take();
                self.create(
                    path,
                    &location,
                    status,
                    pieces,
                    staged.as_ref().or(retained.as_ref()),
                )?;
                if let Some(file) = staged.filter(|_| status.links > 1) {
                    self.linkable.insert(status.identity, file);
                }
                write_xattrs(location.pin()?, xattrs)?;
            }
            Action::Rename(to) => {
                rename(&location, &Location::of(to)?)?;
                self.opposites.push(Action::Rename(path.clone()).at(to));
            }
        }
        Ok(())
    }

    fn rewrite(
        &mut self,
        path: &Path,
        file: &OwnedFd,
        found: &Status,
        status: &Status,
        pieces: &[Piece],
    ) -> io::Result<()> {
        let has_contents = found.kind().is_file() && (!pieces.is_empty() || found.size != status.size);
        expect(&Status::of(file)?, found)?;
        let open = has_contents
            .then(|| reopen(file, OFlags::RDWR).map(Arc::new))
            .transpose()?;

        let mut saved = Vec::new();
        if let (Some(store), Some(open)) = (&mut self.store, &open) {
            let replaced = pieces
                .iter()
                .map(|piece| piece.offset..piece.offset.saturating_add(piece.length).min(found.size));
            saved = store.save_parts(path, open, replaced.chain(Some(status.size..found.size)))?;
            expect(&Status::of(file)?, found)?;
        }

        // A step that fails halfway must be reverted too.
        let filled = open.map_or(Ok(()), |open| fill(&open, pieces, status.size));
        let result = filled.and_then(|()| set_attributes(file, status));
        self.opposites.push(
            Action::Rewrite {
                found: Status::of(file)?,
                status: *found,
                pieces: saved,
            }
            .at(path),
        );
        result
    }

    fn remove(&mut self, path: &Path, location: &Location<'_>, expected: Option<&Status>) -> io::Result<()> {
        let file = location.pin()?;
        let status = Status::of(&file)?;
        let original = self
            .store
            .as_mut()
            .map(|store| store.reserve(path, None))
            .transpose()?;
        let mut xattrs = Vec::new();
        if let Some(saved) = &original
            && link(&file, saved).is_err()
        {
            let (copy, pieces) = (Location::of(saved)?, contents(&file)?);
            xattrs = read_xattrs(&file)?;
            make(&copy, status.kind(), &pieces)?;
            complete(&copy.pin()?, &status, &pieces)?;
            File::open(proc_path(&copy.directory))?.sync_all()?;
            if status.links > 1 {
                self.linkable.insert(status.identity, file);
            }
        }

        expect(&Status::of(location.pin()?)?, expected.unwrap_or(&status))?;
        location.edit(|path| fs::unlink(path))?;
        self.opposites.push(
            Action::Create {
                status,
                pieces: Vec::new(),
                original,
                xattrs,
                is_retained: true,
            }
            .at(path),
        );
        Ok(())
    }

    fn create(
        &mut self,
        path: &Path,
        location: &Location<'_>,
        status: &Status,
        pieces: &[Piece],
        source: Option<&OwnedFd>,
    ) -> io::Result<()> {
        let mut originals = source.into_iter().chain(self.linkable.get(&status.identity));
        let mut result = Ok(());
        if !originals.any(|file| location.edit(|path| link(file, path)).is_ok()) {
            let copied = source.map(contents).transpose()?;
            let pieces = copied.as_deref().unwrap_or(pieces);
            make(location, status.kind(), pieces)?;

            let file = location.pin()?;
            result = complete(&file, status, pieces);
            if status.links > 1 && !status.kind().is_dir() || self.linkable.contains_key(&status.identity) {
                self.linkable.insert(status.identity, file);
            }
        }

        let opposite = match status.kind() {
            FileType::Directory => Action::RemoveDirectory,
            _ => Action::Remove(Some(Status::of(location.pin()?)?)),
        };
        self.opposites.push(opposite.at(path));
        result
    }
}

/// Renames a file without replacing another.
fn rename(from: &Location<'_>, to: &Location<'_>) -> io::Result<()> {
    let rename =
        |target: &Path| match fs::renameat_with(CWD, from.path(), CWD, target, RenameFlags::NOREPLACE) {
            // NFS lacks the flag, but the kernel has looked for the target before it says so.
            Err(Errno::INVAL) => fs::rename(from.path(), target),
            result => result,
        };
    with_access(&from.directory, || {
        to.edit(rename)
            .map_err(|error| Errno::from_io_error(&error).unwrap_or(Errno::IO))
    })
}
