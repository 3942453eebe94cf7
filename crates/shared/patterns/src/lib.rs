//! Decides which files of a volume are copied home. The node selects files with these rules, and home checks its selection.
//!
//! | in a pattern | matches |
//! |---|---|
//! | `*`, `?` | any number of characters of a name, or one |
//! | `[a-z]`, `[!a-z]` | one character that is, or is not, among these ASCII characters |
//! | `**` as a whole component | any number of names |
//!
//! As in a shell, none of these matches a leading dot. A component also matches the name that equals it, so nothing needs an escape.
//! A pattern covers all that is below a match, and the last pattern that covers a path decides.
//!
//! This crate never opens a file.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

/// The suffixes that SQLite and DuckDB append to a database's name for the changes that they will apply to it, and for an index of those.
pub const JOURNALS: [&str; 4] = ["-wal", "-journal", ".wal", "-shm"];

/// SQLite gives a journal its database's mode, so these extensions outweigh an executable bit.
const DATABASES: [&str; 4] = ["db", "sqlite", "sqlite3", "duckdb"];

/// The file with which a directory can hide from git. If it does, it comes with the copies from that directory.
pub const IGNORE_FILE: &str = ".gitignore";

const ANY_DEPTH: &str = "**";

/// How a pattern applies.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Effect {
    Include,
    /// It has no wildcards, whatever its characters.
    IncludeLiterally,
    Exclude,
}

/// An ordered list of patterns for relative paths.
#[derive(Debug)]
pub struct Patterns<'a>(Vec<(Vec<&'a OsStr>, Effect)>);

/// The state of all patterns at one path.
#[derive(Debug, Clone, Default)]
pub struct Position {
    /// Each pattern that may match further down, with its next component.
    open: Vec<(usize, usize)>,
    /// The patterns that match this very path.
    matched: Vec<usize>,
    /// The last pattern that matches it or a directory above it.
    decisive: Option<usize>,
}

impl Position {
    /// Returns the indices of the patterns that match the path itself.
    pub fn matched(&self) -> &[usize] {
        &self.matched
    }
}

impl<'a> Patterns<'a> {
    pub fn new(patterns: impl IntoIterator<Item = (&'a Path, Effect)>) -> Self {
        let split = |(path, effect): (&'a Path, Effect)| (path.iter().collect(), effect);
        Self(patterns.into_iter().map(split).collect())
    }

    /// Returns the position of the empty path.
    pub fn top(&self) -> Position {
        let mut position = Position::default();
        (0..self.0.len()).for_each(|index| self.reach(&mut position, index, 0));
        position
    }

    /// Returns the position of the entry `name` in a directory.
    pub fn enter(&self, directory: &Position, name: &OsStr) -> Position {
        let mut position = Position {
            decisive: directory.decisive,
            ..Position::default()
        };
        for &(index, step) in &directory.open {
            let (parts, effect) = &self.0[index];
            let (part, has_wildcards) = (parts[step], *effect != Effect::IncludeLiterally);
            if part == name || has_wildcards && matches(part.as_bytes(), name.as_bytes()) {
                let repeats = has_wildcards && part == ANY_DEPTH;
                self.reach(&mut position, index, step + usize::from(!repeats));
            }
        }

        position.open.sort_unstable();
        position.open.dedup();
        position
    }

    fn reach(&self, position: &mut Position, index: usize, first: usize) {
        let (parts, effect) = &self.0[index];
        for (step, part) in parts.iter().enumerate().skip(first) {
            position.open.push((index, step));
            if *part != ANY_DEPTH || *effect == Effect::IncludeLiterally {
                return;
            }
        }
        position.matched.push(index);
        position.decisive = position.decisive.max(Some(index));
    }

    pub fn selects(&self, position: &Position) -> bool {
        position.decisive.is_some_and(|index| self.includes(index))
    }

    /// Returns whether a directory has to be searched.
    pub fn may_select_below(&self, position: &Position) -> bool {
        let may_decide =
            |&(index, _): &(usize, usize)| self.includes(index) && Some(index) > position.decisive;
        self.selects(position) || position.open.iter().any(may_decide)
    }

    fn includes(&self, index: usize) -> bool {
        self.0[index].1 != Effect::Exclude
    }
}

/// Returns the database whose journal a file with this path and mode would be. A program, such as `bench-wal`, is none.
pub fn database_of(journal: &Path, mode: u32) -> Option<PathBuf> {
    let database = JOURNALS.iter().find_map(|suffix| without(journal, suffix))?;
    let is_known = DATABASES
        .iter()
        .any(|known| database.extension() == Some(known.as_ref()));
    (mode & 0o111 == 0 || is_known).then_some(database)
}

/// Returns one path for a database and all the files that belong to it. For any other file, that is its own.
pub fn family_of(path: &Path, mode: u32) -> PathBuf {
    database_of(path, mode).unwrap_or_else(|| path.to_owned())
}

/// Returns whether an [`IGNORE_FILE`] with this text covers its whole directory.
pub fn ignores_everything(text: &[u8]) -> bool {
    let mut lines = text.split(|&byte| byte == b'\n');
    lines.any(|line| matches!(line.trim_ascii_end(), b"*" | b"/*" | b"**" | b"/**" | b"**/*"))
}

fn without(path: &Path, suffix: &str) -> Option<PathBuf> {
    let name = path.file_name()?.as_bytes().strip_suffix(suffix.as_bytes())?;
    (!matches!(name, b"" | b"." | b"..")).then(|| path.with_file_name(OsStr::from_bytes(name)))
}

fn matches(mut pattern: &[u8], mut name: &[u8]) -> bool {
    if name.starts_with(b".") && !pattern.starts_with(b".") {
        return false;
    }

    // Only the latest `*` ever has to take more characters.
    let mut retry: Option<(&[u8], &[u8])> = None;
    loop {
        if let [b'*', rest @ ..] = pattern {
            (pattern, retry) = (rest, Some((rest, name)));
        } else if pattern.is_empty() && name.is_empty() {
            return true;
        } else if let Some(rests) = match_one(pattern, name) {
            (pattern, name) = rests;
        } else if let Some((rest, taken @ [_, ..])) = retry {
            (pattern, name) = (rest, after_character(taken));
            retry = Some((pattern, name));
        } else {
            return false;
        }
    }
}

/// Returns what remains of both if the start of `pattern` matches that of `name`.
fn match_one<'a, 'b>(pattern: &'a [u8], name: &'b [u8]) -> Option<(&'a [u8], &'b [u8])> {
    let ((wanted, rest), (byte, tail)) = (pattern.split_first()?, name.split_first()?);
    match wanted {
        b'?' => Some((rest, after_character(name))),
        b'[' => match class(rest, *byte) {
            Some((is_member, rest)) => is_member.then(|| (rest, after_character(name))),
            None => (byte == wanted).then_some((rest, tail)),
        },
        _ => (byte == wanted).then_some((rest, tail)),
    }
}

/// Parses what follows a `[`. Returns whether the class has `byte`, and what follows it, unless it is not closed.
fn class(pattern: &[u8], byte: u8) -> Option<(bool, &[u8])> {
    let is_negated = matches!(pattern, [b'!' | b'^', ..]);
    let pattern = &pattern[usize::from(is_negated)..];
    // A `]` in the first place is a member.
    let end = 1 + pattern.iter().skip(1).position(|&letter| letter == b']')?;

    let (mut members, mut is_member) = (&pattern[..end], false);
    loop {
        let (low, high, rest) = match members {
            [low, b'-', high, rest @ ..] => (*low, *high, rest),
            [only, rest @ ..] => (*only, *only, rest),
            [] => return Some((is_member != is_negated, &pattern[end + 1..])),
        };
        is_member |= (low..=high).contains(&byte);
        members = rest;
    }
}

/// Skips one character of UTF-8.
fn after_character(name: &[u8]) -> &[u8] {
    let continuations = name.iter().skip(1).take_while(|&&byte| byte & 0xc0 == 0x80);
    name.get(1 + continuations.count()..).unwrap_or_default()
}
