//! Fetches a node's listing of a selection, and checks it.

use std::collections::BTreeMap;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use afield_link::copies::{
    AUTOMATIC_BYTES_MAX, AUTOMATIC_FILES_MAX, CopyReply, CopyRequest, Entry, EntryKind, Listing, Selection,
    Stamp,
};
use afield_link::wire::presentable;
use afield_patterns::{Effect, Patterns, Position, database_of};

use super::{Cause, CopyError, Source, at, place};

/// Maximum memory for one listing, and an estimate of what an entry needs besides its texts.
const LISTING_BYTES_MAX: usize = 2 << 30;
const ENTRY_BYTES: usize = 256;

/// Entries by their paths in the volume. Each follows its directory.
pub(super) type Entries = BTreeMap<PathBuf, Entry>;

/// A listing whose paths stay in the volume, and were asked for.
#[derive(Default)]
pub(super) struct Checked {
    pub entries: Entries,
    /// The paths that the node cannot read, and why.
    pub unreadable: BTreeMap<PathBuf, String>,
    /// Whether each pattern matches anything.
    pub are_matched: Vec<bool>,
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

        // A pattern also matches its literal name, so this covers either meaning that the node may have given it.
        let patterns = Patterns::new(selection.patterns.iter().map(|pattern| {
            let effect = if pattern.excludes {
                Effect::Exclude
            } else {
                Effect::Include
            };
            (Path::new(&pattern.text), effect)
        }));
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
            let is_journal =
                || database_of(&path).is_some_and(|it| patterns.selects(&position_of(&patterns, &it)));
            let is_valid = match &entry.kind {
                EntryKind::Unreadable(why) => {
                    self.reserve(entry.path.len() + why.len())?;
                    self.unreadable.insert(path, presentable(why));
                    continue;
                }
                EntryKind::File { digest, .. } => {
                    (patterns.selects(&position) || is_journal())
                        && digest.is_some() == selection.is_automatic
                }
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

    /// Returns an error for each path that the node cannot read.
    pub fn problems(&self, volume: &Path) -> Vec<CopyError> {
        let problem = |(path, why): (&PathBuf, &String)| at(&place(volume, path))(Cause::Node(why.clone()));
        self.unreadable.iter().map(problem).collect()
    }
}

/// Returns whether a path is empty, or consists of names with one slash between them.
fn is_plain(path: &Path) -> bool {
    let bytes = path.as_os_str().as_bytes();
    let is_name = |name: &[u8]| !matches!(name, b"" | b"." | b"..") && !name.contains(&0);
    bytes.is_empty()
        || bytes.len() < 2 * libc::PATH_MAX as usize && bytes.split(|&byte| byte == b'/').all(is_name)
}

fn position_of(patterns: &Patterns, path: &Path) -> Position {
    path.iter()
        .fold(patterns.top(), |above, name| patterns.enter(&above, name))
}
