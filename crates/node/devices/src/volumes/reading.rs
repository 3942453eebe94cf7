//! Lists and reads a volume's files, for copies at home.
//!
//! This runs outside the sandbox, while jobs may change the volume. The kernel therefore follows no link: one that stays
//! in the volume is resolved here, by the names that jobs see.
//!
//! A link stands for its file if a pattern matches the link itself, and in an automatic selection. It stands for its
//! directory only if a pattern spells it out, so no search runs in a circle. A database's journals are listed with it, but
//! not with a link to it. A `.gitignore` that covers its whole directory is listed too, unless a pattern excludes it by name.
//!
//! A file that is open for writing is read only on request, only while it grows or stays the same, and never if it seems to be a database.

use std::ffi::OsString;
use std::fs::{self, File, Metadata};
use std::io::{self, ErrorKind, Read};
use std::os::fd::AsRawFd;
use std::os::unix::ffi::OsStringExt;
use std::os::unix::fs::{FileExt, FileTypeExt, MetadataExt};
use std::path::{Component, Path, PathBuf};

use afield_link::copies::{
    AUTOMATIC_BYTES_MAX, AUTOMATIC_FILES_MAX, CopyReply, CopyRequest, Entry, EntryKind, Listing, Part,
    READ_FILES_MAX, Selection, Stamp,
};
use afield_patterns::{Effect, IGNORE_FILE, JOURNALS, Patterns, Position, database_of, ignores_everything};
use rustix::fs::{Mode, OFlags, ResolveFlags, SeekFrom, openat2, seek};
use rustix::io::Errno;

use super::writers::Writers;
use super::{DATA, VolumeError, Volumes, at, identity, read_record, share};
use crate::describe;

/// The size at which a reply is full. It must fit in a frame.
const REPLY_BYTES_MAX: u64 = 4 << 20;

/// An upper bound for the encoding of an entry or a part, without its texts and data.
const OVERHEAD_BYTES: u64 = 512;

/// The part of a `.gitignore` that is examined.
const IGNORE_BYTES_MAX: u64 = 4096;

/// The offsets and signatures of SQLite's and DuckDB's files.
const DATABASES: [(usize, &[u8]); 2] = [(0, b"SQLite format 3\0"), (8, b"DUCK")];

/// As in Linux.
const LINKS_MAX: usize = 40;

impl Volumes {
    pub fn copy(&self, request: &CopyRequest) -> Result<CopyReply, VolumeError> {
        Ok(match request {
            CopyRequest::List { selection, after } => {
                CopyReply::Listing(self.list(selection, after.as_deref().map(Path::new))?)
            }
            CopyRequest::Read {
                target,
                files,
                offset,
                reads_growing,
            } => CopyReply::Parts(self.reader(target.as_ref())?.read(files, *offset, *reads_growing)),
            CopyRequest::Write(delivery) => self.write(delivery)?,
            CopyRequest::Retire { target, programs } => {
                CopyReply::Retired(self.retire(target.as_ref(), programs)?)
            }
        })
    }

    pub fn list(&self, selection: &Selection, after: Option<&Path>) -> Result<Listing, VolumeError> {
        let reader = self.reader(selection.target.as_ref())?;
        let patterns = Patterns::new(selection.patterns.iter().map(|pattern| {
            let path = Path::new(&pattern.text);
            match pattern.excludes {
                true => (path, Effect::Exclude),
                false if reader.open(path, false).is_ok() => (path, Effect::IncludeLiterally),
                false => (path, Effect::Include),
            }
        }));

        let search = Search {
            reader: &reader,
            selection,
            patterns,
            after,
        };
        let volume = identity::of(&self.folder(reader.target))
            .inspect_err(|error| tracing::warn!("a volume has no identity: {error}"));
        Ok(Listing {
            volume: volume.ok(),
            ..search.run()
        })
    }

    fn reader<'a>(&self, target: &'a Path) -> Result<Reader<'a>, VolumeError> {
        let (top, _record) = self.hold(target)?;
        Ok(Reader { target, top, _record })
    }

    /// Opens the files of an existing volume. Also returns its record, whose lock keeps it from being removed.
    pub(super) fn hold(&self, target: &Path) -> Result<(File, File), VolumeError> {
        let folder = self.folder(target);
        if !folder.exists() {
            return Err(VolumeError::Unknown);
        }

        let (record, _) = read_record(&folder)?;
        if !share(&record).map_err(at(&folder))? {
            return Err(VolumeError::Removing);
        }
        Ok((File::open(folder.join(DATA)).map_err(at(&folder))?, record))
    }
}

struct Reader<'a> {
    /// The volume's path in jobs.
    target: &'a Path,
    top: File,
    /// Its lock keeps the volume from being removed.
    _record: File,
}

impl Reader<'_> {
    /// Returns an `O_PATH` descriptor. If it `follows`, a link in the last component is resolved too.
    fn open(&self, path: &Path, follows: bool) -> io::Result<File> {
        match self.open_plain(path) {
            Err(Errno::LOOP) => {}
            Ok(file) if follows && file.metadata()?.is_symlink() => {}
            opened => return Ok(opened?),
        }

        let (mut reached, mut rest, mut links) = (self.target.to_owned(), path.to_owned(), 0);
        loop {
            let mut parts = rest.components();
            let part = parts.next();
            let mut remainder = parts.as_path().to_owned();
            match part {
                None => break,
                Some(Component::ParentDir) => _ = reached.pop(),
                Some(Component::CurDir) => {}
                Some(part) => reached.push(part),
            }

            // Above the volume there are no links. Beside it are home's files, which may be links to anywhere.
            if !self.target.starts_with(&reached) && (follows || remainder.iter().next().is_some()) {
                let file = self.open_absolute(&reached)?;
                if file.metadata()?.is_symlink() {
                    links += 1;
                    if links > LINKS_MAX {
                        return Err(Errno::LOOP.into());
                    }
                    reached.pop();
                    remainder = Path::new(&link_text(&file)?).join(remainder);
                }
            }
            rest = remainder;
        }
        self.open_absolute(&reached)
    }

    fn open_absolute(&self, path: &Path) -> io::Result<File> {
        Ok(self.open_plain(path.strip_prefix(self.target).map_err(|_| Errno::XDEV)?)?)
    }

    fn open_plain(&self, path: &Path) -> rustix::io::Result<File> {
        let flags = OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let beneath = ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS;
        openat2(
            &self.top,
            Path::new(".").join(path),
            flags,
            Mode::empty(),
            beneath,
        )
        .map(File::from)
    }

    fn read(&self, files: &[(OsString, Stamp)], mut offset: u64, reads_growing: bool) -> Vec<Part> {
        let mut reply = Parts {
            parts: Vec::new(),
            room: REPLY_BYTES_MAX,
            writers: Writers::default(),
        };
        for (path, stamp) in files.iter().take(READ_FILES_MAX) {
            let file = self.open(path.as_ref(), true);
            let may_grow = |file: &File| Ok(reads_growing && !self.is_database(path.as_ref(), file)?);
            let last = match file.and_then(|file| reply.add(&file, *stamp, offset, may_grow)) {
                Ok(Some(last)) => last,
                Ok(None) => break,
                Err(error) if error.kind() == ErrorKind::NotFound => Part::Busy,
                Err(error) => Part::Failed(describe(&error)),
            };
            reply.parts.push(last);
            offset = 0;
        }
        reply.parts
    }

    /// Returns whether the open `file` at `path` is a database or a journal, of which a part would be of no use.
    fn is_database(&self, path: &Path, file: &File) -> io::Result<bool> {
        let has_journal = JOURNALS.iter().any(|suffix| {
            let mut journal = path.as_os_str().to_owned();
            journal.push(suffix);
            self.open(journal.as_ref(), false).is_ok()
        });
        let mut head = [0; 16];
        let length = file.read_at(&mut head, 0)?;
        let has_signature = DATABASES.iter().any(|(offset, signature)| {
            head[..length]
                .get(*offset..)
                .is_some_and(|it| it.starts_with(signature))
        });
        Ok(has_journal || has_signature || database_of(path, 0).is_some())
    }
}

/// A reply to a read, while it grows.
struct Parts {
    parts: Vec<Part>,
    room: u64,
    writers: Writers,
}

impl Parts {
    /// Adds a file's data from `offset` on. Returns the part that ends it, unless the reply is full.
    fn add(
        &mut self,
        file: &File,
        stamp: Stamp,
        mut offset: u64,
        may_grow: impl Fn(&File) -> io::Result<bool>,
    ) -> io::Result<Option<Part>> {
        if !file.metadata()?.is_file() {
            return Ok(Some(Part::Busy));
        }
        let file = File::open(pinned(file))?;
        let ending = |writers: &Writers| {
            let (has_writers, present) = (writers.has(&file)?, stamp_of(&file.metadata()?));
            let has_grown = present.inode == stamp.inode && present.bytes > stamp.bytes;
            io::Result::Ok(match present == stamp {
                true if !has_writers => Part::End,
                is_same if (is_same || has_grown) && may_grow(&file)? => Part::Growing,
                _ => Part::Busy,
            })
        };
        if ending(&self.writers)? == Part::Busy {
            return Ok(Some(Part::Busy));
        }

        while offset < stamp.bytes {
            if self.room == 0 {
                return Ok(None);
            }
            let start = match seek(&file, SeekFrom::Data(offset)) {
                Err(Errno::NXIO) => break,
                start => start?,
            };
            let end = seek(&file, SeekFrom::Hole(start)).map_or(stamp.bytes, |hole| hole.min(stamp.bytes));

            let mut bytes = vec![0; end.saturating_sub(start).min(self.room) as usize];
            let length = file.read_at(&mut bytes, start)?;
            if length == 0 {
                return Ok(Some(Part::Busy));
            }
            bytes.truncate(length);
            self.parts.push(Part::Data { offset: start, bytes });
            self.room = self.room.saturating_sub(length as u64 + OVERHEAD_BYTES);
            offset = start + length as u64;
        }

        ending(&self.writers).map(Some)
    }
}

/// The search for one part of a listing.
struct Search<'a> {
    reader: &'a Reader<'a>,
    selection: &'a Selection,
    patterns: Patterns<'a>,
    after: Option<&'a Path>,
}

/// A path that has yet to be examined.
struct Candidate {
    path: PathBuf,
    position: Position,
    is_selected: bool,
}

impl Search<'_> {
    fn run(&self) -> Listing {
        let position = self.patterns.top();
        let mut pending = vec![Candidate {
            path: PathBuf::new(),
            is_selected: self.patterns.selects(&position),
            position,
        }];

        let (mut listing, mut reply_bytes, mut file_bytes) = (Listing::default(), 0, 0_u64);
        while let Some(candidate) = pending.pop() {
            let entry = match self.examine(&candidate, &mut pending) {
                Ok(entry) => entry,
                Err(error) if error.kind() == ErrorKind::NotFound => None,
                Err(error) => Some(Entry {
                    path: candidate.path.clone().into(),
                    kind: EntryKind::Unreadable(describe(&error)),
                    mode: 0,
                    stamp: Stamp::default(),
                }),
            };
            let is_new = self.after.is_none_or(|after| candidate.path.as_path() > after);
            let Some(entry) = entry.filter(|_| is_new) else {
                continue;
            };

            let link_bytes = if matches!(entry.kind, EntryKind::Link(_)) {
                entry.stamp.bytes
            } else {
                0
            };
            reply_bytes += entry.path.len() as u64 + link_bytes + OVERHEAD_BYTES;
            file_bytes = file_bytes.saturating_add(entry.stamp.bytes);
            listing.entries.push(entry);

            let is_excessive =
                listing.entries.len() > AUTOMATIC_FILES_MAX || file_bytes > AUTOMATIC_BYTES_MAX;
            if self.selection.is_automatic && (is_excessive || reply_bytes > REPLY_BYTES_MAX) {
                return Listing::default();
            }
            if reply_bytes > REPLY_BYTES_MAX {
                return listing;
            }
        }

        listing.is_complete = true;
        listing
    }

    /// Returns a path's entry if it belongs in the listing, and adds what is below it to `pending`.
    fn examine(&self, candidate: &Candidate, pending: &mut Vec<Candidate>) -> io::Result<Option<Entry>> {
        let (file, status) = self.open(candidate)?;
        if status.is_dir() && self.patterns.may_select_below(&candidate.position) {
            pending.extend(self.children(&file, candidate)?);
        }

        let (file_type, is_automatic) = (status.file_type(), self.selection.is_automatic);
        if !candidate.is_selected || file_type.is_socket() || is_automatic && !status.is_file() {
            return Ok(None);
        }
        let kind = if status.is_dir() {
            EntryKind::Directory
        } else if status.is_file() {
            let has_digest = is_automatic && status.len() <= AUTOMATIC_BYTES_MAX;
            EntryKind::File {
                has_hard_links: status.nlink() > 1,
                digest: has_digest.then(|| digest(&file, status.len())).transpose()?,
            }
        } else if status.is_symlink() {
            EntryKind::Link(link_text(&file)?)
        } else if file_type.is_fifo() {
            EntryKind::Fifo
        } else {
            EntryKind::Device
        };

        Ok(Some(Entry {
            path: candidate.path.clone().into(),
            kind,
            mode: status.mode() & 0o777,
            stamp: stamp_of(&status),
        }))
    }

    /// Opens a path, or the file for which its link stands.
    fn open(&self, Candidate { path, position, .. }: &Candidate) -> io::Result<(File, Metadata)> {
        let open = |follows| -> io::Result<_> {
            let file = self.reader.open(path, follows)?;
            let status = file.metadata()?;
            Ok((file, status))
        };
        let (file, status) = open(false)?;
        if !status.is_symlink() || self.selection.keeps_links {
            return Ok((file, status));
        }

        let mut patterns = self.selection.patterns.iter();
        let is_spelled = patterns.any(|pattern| Path::new(&pattern.text).starts_with(path));
        let is_named = self.selection.is_automatic || !position.matched().is_empty();
        Ok(match open(true) {
            Ok((file, status)) if status.is_file() && is_named || status.is_dir() && is_spelled => {
                (file, status)
            }
            // It may also dangle, or lead out of the volume.
            _ => (file, status),
        })
    }

    /// Returns the entries of a directory that may matter, last first.
    fn children(&self, file: &File, directory: &Candidate) -> io::Result<Vec<Candidate>> {
        let is_selected_file = |database: PathBuf| {
            let position = self.patterns.enter(&directory.position, database.as_os_str());
            let is_file = || {
                pinned(file)
                    .join(&database)
                    .symlink_metadata()
                    .is_ok_and(|it| it.is_file())
            };
            self.patterns.selects(&position) && is_file()
        };

        let mut children = Vec::new();
        for entry in fs::read_dir(pinned(file))? {
            let entry = entry?;
            let name = entry.file_name();
            let is_file = entry.file_type().is_ok_and(|kind| kind.is_file());

            let position = self.patterns.enter(&directory.position, &name);
            let is_journal = || {
                // The name alone spares most files a `stat`.
                database_of(name.as_ref(), 0).is_some_and(is_selected_file)
                    && entry
                        .metadata()
                        .is_ok_and(|it| database_of(name.as_ref(), it.mode()).is_some())
            };
            let is_ignore_file = || {
                name == IGNORE_FILE && position.matched().is_empty() && self.ignores_itself(&directory.path)
            };
            let is_selected =
                self.patterns.selects(&position) || is_file && (is_journal() || is_ignore_file());
            if !is_selected && (is_file || !self.patterns.may_select_below(&position)) {
                continue;
            }

            let path = directory.path.join(name);
            if self
                .after
                .is_none_or(|after| path.as_path() > after || after.starts_with(&path))
            {
                children.push(Candidate {
                    path,
                    position,
                    is_selected,
                });
            }
        }

        children.sort_by(|one, other| other.path.cmp(&one.path));
        Ok(children)
    }

    /// Returns whether a directory hides all of its files from git. git too disregards a file that it cannot read.
    fn ignores_itself(&self, directory: &Path) -> bool {
        let read = || {
            let (file, mut text) = (self.reader.open(&directory.join(IGNORE_FILE), false)?, Vec::new());
            if file.metadata()?.is_file() {
                File::open(pinned(&file))?
                    .take(IGNORE_BYTES_MAX)
                    .read_to_end(&mut text)?;
            }
            io::Result::Ok(text)
        };
        read().is_ok_and(|text| ignores_everything(&text))
    }
}

/// Returns a path that leads to an open file, whatever happens to its name.
fn pinned(file: &File) -> PathBuf {
    format!("/proc/thread-self/fd/{}", file.as_raw_fd()).into()
}

fn link_text(link: &File) -> io::Result<OsString> {
    let text = rustix::fs::readlinkat(link, c"", Vec::new())?;
    Ok(OsString::from_vec(text.into_bytes()))
}

fn digest(file: &File, bytes: u64) -> io::Result<[u8; 32]> {
    let mut hasher = blake3::Hasher::new();
    hasher.update_reader(File::open(pinned(file))?.take(bytes))?;
    Ok(*hasher.finalize().as_bytes())
}

fn stamp_of(status: &Metadata) -> Stamp {
    Stamp {
        inode: status.ino(),
        bytes: status.len(),
        modified: (status.mtime(), status.mtime_nsec()),
        changed: (status.ctime(), status.ctime_nsec()),
    }
}
