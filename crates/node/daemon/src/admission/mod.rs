//! Admission control: the `authorized_homes` file, modelled on ssh's `authorized_keys`.
//!
//! Each line is `[OPTIONS] FINGERPRINT [REMARK]`. Empty lines and lines that begin with `#` are ignored.
//! Options are separated by commas or spaces, and their letter case is ignored:
//!
//! | option | meaning |
//! |---|---|
//! | `cpus=N` | guests run on at most N CPUs |
//! | `memory=SIZE` | limit on the guests' total memory, including files in memory; `K`, `M`, `G` and `T` are powers of 1024 |
//! | `guests=N` | at most N guests (processes) at a time |
//! | `cache=SIZE` | limit on the home's part of the content cache |
//! | `spool=SIZE` | limit on the home's undelivered writes on disk |
//! | `keep=DAYS` | time after which those are removed |
//! | `priority=normal` | guests compete for CPUs with local programs, which otherwise take precedence |
//! | `dirs=DIRECTORY[:ro]` | a tree that jobs may ask for with `--node-dir`; repeatable |
//! | `volumes=yes` | jobs may store data with `--node-volume` |
//! | `devices=PATTERN` | devices that jobs may ask for, by default none; repeatable |
//! | `direct=DIRECTORY` | large files below it are read from the node's own mount; repeatable |
//! | `hours=[DAYS/]HH:MM-HH:MM` | sessions and jobs start only in this window of the node's time; repeatable |
//! | `network=yes` | jobs may connect from the node with `--node-network` |
//!
//! The first line for a key applies. If that line is invalid, the key is refused, unless the running
//! daemon has seen a valid version of the line.
//!
//! The limits need no privileges. CPUs are limited by affinity (a guest's `sched_setaffinity` is masked to
//! the assigned CPUs). Guests are counted in memory shared by all session processes (quota is reserved before
//! home is asked to fork). Memory is polled, more often as usage nears the limit.
//!
//! The file must belong to the node's user or root. Unless `spool` is 0, writes in flight may exceed it by 64 MiB.

mod arrivals;
mod hours;
pub mod invitations;
mod memory;
mod memory_files;
mod reload;

use std::path::{Path, PathBuf};

use afield_link::secure::Fingerprint;
use afield_link::secure::files::{self, FileError, OthersAccess};

pub use afield_guests::quota::{Quota, QuotaPermit, QuotaTable, SESSIONS_MAX, limit_message};
pub(crate) use arrivals::may_inherit;
pub use hours::{Hours, Moment};
pub use memory::{refusal as refuse_memory, resident_bytes, used_at_most, watch as watch_memory};
pub(crate) use reload::Admissions;

/// The prefix of every key fingerprint in the `authorized_homes` file.
const KEY_PREFIX: &str = "SHA256:";

/// The names of the limits in `authorized_homes`.
const OPTION_NAMES: &[&str] = &[
    "cpus", "memory", "guests", "cache", "spool", "keep", "priority", "hours", "devices", "direct", "dirs",
    "volumes", "network",
];

/// Minimum for a `memory=` limit in `authorized_homes` that has no unit. No program runs in fewer bytes, so a
/// smaller number is rejected: a unit such as `M` was probably forgotten.
const BARE_MEMORY_MIN: u64 = 1 << 20;

/// Resource limits for one home on a node. The default is unlimited, but grants no devices.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Limits {
    /// Maximum number of the node's CPUs that the home's guests may use.
    pub cpus: Option<u32>,
    /// Maximum total memory of the home's guests, in bytes.
    pub memory_bytes: Option<u64>,
    /// Maximum number of guests that the home may run on this node at once.
    pub guests: Option<u32>,
    /// Maximum size of the home's files in the content cache, in bytes.
    pub cache_bytes: Option<u64>,
    /// Maximum size and age of the home's undelivered writes on disk.
    pub spool_bytes: Option<u64>,
    pub keep_days: Option<u32>,
    /// Whether guests compete for CPUs with local programs, instead of running at idle priority.
    pub competes: bool,
    /// Time windows in which the home may connect and start jobs. Empty means always.
    pub hours: Vec<Hours>,
    /// The node's directories and volumes that the home's jobs may use.
    pub directories: afield_devices::DirectoryGrant,
    /// The node's devices that the home's jobs may use.
    pub devices: afield_devices::DeviceGrant,
    /// The node's directories from which it may read the home's files.
    pub direct: Vec<PathBuf>,
    /// Whether the home's jobs may connect from the node.
    pub has_network: bool,
}

impl Limits {
    /// Returns a refusal message if `now` is outside the home's permitted hours on this node.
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
    /// The free-form comment after the key fingerprint on this line of `authorized_homes`.
    pub remark: String,
}

/// A line of `authorized_homes` that is neither blank nor a comment.
#[derive(Debug, Clone)]
struct Line {
    number: usize,
    text: String,
    /// The key fingerprint on this line of `authorized_homes`, or `None` if it is missing or malformed. It is
    /// set even if the rest of the line is invalid.
    key: Option<Fingerprint>,
    entry: Result<Entry, String>,
}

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

    fn parse(path: &Path, text: &str) -> Self {
        let lines = text
            .lines()
            .enumerate()
            .filter_map(|(number, line)| Line::parse(number + 1, line));
        Self {
            path: path.to_owned(),
            lines: lines.collect(),
        }
    }

    /// Returns the limits that this node imposes on the home machine with the key fingerprint `key`.
    ///
    /// # Errors
    /// Returns a message for that machine's user if the node has no valid entry for `key`.
    pub fn admit(&self, key: Fingerprint) -> Result<Limits, String> {
        match self
            .lines
            .iter()
            .find(|line| line.key == Some(key))
            .map(|line| (line.number, &line.entry))
        {
            Some((_, Ok(entry))) => Ok(entry.limits.clone()),
            Some((number, Err(why))) => Err(format!(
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
        self.lines.iter().filter_map(|line| line.entry.as_ref().ok())
    }

    /// Returns an error message for each invalid line of `authorized_homes`.
    pub fn parse_errors(&self) -> impl Iterator<Item = String> {
        self.lines.iter().filter_map(|Line { number, entry, .. }| {
            let why = entry.as_ref().err()?;
            Some(format!("{}:{number}: {why}", self.path.display()))
        })
    }
}

impl Line {
    /// Parses line `number` of `authorized_homes`. Returns `None` for a blank line or a comment.
    fn parse(number: usize, text: &str) -> Option<Self> {
        let text = text.trim();
        if text.is_empty() || text.starts_with('#') {
            return None;
        }
        let (options, key, remark) = fields_of(text);
        let key = match key.get(KEY_PREFIX.len()..) {
            Some(digits) => format!("{KEY_PREFIX}{digits}")
                .parse::<Fingerprint>()
                .map_err(|error| error.to_string()),
            None => Err(format!(
                "no fingerprint: expected [OPTIONS] {KEY_PREFIX}... [REMARK]"
            )),
        };
        let entry = key.clone().and_then(|key| {
            if has_limits(remark) {
                return Err(format!(
                    "the remark `{remark}` contains limits: write them before the fingerprint"
                ));
            }
            Ok(Entry {
                key,
                options: options_in(options).join(","),
                limits: limits_of(options)?,
                remark: remark.to_owned(),
            })
        });
        Some(Self {
            number,
            text: text.to_owned(),
            key: key.ok(),
            entry: entry.map_err(|why| afield_text::printable(&why)),
        })
    }

    /// Returns true if `home` matches the key fingerprint or the trailing comment on this line of
    /// `authorized_homes`, even if the line is invalid.
    fn is_for(&self, home: &str) -> bool {
        match home.parse() {
            Ok(key) => self.resembles(key),
            Err(_) => !home.is_empty() && fields_of(&self.text).2 == home,
        }
    }
}

/// Splits a line of `authorized_homes` into its options, fingerprint and remark.
fn fields_of(line: &str) -> (&str, &str, &str) {
    let start = line.to_ascii_uppercase().find(KEY_PREFIX).unwrap_or(line.len());
    let (options, rest) = line.split_at(start);
    let (key, remark) = rest.split_once(char::is_whitespace).unwrap_or((rest, ""));
    (options, key, remark.trim())
}

/// Splits the options of an `authorized_homes` line into `name=value` items, with the names in lowercase.
fn options_in(text: &str) -> Vec<String> {
    let text = text.split('=').map(str::trim).collect::<Vec<_>>().join("=");
    let mut options: Vec<String> = Vec::new();
    for item in text.split(',') {
        for (index, word) in item.split_whitespace().enumerate() {
            match (word.split_once('='), options.last_mut()) {
                // The further items in `devices=/dev/kvm,nvidia.com/gpu=0`.
                (_, Some(last))
                    if last.starts_with("devices=") && (name_of(word).contains('/') || word == "gpus") =>
                {
                    options.push(format!("devices={word}"))
                }
                (Some((name, value)), _) => options.push(format!("{}={value}", name.to_ascii_lowercase())),
                // The unit in `memory=8 GB`.
                (None, Some(last)) if index > 0 => *last += &format!(" {word}"),
                (None, _) => options.push(word.to_owned()),
            }
        }
    }
    options
}

fn name_of(option: &str) -> &str {
    option.split('=').next().unwrap_or_default()
}

/// Returns true if `remark` seems to contain a limit, such as `cpus=4` or `mem=8G`. `remark` is the free text
/// after the key in `authorized_homes`, where limits have no effect. Text after `#` is not examined.
pub fn has_limits(remark: &str) -> bool {
    let options = options_in(remark.split('#').next().unwrap_or_default());
    let mut names = options
        .iter()
        .filter_map(|option| Some(option.split_once('=')?.0));
    names.any(|name| {
        name.len() >= 3
            && OPTION_NAMES
                .iter()
                .any(|known| known.starts_with(name) || name.ends_with(known))
    })
}

/// Parses the comma-separated options of an `authorized_homes` line.
///
/// # Errors
/// Returns a message that describes the invalid option.
pub fn limits_of(options: &str) -> Result<Limits, String> {
    let mut limits = Limits::default();
    for option in options_in(options) {
        let (name, value) = option
            .split_once('=')
            .ok_or_else(|| format!("`{option}` is neither a fingerprint nor an option: options are cpus=, memory=, guests=, cache=, priority=, hours=, devices=, direct=, dirs=, volumes=, network=, spool=, keep="))?;
        let value = value.trim_matches('"');
        match name {
            "cpus" => set(&mut limits.cpus, name, count(name, value)?)?,
            "guests" => set(&mut limits.guests, name, count(name, value)?)?,
            "memory" => set(&mut limits.memory_bytes, name, bytes(value)?)?,
            "cache" => {
                let size = afield_text::size::parse(value, BARE_MEMORY_MIN);
                set(
                    &mut limits.cache_bytes,
                    name,
                    size.map_err(|why| format!("`cache`: {why}"))?,
                )?;
            }
            "spool" => {
                let size = afield_text::size::parse(value, BARE_MEMORY_MIN)
                    .map_err(|why| format!("`spool`: {why}"))?;
                set(&mut limits.spool_bytes, name, size)?;
            }
            "keep" => set(&mut limits.keep_days, name, count(name, value)?)?,
            "dirs" if limits.directories.add(value) => {}
            "dirs" => {
                return Err(format!(
                    "`dirs` must be an absolute path below /, with an optional `:ro`, not `{value}`"
                ));
            }
            "volumes" => {
                limits.directories.has_volumes = match value.to_ascii_lowercase().as_str() {
                    "yes" | "true" => true,
                    "no" | "false" | "none" => false,
                    _ => return Err(format!("`volumes` must be yes or no, not `{value}`")),
                }
            }
            "priority" => {
                limits.competes = match value.to_ascii_lowercase().as_str() {
                    "idle" => false,
                    "normal" => true,
                    _ => return Err(format!("`priority` must be idle or normal, not `{value}`")),
                }
            }
            "devices" => limits.devices.add(value)?,
            "direct" if value.starts_with('/') => limits.direct.push(value.into()),
            "direct" => return Err(format!("`direct` must be an absolute path, not `{value}`")),
            "network" => {
                limits.has_network = match value.to_ascii_lowercase().as_str() {
                    "yes" | "true" => true,
                    "no" | "false" | "none" => false,
                    _ => return Err(format!("`network` must be yes or no, not `{value}`")),
                }
            }
            "hours" => limits.hours.push(value.parse()?),
            _ => {
                return Err(format!(
                    "unknown option `{name}`: expected cpus, memory, guests, cache, priority, hours, dirs, volumes, network, devices or direct"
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
    match afield_text::size::parse(value, BARE_MEMORY_MIN) {
        Ok(0) => Err("`memory` must be a positive size such as 500M or 4G".to_owned()),
        other => other.map_err(|why| format!("`memory`: {why}")),
    }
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
            .any(|line| line.key == Some(key))
        {
            return Ok((text.to_owned(), false));
        }
        let mut text = text.to_owned();
        if !text.is_empty() && !text.ends_with('\n') {
            text.push('\n');
        }
        text.push_str(&format_line(&options_in(options), key, remark));
        Ok((text, true))
    })
}

fn format_line(options: &[String], key: Fingerprint, remark: &str) -> String {
    let line = format!("{} {key} {remark}", options.join(",")).replace(char::is_control, " ");
    format!("{}\n", line.trim())
}

/// Applies `changes` to `options`, without validating the result. Limits not named in `changes` are kept.
/// `NAME=none` removes one limit, and `none` removes all.
pub fn changed_options(options: &str, changes: &str) -> Vec<String> {
    let changes = options_in(changes);
    let clears_all = |change: &String| change.eq_ignore_ascii_case("none");
    let clears_one = |change: &String| {
        OPTION_NAMES
            .iter()
            .any(|name| change.eq_ignore_ascii_case(&format!("{name}=none")))
    };

    let mut options = options_in(options);
    options.retain(|old| {
        !changes
            .iter()
            .any(|new| clears_all(new) || name_of(new) == name_of(old))
    });
    options.extend(
        changes
            .into_iter()
            .filter(|new| !clears_all(new) && !clears_one(new)),
    );
    options
}

/// [Changes](changed_options) a home's limits in the `authorized_homes` file, and returns the new entry. `home`
/// selects the entry by its key fingerprint or trailing comment.
pub fn change_limits(path: &Path, home: &str, changes: &str) -> Result<Entry, FileError> {
    let invalid = |why| FileError::Content {
        path: path.to_owned(),
        why,
    };
    files::change(path, |text| {
        let homes = AuthorizedHomes::parse(path, text);
        let mut matching = homes
            .lines
            .iter()
            .filter(|line| line.is_for(home))
            .filter_map(|line| Some((line, line.key?)));
        let (line, key) = matching.next().ok_or_else(|| {
            invalid(format!(
                "no home has the key or remark `{home}` (see `afield trust list`)"
            ))
        })?;
        if matching.any(|(_, other)| other != key) {
            return Err(invalid(format!(
                "several homes match `{home}`: give the key instead"
            )));
        }
        let (options, _, remark) = fields_of(&line.text);
        let changed = format_line(&changed_options(options, changes), key, remark);
        let parsed = Line::parse(line.number, &changed).map(|line| line.entry);
        let entry = parsed
            .unwrap_or_else(|| Err("limits cannot begin with `#`".to_owned()))
            .map_err(invalid)?;
        let mut lines: Vec<&str> = text.split_inclusive('\n').collect();
        lines[line.number - 1] = &changed;
        Ok((lines.concat(), entry))
    })
}

/// Revokes a home's access by editing the `authorized_homes` file at `path`. Removes every line whose key
/// fingerprint or remark matches `home`, and returns the fingerprints from those lines.
pub fn remove(path: &Path, home: &str) -> Result<Vec<String>, FileError> {
    files::change(path, |text| {
        let (gone, kept): (Vec<&str>, Vec<&str>) = text
            .split_inclusive('\n')
            .partition(|line| Line::parse(0, line).is_some_and(|line| line.is_for(home)));
        let keys = gone.iter().map(|line| afield_text::printable(fields_of(line).1));
        Ok((kept.concat(), keys.collect()))
    })
}

#[cfg(test)]
mod tests;
