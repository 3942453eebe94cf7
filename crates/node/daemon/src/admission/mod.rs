//! Admission control: the `authorized_homes` file, modelled on ssh's `authorized_keys`.
//!
//! Each line is `[OPTIONS] FINGERPRINT [REMARK]`. Empty lines and lines that begin with `#` are ignored.
//! Options are separated by commas, without spaces:
//!
//! | option | meaning |
//! |---|---|
//! | `cpus=N` | guests run on at most N CPUs |
//! | `memory=SIZE` | limit on the guests' total non-file memory; `K`, `M`, `G` and `T` are powers of 1024 |
//! | `guests=N` | at most N guests (processes) at a time |
//! | `priority=normal` | guests compete for CPUs with local programs, which otherwise take precedence |
//! | `hours=[DAYS/]HH:MM-HH:MM` | sessions and jobs start only in this window of the node's time; repeatable |
//!
//! The first line for a key applies. If that line is invalid, the key is refused.
//!
//! The limits need no privileges. CPUs are limited by affinity (a guest's `sched_setaffinity` is masked to
//! the assigned CPUs). Guests are counted in memory shared by all session processes (quota is reserved before
//! home is asked to fork). Memory is polled, more often as usage nears the limit.

mod hours;
mod memory;

use std::path::{Path, PathBuf};

use afield_link::secure::Fingerprint;
use afield_link::secure::files::{self, FileError, OthersAccess};

pub use afield_guests::quota::{Quota, QuotaPermit, QuotaTable, SESSIONS_MAX, limit_message};
pub use hours::{Hours, Moment};
pub use memory::{bytes_at_most, refusal as refuse_memory, resident_bytes, watch as watch_memory};

/// Resource limits for one home on a node. The default is unlimited.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Limits {
    /// Maximum number of the node's CPUs that the home's guests may use.
    pub cpus: Option<u32>,
    /// Maximum total memory of the home's guests, in bytes.
    pub memory_bytes: Option<u64>,
    /// Maximum number of concurrent guests.
    pub guests: Option<u32>,
    /// Whether guests compete for CPUs with local programs, instead of running at idle priority.
    pub competes: bool,
    /// Time windows in which sessions and jobs may start. Empty means always.
    pub hours: Vec<Hours>,
}

impl Limits {
    /// Returns a refusal message if `now` is outside the permitted hours.
    pub fn closed(&self, now: Moment) -> Option<String> {
        if self.hours.is_empty() || self.hours.iter().any(|hours| hours.include(now)) {
            return None;
        }
        let hours: Vec<String> = self.hours.iter().map(Hours::to_string).collect();
        Some(format!(
            "it admits this home only at certain hours ({}); its time is {now}",
            hours.join(", ")
        ))
    }
}

/// A valid line of `authorized_homes`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Entry {
    /// Fingerprint of the home's key.
    pub key: Fingerprint,
    /// The options of this `authorized_homes` line, as unparsed text.
    pub options: String,
    /// The limits parsed from `options`.
    pub limits: Limits,
    /// Free-form comment after the key.
    pub remark: String,
}

/// One line of `authorized_homes`: its number, its key if parsable, and its parsed entry or the parse error.
type Line = (usize, Option<Fingerprint>, Result<Entry, String>);

/// A parsed snapshot of the `authorized_homes` file.
#[derive(Debug, Clone)]
pub struct AuthorizedHomes {
    path: PathBuf,
    lines: Vec<Line>,
}

impl AuthorizedHomes {
    /// Reads the `authorized_homes` file. A missing file admits no home.
    ///
    /// # Errors
    /// Fails if the file is unreadable, or writable by other users.
    pub fn load(path: &Path) -> Result<Self, FileError> {
        let text = match files::read(path, OthersAccess::Read) {
            Err(error) if error.is_missing() => String::new(),
            other => other?,
        };
        Ok(Self::parse(path, &text))
    }

    /// Returns an empty list of authorized homes, which admits none.
    pub fn none(path: &Path) -> Self {
        Self::parse(path, "")
    }

    fn parse(path: &Path, text: &str) -> Self {
        let lines = text
            .lines()
            .enumerate()
            .filter_map(|(number, line)| line_of(line).map(|(key, entry)| (number + 1, key, entry)));
        Self {
            path: path.to_owned(),
            lines: lines.collect(),
        }
    }

    /// Returns the limits of the home with this key.
    ///
    /// # Errors
    /// Returns a message for the home's user if the key is not admitted.
    pub fn admit(&self, key: Fingerprint) -> Result<Limits, String> {
        match self.lines.iter().find(|(_, theirs, _)| *theirs == Some(key)) {
            Some((_, _, Ok(entry))) => Ok(entry.limits.clone()),
            Some((number, _, Err(why))) => Err(format!(
                "it cannot use the line of this home's key {key}: {}:{number}: {why}",
                self.path.display()
            )),
            None => Err(format!(
                "it does not admit this home's key {key}. If its owner agrees, run there: `afield trust admit {key}`"
            )),
        }
    }

    /// Iterates over the valid lines of `authorized_homes`.
    pub fn homes(&self) -> impl Iterator<Item = &Entry> {
        self.lines.iter().filter_map(|(_, _, entry)| entry.as_ref().ok())
    }

    /// Returns an error message for each invalid line.
    pub fn parse_errors(&self) -> impl Iterator<Item = String> {
        self.lines.iter().filter_map(|(number, _, entry)| {
            let why = entry.as_ref().err()?;
            Some(format!("{}:{number}: {why}", self.path.display()))
        })
    }
}

/// Parses a line of `authorized_homes`. Returns its key, if valid, and the parsed entry or an error message.
/// Returns `None` for blank lines and comments.
fn line_of(line: &str) -> Option<(Option<Fingerprint>, Result<Entry, String>)> {
    let line = line.trim();
    if line.is_empty() || line.starts_with('#') {
        return None;
    }
    let (first, rest) = line.split_once(char::is_whitespace).unwrap_or((line, ""));
    let (options, key, remark) = if first.starts_with("SHA256:") {
        ("", first, rest)
    } else {
        let rest = rest.trim_start();
        let (key, remark) = rest.split_once(char::is_whitespace).unwrap_or((rest, ""));
        (first, key, remark)
    };
    let key: Fingerprint = match key.parse() {
        Ok(key) => key,
        Err(error) => return Some((None, Err(format!("{error}")))),
    };
    let entry = limits_of(options).map(|limits| Entry {
        key,
        options: options.to_owned(),
        limits,
        remark: remark.trim().to_owned(),
    });
    Some((Some(key), entry))
}

/// Parses the comma-separated options of an `authorized_homes` line.
///
/// # Errors
/// Returns a message that describes the invalid option.
pub fn limits_of(options: &str) -> Result<Limits, String> {
    let mut limits = Limits::default();
    for option in options.split(',').filter(|option| !option.is_empty()) {
        let (name, value) = option
            .split_once('=')
            .ok_or_else(|| format!("`{option}` is neither a fingerprint nor an option: options are cpus=, memory=, guests=, priority=, hours="))?;
        match name {
            "cpus" => set(&mut limits.cpus, name, count(name, value)?)?,
            "guests" => set(&mut limits.guests, name, count(name, value)?)?,
            "memory" => set(&mut limits.memory_bytes, name, bytes(value)?)?,
            "priority" => {
                limits.competes = match value {
                    "idle" => false,
                    "normal" => true,
                    _ => return Err(format!("`priority` must be idle or normal, not `{value}`")),
                }
            }
            "hours" => limits.hours.push(value.parse()?),
            _ => {
                return Err(format!(
                    "unknown option `{name}`: expected cpus, memory, guests, priority or hours"
                ));
            }
        }
    }
    Ok(limits)
}

fn set<T>(place: &mut Option<T>, name: &str, value: T) -> Result<(), String> {
    match place.replace(value) {
        None => Ok(()),
        Some(_) => Err(format!("`{name}` is given twice")),
    }
}

fn count(name: &str, value: &str) -> Result<u32, String> {
    match value.parse() {
        Ok(0) | Err(_) => Err(format!("`{name}` must be at least 1, not `{value}`")),
        Ok(count) => Ok(count),
    }
}

fn bytes(value: &str) -> Result<u64, String> {
    let wrong = || format!("`memory` must be a size such as 500M or 4G, not `{value}`");
    let (digits, shift) = match value.char_indices().last() {
        Some((end, 'K')) => (&value[..end], 10),
        Some((end, 'M')) => (&value[..end], 20),
        Some((end, 'G')) => (&value[..end], 30),
        Some((end, 'T')) => (&value[..end], 40),
        _ => (value, 0),
    };
    let count: u64 = digits.parse().map_err(|_| wrong())?;
    let bytes = count.checked_mul(1 << shift).ok_or_else(wrong)?;
    if bytes == 0 { Err(wrong()) } else { Ok(bytes) }
}

/// Appends a home's key to the `authorized_homes` file at `path`. Returns false if the key is already listed,
/// even with other options.
///
/// # Errors
/// Fails if the file cannot be updated or the options are invalid.
pub fn add(path: &Path, options: &str, key: Fingerprint, remark: &str) -> Result<bool, FileError> {
    limits_of(options).map_err(|why| FileError::Content {
        path: path.to_owned(),
        why,
    })?;
    files::change(path, |text| {
        if AuthorizedHomes::parse(path, text)
            .lines
            .iter()
            .any(|(_, theirs, _)| *theirs == Some(key))
        {
            return Ok((text.to_owned(), false));
        }
        let mut text = text.to_owned();
        if !text.is_empty() && !text.ends_with('\n') {
            text.push('\n');
        }
        let words = [options, &key.to_string(), remark];
        let words: Vec<&str> = words.into_iter().filter(|word| !word.is_empty()).collect();
        text.push_str(&words.join(" ").replace(char::is_control, " "));
        text.push('\n');
        Ok((text, true))
    })
}

/// Removes from the file of authorized homes all lines whose key fingerprint or trailing comment equals
/// `what`. Returns the removed keys.
pub fn remove(path: &Path, what: &str) -> Result<Vec<Fingerprint>, FileError> {
    files::change(path, |text| {
        let mut gone = Vec::new();
        let keep = |line: &&str| {
            let Some((Some(key), entry)) = line_of(line) else {
                return true;
            };
            let is_it = key.to_string() == what || entry.is_ok_and(|entry| entry.remark == what);
            if is_it {
                gone.push(key);
            }
            !is_it
        };
        let text = text.split_inclusive('\n').filter(keep).collect();
        Ok((text, gone))
    })
}

#[cfg(test)]
mod tests;
