//! Reads files from the node into a private directory, and renames them into place.
//!
//! `SIGKILL` leaves that directory, `.afield-copy-*`, in or above the volume's path, or in the state directory for a
//! restricted node.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::ffi::OsStr;
use std::fs::{self, DirBuilder, File, Metadata, Permissions};
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::fs::{DirBuilderExt, FileExt, MetadataExt, PermissionsExt, symlink};
use std::path::{Path, PathBuf};

use afield_link::copies::{CopyReply, CopyRequest, Entry, EntryKind, Part, READ_FILES_MAX};
use afield_link::wire::presentable;
use afield_patterns::family_of;
use rustix::fs::{
    AtFlags, CWD, FileType, Mode, RenameFlags, linkat, mknodat, renameat, renameat_with, statat, unlinkat,
};
use rustix::io::Errno;
use rustix::rand::{GetRandomFlags, getrandom};

use super::listing::Entries;
use super::record::{Locked, Time};
use super::{Cause, CopyError, Destination, Source, at, existing, place};
use crate::no_follow;

/// The start of the names of afield's temporary files beside the user's.
pub(super) const DRAFT_PREFIX: &str = ".afield-copy-";

/// Maximum size of the paths in one request.
const REQUEST_BYTES_MAX: usize = 1 << 20;

/// The files that are left out, by their paths in the volume.
pub(super) type Skipped = BTreeMap<PathBuf, Cause>;

/// A complete file that has yet to get its name.
pub(super) struct Staged {
    pub path: PathBuf,
    pub status: Metadata,
}

pub(super) struct Stage<'a> {
    home: Destination<'a>,
    pub volume: &'a Path,
    directory: PathBuf,
    /// The name of a file while it is copied into its directory, where a rename will not do.
    draft: String,
    /// By their paths in the volume.
    pub files: BTreeMap<PathBuf, Staged>,
    /// Whether the beginning of a file that a job is appending to will do.
    pub accepts_growing: bool,
    /// The files of which it has only that.
    pub growing: BTreeSet<PathBuf>,
}

pub(super) fn draft_name() -> io::Result<String> {
    let mut bytes = [0; 8];
    getrandom(&mut bytes[..], GetRandomFlags::empty())?;
    Ok(format!("{DRAFT_PREFIX}{:016x}", u64::from_le_bytes(bytes)))
}

/// Removes the skipped files from `entries`, and with them the other files of the same databases.
pub(super) fn leave_out(entries: &mut Entries, skipped: &mut Skipped) {
    let family = |path: &Path| family_of(path, entries.get(path).map_or(0, |entry| entry.mode));
    let families = BTreeMap::from_iter(skipped.keys().map(|path| (family(path), path.clone())));
    entries.retain(|path, entry| {
        let other = families
            .get(&family_of(path, entry.mode))
            .filter(|_| entry.kind != EntryKind::Directory);
        if let Some(other) = other {
            let name = other.file_name().unwrap_or_default();
            skipped
                .entry(path.clone())
                .or_insert_with(|| Cause::Companion(name.into()));
        }
        other.is_none()
    });
}

impl<'a> Stage<'a> {
    /// Creates `directory`, and removes it when the stage is dropped.
    pub fn new(home: Destination<'a>, volume: &'a Path, directory: PathBuf) -> io::Result<Self> {
        let draft = draft_name()?;
        DirBuilder::new().mode(0o700).create(&directory)?;
        Ok(Self {
            home,
            volume,
            directory,
            draft,
            files: BTreeMap::new(),
            accepts_growing: false,
            growing: BTreeSet::new(),
        })
    }

    /// Creates the stage that only the holder of a record's lock uses.
    pub fn under_lock(home: Destination<'a>, volume: &'a Path, locked: &Locked) -> Result<Self, CopyError> {
        // An agent that was killed has left its stage.
        let directory = locked.scratch_path();
        existing(fs::remove_dir_all(&directory))
            .and_then(|_| Self::new(home, volume, directory.clone()))
            .map_err(|error| at(volume)(Cause::State(directory, error)))
    }

    /// Stages all of `entries` but the directories, and moves to `skipped` those that the node cannot deliver. A file gets
    /// its own modification time.
    pub fn fetch(
        &mut self,
        source: Source,
        entries: &mut Entries,
        skipped: &mut Skipped,
    ) -> Result<(), CopyError> {
        let numbered = entries.values().enumerate();
        let all =
            Vec::from_iter(numbered.map(|(number, entry)| (entry, self.directory.join(number.to_string()))));

        let (mut originals, mut wanted) = (HashMap::new(), Vec::new());
        for (entry, path) in &all {
            if let EntryKind::File { has_hard_links, .. } = entry.kind
                && (!has_hard_links || originals.entry(entry.stamp).or_insert((*entry, path)).1 == path)
            {
                wanted.push((*entry, path.as_path()));
            }
        }
        self.read(source, &wanted, skipped).map_err(at(self.volume))?;

        for (entry, path) in &all {
            let member = Path::new(&entry.path);
            let made = match (&entry.kind, originals.get(&entry.stamp)) {
                (EntryKind::File { .. }, _) if skipped.contains_key(member) => continue,
                (
                    EntryKind::File {
                        has_hard_links: true, ..
                    },
                    Some((original, its)),
                ) if *its != path => {
                    if skipped.contains_key(Path::new(&original.path)) {
                        skipped.insert(
                            member.into(),
                            Cause::Companion(place(self.volume, &original.path)),
                        );
                        continue;
                    }
                    if self.growing.contains(Path::new(&original.path)) {
                        self.growing.insert(member.into());
                    }
                    fs::hard_link(its, path)
                }
                (EntryKind::File { .. }, _) => Ok(()),
                (EntryKind::Link(text), _) => symlink(text, path),
                (EntryKind::Fifo, _) => {
                    mknodat(CWD, path, FileType::Fifo, Mode::empty(), 0).map_err(Into::into)
                }
                _ => continue,
            };

            let staged = made.and_then(|()| self.finish(entry, path));
            self.files
                .insert(member.into(), staged.map_err(at(&place(self.volume, member)))?);
        }

        leave_out(entries, skipped);
        self.files.retain(|member, _| entries.contains_key(member));
        Ok(())
    }

    /// Writes the data of each entry to its path.
    fn read(
        &mut self,
        source: Source,
        mut wanted: &[(&Entry, &Path)],
        skipped: &mut Skipped,
    ) -> Result<(), Cause> {
        let (mut position, mut current) = (0, None);
        while !wanted.is_empty() {
            let mut request_bytes = 0;
            let batch = wanted.iter().take(READ_FILES_MAX).take_while(|(entry, _)| {
                request_bytes += entry.path.len();
                request_bytes <= REQUEST_BYTES_MAX
            });
            let request = CopyRequest::Read {
                target: self.volume.into(),
                files: batch
                    .map(|(entry, _)| (entry.path.clone(), entry.stamp))
                    .collect(),
                offset: position,
                reads_growing: self.accepts_growing,
            };
            let parts = match source(request)? {
                CopyReply::Parts(parts) if !parts.is_empty() => parts,
                _ => return Err(Cause::Protocol),
            };

            for part in parts {
                let ((entry, path), rest) = wanted.split_first().ok_or(Cause::Protocol)?;
                let file = current.take().map_or_else(|| File::create_new(path), Ok)?;
                match part {
                    Part::Data { offset, bytes } => {
                        let end = offset.checked_add(bytes.len() as u64);
                        position = end
                            .filter(|&end| position <= offset && offset < end && end <= entry.stamp.bytes)
                            .ok_or(Cause::Protocol)?;
                        file.write_all_at(&bytes, offset)?;
                        current = Some(file);
                        continue;
                    }
                    Part::End => file.set_len(entry.stamp.bytes)?,
                    Part::Growing if self.accepts_growing => {
                        file.set_len(entry.stamp.bytes)?;
                        self.growing.insert(entry.path.clone().into());
                    }
                    Part::Growing => return Err(Cause::Protocol),
                    Part::Busy => _ = skipped.insert(entry.path.clone().into(), Cause::Busy),
                    Part::Failed(why) => {
                        _ = skipped.insert(entry.path.clone().into(), Cause::Node(presentable(&why)))
                    }
                }
                (wanted, position) = (rest, 0);
            }
        }
        Ok(())
    }

    /// Gives a file its mode and time.
    fn finish(&self, entry: &Entry, path: &Path) -> io::Result<Staged> {
        if !matches!(entry.kind, EntryKind::Link(_)) {
            fs::set_permissions(path, Permissions::from_mode(self.mode_of(entry)))?;
        }
        no_follow::set_time(CWD, path.as_os_str(), entry.stamp.modified)?;
        Ok(Staged {
            path: path.into(),
            status: path.symlink_metadata()?,
        })
    }

    /// Changes the modification times of the staged files for which `time_of` has one.
    pub fn set_times(&mut self, time_of: impl Fn(&Path) -> Option<Time>) -> Result<(), CopyError> {
        for (member, file) in &mut self.files {
            let Some(time) = time_of(member) else {
                continue;
            };
            file.status = no_follow::set_time(CWD, file.path.as_os_str(), time)
                .and_then(|()| file.path.symlink_metadata())
                .map_err(at(&place(self.volume, member)))?;
        }
        Ok(())
    }

    fn mode_of(&self, entry: &Entry) -> u32 {
        entry.mode & 0o777 & !self.home.umask
    }

    /// Creates the directories of `entries`, and moves the staged ones into them. `replaces` says whether a file at home
    /// may be replaced.
    pub fn install(&self, entries: &Entries, replaces: impl Fn(&Path) -> bool) -> Result<(), CopyError> {
        let mut installed = HashMap::new();
        for (member, entry) in entries {
            let path = &place(self.volume, member);
            let result = match self.files.get(member) {
                Some(file) => {
                    let other = installed.insert(file.status.ino(), member.as_path());
                    self.install_file(file, path, other, replaces(member))
                }
                None => self.make_directory(path, entry),
            };
            result.map_err(at(path))?;
        }
        Ok(())
    }

    fn make_directory(&self, path: &Path, entry: &Entry) -> io::Result<()> {
        // The next copy must be able to replace the files in it.
        let (mode, is_new) = (self.mode_of(entry) | 0o700, path.symlink_metadata().is_err());
        let directory = File::from(no_follow::make_directory(path, mode, self.home.guard)?);

        // The agent's own umask is stricter than the job's.
        let made = directory.metadata()?.mode() & 0o7777;
        if is_new && made & mode != mode {
            fs::set_permissions(no_follow::pinned(&directory), Permissions::from_mode(made | mode))?;
        }
        Ok(())
    }

    /// `other` is a hard link to the same file that has been installed.
    fn install_file(
        &self,
        file: &Staged,
        path: &Path,
        other: Option<&Path>,
        replaces: bool,
    ) -> io::Result<()> {
        let (directory, name) = no_follow::parent(path)?;
        let _lock = no_follow::admit(self.home.guard, &directory, path)?;
        let rename = |from: BorrowedFd, old: &OsStr| {
            if !replaces {
                match renameat_with(from, old, &directory, name, RenameFlags::NOREPLACE) {
                    // NFS lacks the flag.
                    Err(Errno::INVAL) if statat(&directory, name, AtFlags::SYMLINK_NOFOLLOW).is_err() => {}
                    renamed => return renamed,
                }
            }
            renameat(from, old, &directory, name)
        };

        // Only a file that is created in a set-group-ID directory gets its group.
        let status = rustix::fs::fstat(&directory)?;
        if status.st_mode & libc::S_ISGID == 0 || status.st_gid == file.status.gid() {
            match rename(CWD, file.path.as_os_str()) {
                Err(Errno::XDEV) => {}
                renamed => return Ok(renamed?),
            }
        }

        let draft = OsStr::new(&self.draft);
        let link =
            |(from, old): (OwnedFd, &OsStr)| Ok(linkat(from, old, &directory, draft, AtFlags::empty())?);
        if file.status.is_file() {
            fs::set_permissions(&file.path, Permissions::from_mode(0o400))?;
        }
        let copied = match other {
            Some(other) => no_follow::parent(&self.volume.join(other)).and_then(link),
            None => no_follow::duplicate(&file.path, &file.status, &directory, draft),
        };

        let installed = copied.and_then(|()| Ok(rename(directory.as_fd(), draft)?));
        match unlinkat(&directory, draft, AtFlags::empty()) {
            Ok(()) | Err(Errno::NOENT) => installed,
            Err(errno) => installed.and(Err(errno.into())),
        }
    }
}

impl Drop for Stage<'_> {
    fn drop(&mut self) {
        if let Err(error) = fs::remove_dir_all(&self.directory) {
            tracing::warn!("cannot remove {}: {error}", self.directory.display());
        }
    }
}
