//! Logs the files that copy-on-write (`--scratch`) jobs have changed or removed, with the files' original
//! attributes.
//!
//! Each record is one line of JSON, and supersedes earlier records for the same path or copied file. Later
//! releases must be able to read the log, so fields may only be added, and must have defaults.
//! A last line without a newline is ignored.
//!
//! | record | meaning |
//! |---|---|
//! | `{"entry": {path, original, hidden, initial, moved_to, successor}}` | jobs have changed home's file at `path` |
//! | `{"copy": {number, path, original, initial}}` | `copies/NUMBER` stands for that inode, under all its names |
//! | `{"touch": {id, rewrite}}` | `--keep` has begun to link, unlink or (`rewrite`) modify this inode at home |
//!
//! | field | value |
//! |---|---|
//! | `path` | an absolute path as a string or, if it is not UTF-8, as an array of bytes |
//! | `hidden` | true if the file was removed or replaced, and false for a directory that was copied |
//! | `moved_to` | optional: the path to which jobs have renamed the file, or the version that replaced it |
//! | `successor` | optional: the name that this rename vacated, followed through later renames |
//! | `original` | `id`, `mode`, `uid`, `gid`, `links`, `size`, `mtime` and `ctime` of home's file |
//! | `id` | `device` as `[major, minor]`, `inode`, and the time `birth` |
//! | `initial` | `null`, or the `mode`, `uid`, `gid` and `xattrs` with which the copy was created |
//! | `xattrs` | empty, or the hexadecimal BLAKE3 hash of the attributes, sorted by name |
//!
//! Times are `[seconds, nanoseconds]`. In the hash, each name and value follows its length as 8 little-endian bytes.
//! A value of `initial` that the copy still has stands for the original's. A file at `successor` becomes `moved_to` if
//! that is removed, like an editor's backup.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::ffi::{OsStr, OsString};
use std::path::{Path, PathBuf};

use rustix::fs::{FileType, Statx, StatxTimestamp};
use serde::{Deserialize, Serialize};

use crate::files::Metadata;

/// Seconds and nanoseconds since the epoch.
pub type Time = (i64, u32);

/// Converts a `statx` timestamp into a value that can be compared and stored.
pub fn time(stamp: StatxTimestamp) -> Time {
    (stamp.tv_sec, stamp.tv_nsec)
}

/// Identifies an inode. The birth time distinguishes inodes that reuse a number.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct FileId {
    /// The major and minor number of the file system's device.
    pub device: (u32, u32),
    pub inode: u64,
    /// The birth time, or zero if the file system has none.
    pub birth: Time,
}

impl FileId {
    /// Extracts the device, inode number and birth time from `statx` output.
    pub fn of(stat: &Statx) -> Self {
        Self {
            device: (stat.stx_dev_major, stat.stx_dev_minor),
            inode: stat.stx_ino,
            birth: time(stat.stx_btime),
        }
    }

    /// Returns true if two file IDs, read from one path at different times, have the same inode number and
    /// birth time. The device number is ignored, because a reboot may change it.
    pub(crate) fn matches(&self, other: &Self) -> bool {
        (self.inode, self.birth) == (other.inode, other.birth)
    }
}

/// The attributes of a file at one time, from which a later change can be detected.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Snapshot {
    pub id: FileId,
    /// The file type and permissions, as in `st_mode`.
    pub mode: u16,
    pub uid: u32,
    pub gid: u32,
    /// The number of hard links.
    pub links: u32,
    pub size: u64,
    pub mtime: Time,
    pub ctime: Time,
}

impl Snapshot {
    /// Extracts from `statx` output the attributes by which a later change to the file is detected.
    pub fn of(stat: &Statx) -> Self {
        Self {
            id: FileId::of(stat),
            mode: stat.stx_mode,
            uid: stat.stx_uid,
            gid: stat.stx_gid,
            links: stat.stx_nlink,
            size: stat.stx_size,
            mtime: time(stat.stx_mtime),
            ctime: time(stat.stx_ctime),
        }
    }

    pub(crate) fn is_directory(&self) -> bool {
        FileType::from_raw_mode(self.mode.into()) == FileType::Directory
    }

    /// Returns whether `now` is the same file, which has at most been renamed or linked. On overlayfs, that
    /// changes the birth time, and the inode number of a file with several links.
    pub(crate) fn is_intact(&self, now: &Self) -> bool {
        (self.id.inode == now.id.inode || self.links > 1)
            && self.permissions() == now.permissions()
            && (self.is_directory() || (self.size, self.mtime) == (now.size, now.mtime))
    }

    pub(crate) fn permissions(&self) -> Permissions {
        Permissions {
            mode: self.mode,
            uid: self.uid,
            gid: self.gid,
        }
    }
}

/// A file's mode, owner and group.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Permissions {
    pub mode: u16,
    pub uid: u32,
    pub gid: u32,
}

/// The mode, owner and extended attributes with which a copy-on-write copy was created. They can differ from
/// the original's, because only root can create files for other users.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Initial {
    mode: u16,
    uid: u32,
    gid: u32,
    /// A hash of the extended attributes, or the empty string if there are none.
    xattrs: String,
}

impl Initial {
    pub(crate) fn of(metadata: &Metadata) -> Self {
        let mut hasher = blake3::Hasher::new();
        for part in metadata.xattrs.iter().flat_map(|(name, value)| [name, value]) {
            hasher.update(&(part.len() as u64).to_le_bytes()).update(part);
        }
        Self {
            mode: metadata.mode,
            uid: metadata.uid,
            gid: metadata.gid,
            xattrs: match metadata.xattrs.is_empty() {
                true => String::new(),
                false => hasher.finalize().to_string(),
            },
        }
    }

    /// Translates a copied file's mode, uid and gid into the values that jobs should see. Copy-on-write
    /// cannot always preserve these; for example, the copy may get another owner. Each value that is
    /// unchanged since the copy was made is therefore replaced with that of `original`.
    pub fn translate(&self, original: &Snapshot, Permissions { mode, uid, gid }: Permissions) -> Permissions {
        Permissions {
            mode: if mode == self.mode { original.mode } else { mode },
            uid: if uid == self.uid { original.uid } else { uid },
            gid: if gid == self.gid { original.gid } else { gid },
        }
    }
}

/// The record of a path whose file the copy-on-write layer has copied, replaced or removed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entry {
    #[serde(with = "stored_path")]
    pub path: PathBuf,
    /// The attributes that home's file had when a job first changed this path.
    pub original: Snapshot,
    /// True if home's original at this path is hidden from `--scratch` jobs. False for a merged directory: as
    /// in overlayfs, jobs see the entries of both the original and its copy.
    pub hidden: bool,
    /// The mode, owner and extended attributes with which this directory's copy-on-write copy was created.
    /// Set only if jobs see the entries of both the copy and home's original, as in overlayfs.
    pub initial: Option<Initial>,
    /// The path to which jobs have renamed home's file, or the version that replaced it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) moved_to: Option<StoredPath>,
    /// The name that the last such rename vacated, or the path to which a file of that name has been renamed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) successor: Option<StoredPath>,
}

impl Entry {
    /// Returns the path at which jobs last had the file.
    pub(crate) fn location(&self) -> &Path {
        self.moved_to.as_ref().map_or(&self.path, |path| &path.0)
    }

    /// Returns the entry's keys in `CopyJournal::followed`.
    fn followed(&self) -> Vec<(PathBuf, PathBuf)> {
        let successor = self.successor.iter().map(|path| path.0.as_path());
        successor
            .chain([self.location()])
            .filter(|_| !self.original.is_directory())
            .map(|name| (name.to_owned(), self.path.clone()))
            .collect()
    }
}

/// The record of a non-directory that was copied from home into the copy-on-write store. All hard links to
/// the original share this one copy.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FileCopy {
    /// The number used as this file's name in the `copies` directory of the copy-on-write store.
    pub number: u64,
    /// One of the paths of the original file at home.
    #[serde(with = "stored_path")]
    pub path: PathBuf,
    /// The attributes that home's original file had when it was copied into the copy-on-write store.
    pub original: Snapshot,
    /// The mode, owner and extended attributes that this copy-on-write copy had when it was created. They are
    /// used to detect whether a job has changed the file's metadata.
    pub initial: Initial,
}

/// One JSON line in the copy-on-write store's log of copied and removed files.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Record {
    Entry(Entry),
    Copy(FileCopy),
    /// Records that afield is about to apply a `--scratch` job's change to home's file `id`. Without this
    /// record, a second attempt would mistake the first attempt's change for a conflict.
    ///
    /// Only the file's ctime is ignored, unless `rewrite` is true. Release 0.1 set that for a file that it
    /// modified in place.
    Touch {
        id: FileId,
        rewrite: bool,
    },
}

impl Record {
    pub fn to_line(&self) -> String {
        format!("{}\n", serde_json::json!(self))
    }
}

/// An in-memory index of the log that records which of home's files `--scratch` jobs have copied, replaced or
/// removed.
#[derive(Debug, Default)]
pub struct CopyJournal {
    /// The records of the paths that jobs have copied, replaced or removed, by parent directory and name. The
    /// root directory has an empty parent and name.
    entries: HashMap<PathBuf, BTreeMap<OsString, Entry>>,
    pub(crate) copies: HashMap<u64, FileCopy>,
    /// Maps an original file at home to the number that names its copy in the copy-on-write store.
    originals: HashMap<FileId, u64>,
    /// Maps a copied file's inode number to its numeric name in the `copies` directory. The map is not saved
    /// to disk, because moving the copy-on-write store may change inode numbers.
    pub(crate) inodes: HashMap<u64, u64>,
    hidden_links: HashMap<FileId, u32>,
    /// The location and the successor of each non-directory, paired with the path of its entry.
    followed: BTreeSet<(PathBuf, PathBuf)>,
    /// The files at home that `afield changes --keep` has begun to change. The value is true if the file is
    /// modified in place, and false if only its link count changes.
    pub(crate) touched: HashMap<FileId, bool>,
    /// Length in bytes of the log file, excluding an incomplete last line. The next record is written at this
    /// offset.
    pub(crate) bytes: u64,
}

/// Splits a path into its parent and name, which are both empty for the root directory.
pub(crate) fn split(path: &Path) -> (&Path, &OsStr) {
    (
        path.parent().unwrap_or(Path::new("")),
        path.file_name().unwrap_or_default(),
    )
}

impl CopyJournal {
    /// Parses the copy-on-write store's log of copied and removed files, ignoring a last line that a crash
    /// has cut short. On failure, returns the number of the first invalid line.
    pub(crate) fn parse(text: &[u8]) -> Result<Self, usize> {
        let mut journal = Self::default();
        for (index, line) in text.split_inclusive(|&byte| byte == b'\n').enumerate() {
            if line.ends_with(b"\n") {
                journal.insert(serde_json::from_slice(line).map_err(|_| index + 1)?);
                journal.bytes += line.len() as u64;
            }
        }
        Ok(journal)
    }

    pub(crate) fn insert(&mut self, record: Record) {
        match record {
            Record::Entry(entry) => {
                if entry.hidden && !self.is_hidden(&entry.path) {
                    *self.hidden_links.entry(entry.original.id).or_default() += 1;
                }

                for key in self.entry(&entry.path).map(Entry::followed).unwrap_or_default() {
                    self.followed.remove(&key);
                }
                self.followed.extend(entry.followed());

                let (parent, name) = split(&entry.path);
                let siblings = self.entries.entry(parent.to_owned()).or_default();
                siblings.insert(name.to_owned(), entry);
            }
            Record::Copy(copy) => {
                self.originals.insert(copy.original.id, copy.number);
                self.copies.insert(copy.number, copy);
            }
            Record::Touch { id, rewrite } => *self.touched.entry(id).or_default() |= rewrite,
        }
    }

    /// Returns the copy-on-write store's log record for `path`, if a `--scratch` job has copied, replaced or
    /// removed home's file there.
    pub fn entry(&self, path: &Path) -> Option<&Entry> {
        let (parent, name) = split(path);
        self.entries.get(parent)?.get(name)
    }

    pub(crate) fn entries(&self) -> impl Iterator<Item = &Entry> {
        self.entries.values().flat_map(BTreeMap::values)
    }

    /// Returns the entries whose location or successor is at or below `top`.
    pub(crate) fn followed_to(&self, top: &Path) -> Vec<Entry> {
        self.followed
            .range((top.to_owned(), PathBuf::new())..)
            .take_while(|(name, _)| name.starts_with(top))
            .filter_map(|(_, path)| self.entry(path).cloned())
            .collect()
    }

    pub(crate) fn names_in(&self, directory: &Path) -> impl Iterator<Item = &OsString> {
        self.entries.get(directory).into_iter().flat_map(BTreeMap::keys)
    }

    /// Returns whether a job has removed or replaced home's file at `path`.
    pub fn is_hidden(&self, path: &Path) -> bool {
        self.entry(path).is_some_and(|entry| entry.hidden)
    }

    /// Returns the number of hard links to home's file `original` that jobs have removed or replaced.
    pub fn hidden_links(&self, original: &FileId) -> u32 {
        self.hidden_links.get(original).copied().unwrap_or(0)
    }

    /// Returns the log record of the copy-on-write copy of home's file `original`, or `None` if it has not
    /// been copied.
    pub fn copy_of(&self, original: &FileId) -> Option<&FileCopy> {
        self.copies.get(self.originals.get(original)?)
    }

    /// Returns the record of the copy-on-write copy with this inode number, or `None` if the file is not a
    /// copy, such as one that a job created.
    pub fn copy_with_inode(&self, inode: u64) -> Option<&FileCopy> {
        self.copies.get(self.inodes.get(&inode)?)
    }

    /// Compares the earlier and current attributes of a file at home. Returns true if the file is unchanged,
    /// apart from any changes made by `afield changes --keep`.
    pub(crate) fn is_unchanged(&self, then: &Snapshot, now: &Snapshot) -> bool {
        let state = |file: &Snapshot| (file.permissions(), file.size, file.mtime);
        then.id.matches(&now.id)
            && match self.touched.get(&now.id) {
                Some(rewrite) => *rewrite || state(then) == state(now),
                None => state(then) == state(now) && then.ctime == now.ctime,
            }
    }
}

/// An absolute path that can be serialized whatever its encoding.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct StoredPath(#[serde(with = "stored_path")] pub PathBuf);

/// Stores a path as a string or, if it is not UTF-8, as an array of bytes.
pub(crate) mod stored_path {
    use std::ffi::OsString;
    use std::os::unix::ffi::{OsStrExt, OsStringExt};
    use std::path::{Component, Path, PathBuf};

    use serde::{Deserialize, Deserializer, Serializer};

    pub fn serialize<S: Serializer>(path: &Path, serializer: S) -> Result<S::Ok, S::Error> {
        match path.to_str() {
            Some(text) => serializer.serialize_str(text),
            None => serializer.serialize_bytes(path.as_os_str().as_bytes()),
        }
    }

    pub fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<PathBuf, D::Error> {
        // `CString` accepts both strings and arrays of bytes.
        let bytes = std::ffi::CString::deserialize(deserializer)?.into_bytes();
        let path = PathBuf::from(OsString::from_vec(bytes));
        match path.is_absolute() && path.components().all(|part| part != Component::ParentDir) {
            true => Ok(path),
            false => Err(serde::de::Error::custom("the path is not canonical")),
        }
    }
}
