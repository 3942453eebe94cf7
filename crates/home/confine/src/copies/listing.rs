//! Fetches a node's listing of a selection, and checks it.

use std::collections::BTreeMap;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use afield_link::contents::Hash;
use afield_link::copies::{
    AUTOMATIC_BYTES_MAX, AUTOMATIC_FILES_MAX, CopyReply, CopyRequest, Entry, EntryKind, Listing, Selection,
    Stamp, VolumeIdentity,
};
use afield_link::wire::presentable;
use afield_patterns::{Effect, IGNORE_FILE, Patterns, Position, database_of};

use super::stage::Skipped;
use super::{Cause, Source};

/// Maximum memory for one listing, and an estimate of what an entry needs besides its texts.
const LISTING_BYTES_MAX: usize = 2 << 30;
const ENTRY_BYTES: usize = 256;

/// Entries by their paths in the volume. Each follows its directory.
pub(super) type Entries = BTreeMap<PathBuf, Entry>;

/// A listing whose paths stay in the volume, and were asked for.
#[derive(Default)]
pub(super) struct Checked {
    pub entries: Entries,
    /// The files with which directories hide from git. No pattern selects these.
    pub ignore_files: Entries,
    /// The paths that the node cannot read, and why.
    pub unreadable: BTreeMap<PathBuf, String>,
    /// Whether each pattern matches anything.
    pub are_matched: Vec<bool>,
    pub volume: Option<VolumeIdentity>,
    last: Option<PathBuf>,
    memory_bytes: usize,
}

impl Checked {
    pub fn fetch(source: Source, selection: &Selection) -> Result<Self, Cause> {
        let mut checked = Self::default();
        loop {
            let request = CopyRequest::List {
                selection: selection.clone(),
                after: checked.last.clone().map(Into::into),
            };
            let CopyReply::Listing(part) = source(request)? else {
                return Err(Cause::Protocol);
            };

            let is_complete = part.is_complete;
            checked.add(selection, part)?;
            if is_complete {
                return Ok(checked);
            }
        }
    }

    pub fn add(&mut self, selection: &Selection, part: Listing) -> Result<(), Cause> {
        let mut sizes = part.entries.iter().map(|entry| entry.stamp.bytes);
        let fits = sizes.try_fold(AUTOMATIC_BYTES_MAX, u64::checked_sub).is_some();
        if selection.is_automatic && !(part.is_complete && fits && part.entries.len() <= AUTOMATIC_FILES_MAX)
        {
            return Err(Cause::Excessive);
        }
        if part.entries.is_empty() && !part.is_complete {
            return Err(Cause::Protocol);
        }

        self.volume = part.volume;
        let patterns = patterns_of(selection);
        self.are_matched.resize(selection.patterns.len(), false);

        for entry in part.entries {
            let path = PathBuf::from(&entry.path);
            if !is_plain(&path) || self.last.as_ref().is_some_and(|last| *last >= path) {
                return Err(Cause::Protocol);
            }
            self.last = Some(path.clone());

            let position = position_of(&patterns, &path);
            for &index in position.matched() {
                self.are_matched[index] = true;
            }
            let is_journal = || database_of(&path, entry.mode).is_some_and(|it| selects(&patterns, &it));
            let is_valid = match &entry.kind {
                EntryKind::Unreadable(why) => {
                    self.reserve(entry.path.len() + why.len())?;
                    self.unreadable.insert(path, presentable(why));
                    continue;
                }
                EntryKind::File { digest, .. } if digest.is_some() != selection.is_automatic => false,
                EntryKind::File { .. } if path.ends_with(IGNORE_FILE) && !patterns.selects(&position) => {
                    self.reserve(entry.path.len())?;
                    self.ignore_files.insert(path, entry);
                    continue;
                }
                EntryKind::File { .. } => patterns.selects(&position) || is_journal(),
                _ => patterns.selects(&position) && !selection.is_automatic,
            };
            if !is_valid {
                return Err(Cause::Protocol);
            }
            self.insert(path, entry)?;
        }
        Ok(())
    }

    /// Adds an entry, and the directories above it that were not selected.
    fn insert(&mut self, path: PathBuf, entry: Entry) -> Result<(), Cause> {
        if path.parent().is_none() && entry.kind != EntryKind::Directory {
            return Err(Cause::Protocol);
        }
        for above in path.ancestors().skip(1) {
            match self.entries.get(above) {
                Some(known) if known.kind == EntryKind::Directory => break,
                Some(_) => return Err(Cause::Protocol),
                None => self.reserve(above.as_os_str().len())?,
            }
            let directory = Entry {
                path: above.into(),
                kind: EntryKind::Directory,
                mode: 0o777,
                stamp: Stamp::default(),
            };
            self.entries.insert(above.into(), directory);
        }

        let link_bytes = match &entry.kind {
            EntryKind::Link(text) => text.len(),
            _ => 0,
        };
        self.reserve(entry.path.len() + link_bytes)?;
        self.entries.insert(path, entry);
        Ok(())
    }

    fn reserve(&mut self, text_bytes: usize) -> Result<(), Cause> {
        self.memory_bytes += 2 * text_bytes + ENTRY_BYTES;
        match self.memory_bytes <= LISTING_BYTES_MAX {
            true => Ok(()),
            false => Err(Cause::TooMany),
        }
    }

    /// Returns the paths that the node cannot read.
    pub fn skipped(&self) -> Skipped {
        let skip = |(path, why): (&PathBuf, &String)| (path.clone(), Cause::Node(why.clone()));
        self.unreadable.iter().map(skip).collect()
    }

    /// Returns whether a file could be added to the entries: they have its directory, and nothing at its path.
    pub fn may_add(&self, member: &Path) -> bool {
        let directory = member.parent().and_then(|above| self.entries.get(above));
        directory.is_some_and(|it| it.kind == EntryKind::Directory) && !self.entries.contains_key(member)
    }

    /// Returns `files` with the directories above them.
    pub fn with_directories(&self, files: &Entries) -> Entries {
        let above = files.keys().flat_map(|member| member.ancestors().skip(1));
        let directories = above.filter_map(|path| self.entries.get_key_value(path));
        let all = directories.chain(files);
        all.map(|(member, entry)| (member.clone(), entry.clone()))
            .collect()
    }
}

pub(super) fn digest_of(entry: &Entry) -> Option<Hash> {
    match entry.kind {
        EntryKind::File { digest, .. } => digest,
        _ => None,
    }
}

/// A pattern also matches its literal name, so the result covers either meaning that the node may have given it.
pub(super) fn patterns_of(selection: &Selection) -> Patterns<'_> {
    Patterns::new(selection.patterns.iter().map(|pattern| {
        let effect = if pattern.excludes {
            Effect::Exclude
        } else {
            Effect::Include
        };
        (Path::new(&pattern.text), effect)
    }))
}

pub(super) fn selects(patterns: &Patterns, path: &Path) -> bool {
    patterns.selects(&position_of(patterns, path))
}

/// Returns whether a path is empty, or consists of names with one slash between them.
pub(super) fn is_plain(path: &Path) -> bool {
    let bytes = path.as_os_str().as_bytes();
    let is_name = |name: &[u8]| !matches!(name, b"" | b"." | b"..") && !name.contains(&0);
    bytes.is_empty()
        || bytes.len() < 2 * libc::PATH_MAX as usize && bytes.split(|&byte| byte == b'/').all(is_name)
}

fn position_of(patterns: &Patterns, path: &Path) -> Position {
    path.iter()
        .fold(patterns.top(), |above, name| patterns.enter(&above, name))
}
