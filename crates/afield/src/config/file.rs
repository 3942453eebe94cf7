//! Parser for the configuration file. Any unknown key or invalid value is an error that names its line.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use afield_proto::place::{is_address, is_ssh, login_url};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use toml::Spanned;
use toml::de::DeTable;
use tracing_subscriber::filter::{LevelFilter, Targets};

use super::access::{IDLE_SECONDS, NodeAccess};
use super::node_directories::check_saved;
pub use super::spelling::{Entry, Invalid};
use super::views::{ConfiguredPath, Layers, NodeRights};
use super::{ConfigError, GRACE_SECONDS_MAX, READERS_MAX, RESERVED_NAMES, Setting, Source, spelling};

/// Maximum number of node instances that one launch command may provide.
const COUNT_MAX: u64 = 4096;

/// The top-level table of the configuration file.
#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields, expecting = "a table")]
pub struct File {
    pub on: Entry<String>,
    pub spread: Entry<bool>,
    pub portable: Entry<bool>,
    pub fallback: Entry<bool>,
    pub stay: Entry<Vec<String>>,
    pub go: Entry<Vec<String>>,
    pub own: Entry<Vec<String>>,
    pub verbose: Entry<bool>,
    pub log: Entry<String>,
    pub runtime_dir: Entry<PathBuf>,
    pub agent: AgentTable,
    pub link: LinkTable,
    pub files: FilesTable,
    pub contents: ContentsTable,
    pub volumes: VolumesTable,
    pub layers: Layers,
    pub scheduling: SchedulingTable,
    node: BTreeMap<Spanned<String>, Node>,
    /// The file's `node` tables after validation, by node name.
    #[serde(skip)]
    pub nodes: BTreeMap<String, Setting<NodeAccess>>,
    /// The permissions of each untrusted node (`restrict = true`), by node name. They cover home's files,
    /// network access and signals.
    #[serde(skip)]
    pub restricted: BTreeMap<String, NodeRights>,
    /// The `options` of each node that has them.
    #[serde(skip)]
    pub node_options: BTreeMap<String, String>,
    /// The `dirs` of each node that has them.
    #[serde(skip)]
    pub node_directories: BTreeMap<String, Vec<String>>,
}

/// The `[agent]` table.
#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields, expecting = "a table")]
pub struct AgentTable {
    pub idle_seconds_max: Entry<u64>,
    pub readers: Entry<u64>,
}

/// The `[link]` table.
#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields, expecting = "a table")]
pub struct LinkTable {
    pub grace_seconds: Entry<u64>,
}

/// The `[files]` table.
#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields, expecting = "a table")]
pub struct FilesTable {
    pub cache: Entry<bool>,
    pub cache_shared: Entry<bool>,
    pub lock_memory: Entry<Vec<String>>,
    pub mapped_data: Entry<Vec<String>>,
    pub ahead_answers_max: Entry<u64>,
    #[serde(deserialize_with = "spelling::size")]
    pub ahead_bytes_max: Entry<u64>,
    pub asked: Entry<PathBuf>,
    pub shortcuts_off: Entry<Vec<String>>,
    pub download: Entry<bool>,
    pub download_hosts: Entry<Vec<afield_archives::Host>>,
}

/// The `[contents]` table, which configures a node's on-disk cache of homes' files.
#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields, expecting = "a table")]
pub struct ContentsTable {
    #[serde(deserialize_with = "spelling::size")]
    pub bytes_max: Entry<u64>,
    pub directory: Entry<PathBuf>,
}

/// The `[volumes]` table.
#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields, expecting = "a table")]
pub struct VolumesTable {
    pub directory: Entry<PathBuf>,
}

/// The `[scheduling]` table.
#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields, expecting = "a table")]
pub struct SchedulingTable {
    pub drain_seconds: Entry<u64>,
    pub slice_seconds: Entry<u64>,
    #[serde(deserialize_with = "spelling::size")]
    pub reserve_bytes: Entry<u64>,
    pub compute_at_home: Entry<bool>,
}

/// A `[node.NAME]` table.
#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields, expecting = "a table")]
struct Node {
    address: Entry<String>,
    command: Entry<Vec<String>>,
    count: Entry<u64>,
    idle_seconds: Entry<u64>,
    options: Entry<String>,
    dirs: Entry<Vec<String>>,
    restrict: Option<bool>,
    read: Entry<Vec<ConfiguredPath>>,
    write: Entry<Vec<ConfiguredPath>>,
    hide: Entry<Vec<ConfiguredPath>>,
    network: Entry<bool>,
    signals: Entry<bool>,
    hooks: Entry<bool>,
}

/// Parses the configuration in `text`. `path` is used only in error messages.
pub fn parse(path: &Path, text: &str) -> Result<File, ConfigError> {
    parse_as(path, text, |file: File| file.validate(text))
}

/// Parses any file with the configuration's syntax and messages.
pub fn parse_as<T: DeserializeOwned>(
    path: &Path,
    text: &str,
    validate: impl FnOnce(T) -> Result<T, Invalid>,
) -> Result<T, ConfigError> {
    let located = |(span, message): Invalid| ConfigError::File {
        path: path.to_owned(),
        line: line_of(text, span.start),
        message: afield_text::printable(&message),
    };
    let mut table = spelling::table(text).map_err(located)?;
    let file = spelling::deserialize(&mut table);
    file.and_then(validate).map_err(|(span, message)| {
        let message = match key_at(&table, span.start) {
            // serde quotes the unknown field, then each known one.
            Some(key) if message.starts_with("unknown field") => {
                let known: Vec<_> = message.split('`').skip(3).step_by(2).collect();
                format!("unknown key `{key}`: expected one of {}", known.join(", "))
            }
            Some(key) => format!(
                "`{key}`: {}",
                message.replace("expected u64", "expected a non-negative number")
            ),
            None => message,
        };
        located((span, message))
    })
}

/// Pairs a value with its line number in `text`.
pub fn with_line<T>(text: &str, entry: Entry<T>) -> Option<(T, usize)> {
    let line = line_of(text, entry.as_ref()?.span().start);
    Some((entry?.into_inner(), line))
}

fn line_of(text: &str, offset: usize) -> usize {
    1 + text.bytes().take(offset).filter(|byte| *byte == b'\n').count()
}

/// Returns the dotted name of the innermost TOML key whose name or value covers byte `offset` of the
/// configuration file.
fn key_at(table: &DeTable<'_>, offset: usize) -> Option<String> {
    table.iter().find_map(|(key, value)| {
        let name = key.get_ref();
        if key.span().contains(&offset) {
            return Some(name.to_string());
        }
        match value.get_ref().as_table().and_then(|table| key_at(table, offset)) {
            Some(inner) => Some(format!("{name}.{inner}")),
            None => value.span().contains(&offset).then(|| name.to_string()),
        }
    })
}

/// Fails if the entry is present and `problem` returns a message for it.
fn check<T>(entry: &Entry<T>, problem: impl FnOnce(&T) -> Option<String>) -> Result<(), Invalid> {
    let Some(value) = entry else { return Ok(()) };
    problem(value.get_ref()).map_or(Ok(()), |message| Err((value.span(), message)))
}

fn check_range(entry: &Entry<u64>, max: u64) -> Result<(), Invalid> {
    check(entry, |number| out_of_range(*number, max))
}

/// Returns the error message for a number that is not between 1 and `max`.
pub fn out_of_range(number: u64, max: u64) -> Option<String> {
    (!(1..=max).contains(&number)).then(|| format!("{number} is not between 1 and {max}"))
}

impl File {
    /// Validates the log filter, numeric ranges and paths, and converts the `node` tables into `nodes`.
    fn validate(mut self, text: &str) -> Result<Self, Invalid> {
        check(&self.log, |filter| log_filter(filter).err())?;
        check_range(&self.agent.readers, READERS_MAX)?;
        check_range(&self.link.grace_seconds, GRACE_SECONDS_MAX)?;
        for path in [
            &self.runtime_dir,
            &self.files.asked,
            &self.contents.directory,
            &self.volumes.directory,
        ] {
            check(path, |path| {
                path.is_relative().then(|| "not an absolute path".into())
            })?;
        }
        for (name, node) in std::mem::take(&mut self.node) {
            if let Some(rights) = node.rights()? {
                self.restricted.insert(name.get_ref().clone(), rights);
            }
            if let Some(options) = &node.options {
                self.node_options
                    .insert(name.get_ref().clone(), options.get_ref().clone());
            }
            if let Some(directories) = &node.dirs {
                self.node_directories
                    .insert(name.get_ref().clone(), directories.get_ref().clone());
            }
            let setting = node.validate(&name, text)?;
            self.nodes.insert(name.into_inner(), setting);
        }
        Ok(self)
    }
}

impl Node {
    /// Returns the file, network and signal permissions configured for an untrusted node (`restrict = true`).
    /// Returns `None` for any other node. Fails if the configuration sets such permissions but omits
    /// `restrict`.
    fn rights(&self) -> Result<Option<NodeRights>, Invalid> {
        // Without this check, `network = false` alone would look like a restriction and have no effect.
        let unset = || {
            self.restrict
                .is_none()
                .then(|| "only for nodes with `restrict = true`".to_owned())
        };
        let paths = |entry: &Entry<Vec<ConfiguredPath>>| {
            check(entry, |_| unset()).map(|()| entry.clone().map(Spanned::into_inner).unwrap_or_default())
        };
        let flag = |entry: &Entry<bool>| {
            check(entry, |_| unset()).map(|()| entry.clone().is_some_and(Spanned::into_inner))
        };
        let rights = NodeRights {
            read: paths(&self.read)?,
            write: paths(&self.write)?,
            hide: paths(&self.hide)?,
            network: flag(&self.network)?,
            signals: flag(&self.signals)?,
            hooks: flag(&self.hooks)?,
        };
        Ok((self.restrict == Some(true)).then_some(rights))
    }

    fn validate(mut self, name: &Spanned<String>, text: &str) -> Result<Setting<NodeAccess>, Invalid> {
        let invalid = |message: &str| Err((name.span(), message.to_owned()));
        if RESERVED_NAMES.contains(&name.get_ref().as_str()) {
            return invalid("this name is reserved");
        }
        if name.get_ref().contains(char::is_control) {
            return invalid("this name contains a control character");
        }
        if name.get_ref().is_empty() || name.get_ref().contains(':') {
            return invalid("this name would be parsed as an address");
        }
        if let Some(address) = &mut self.address
            && let Some(url) = login_url(address.get_ref())
        {
            *address.get_mut() = url;
        }
        check(&self.address, |address| {
            (!is_address(address) && !is_ssh(address))
                .then(|| format!("expected HOST:PORT or ssh://[USER@]HOST[:PORT], not `{address}`"))
        })?;
        check(&self.command, |words| {
            words
                .first()
                .is_none_or(String::is_empty)
                .then(|| "expected a program and its arguments".into())
        })?;
        check(&self.options, |options| match &self.address {
            Some(address) if !is_ssh(address.get_ref()) => {
                Some("the owner of this node sets its limits, with `afield trust limit`".into())
            }
            _ => afield_daemon::admission::limits_of(options).err(),
        })?;
        check(&self.dirs, |all| {
            all.iter()
                .find_map(|text| Some(format!("`{text}`: {}", check_saved(text).err()?)))
        })?;
        check_range(&self.count, COUNT_MAX)?;
        check_range(&self.idle_seconds, u32::MAX.into())?;
        let number = |entry: Entry<u64>| entry.map(|number| number.into_inner() as u32);
        let (value, line) = match (with_line(text, self.address), with_line(text, self.command)) {
            (Some((address, line)), None) => {
                check(&self.count.or(self.idle_seconds), |_| {
                    Some("only for nodes with a `command`".into())
                })?;
                (NodeAccess::Address(address), line)
            }
            (None, Some((words, line))) => {
                let way = NodeAccess::Command {
                    words,
                    count: number(self.count).unwrap_or(1),
                    idle_seconds: number(self.idle_seconds).unwrap_or(IDLE_SECONDS),
                };
                (way, line)
            }
            _ => return invalid("set exactly one of `address` and `command`"),
        };
        Ok(Setting {
            value,
            source: Source::File(line),
        })
    }
}

/// Parses a daemon log filter, returning an error message if it is invalid.
pub fn log_filter(text: &str) -> Result<Targets, String> {
    let parts: Vec<&str> = text.split(',').map(str::trim).collect();
    let is_level = |word: &&str| word.is_empty() || word.parse::<LevelFilter>().is_ok();
    // Without this check, any unknown word would be accepted as a module name.
    let mut words = parts
        .iter()
        .filter(|part| !part.contains('=') && !part.starts_with("afield"));
    if let Some(word) = words.find(|word| !is_level(word)) {
        return Err(format!(
            "`{word}` is not a log level: error, warn, info, debug, trace or off, optionally per module (`afield_link=debug`)"
        ));
    }
    parts
        .join(",")
        .parse()
        .map_err(|error: tracing_subscriber::filter::ParseError| format!("`{text}` is not a filter: {error}"))
}

/// Formats a TOML key, quoting it if necessary.
pub fn key_text(key: &str) -> String {
    let is_bare = |byte: u8| byte.is_ascii_alphanumeric() || byte == b'-' || byte == b'_';
    match !key.is_empty() && key.bytes().all(is_bare) {
        true => key.to_owned(),
        false => toml::Value::from(key).to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_name_file_line_and_key() {
        for (text, expected) in [
            (
                "on = 'home'\n\ncolour = 1",
                "3: unknown key `colour`: expected one of on, ",
            ),
            (
                "[agent]\nreader = 1",
                "2: unknown key `agent.reader`: expected one of idle_seconds_max, readers",
            ),
            ("[nodes.a]\ncount = 1", "1: unknown key `nodes`"),
            ("[node.a]\nport = 3", "2: unknown key `node.a.port`"),
            (
                "\non = 3",
                "2: `on`: invalid type: integer `3`, expected a string",
            ),
            ("log = 'a=b=c'", "1: `log`: `a=b=c` is not a filter"),
            ("log = 'info, loud'", "1: `log`: `loud` is not a log level"),
            ("verbose = 'yes'", "1: `verbose`: invalid type"),
            ("# a\n# b\nagent = 3", "3: `agent`: invalid type"),
            ("agent.readers = -1", "1: `agent.readers`: invalid value"),
            (
                "[agent]\n\nreaders = 65",
                "3: `agent.readers`: 65 is not between 1 and 64",
            ),
            (
                "link = { grace_seconds = 0 }",
                "1: `link.grace_seconds`: 0 is not",
            ),
            (
                "[Contents]\nBYTES_MAX = 8",
                "2: `contents.bytes_max`: 8 without a unit",
            ),
            ("ON = 'a'\non = 'b'", "2: `on` is given twice"),
            ("on = 'a'\nON = 'b'", "2: `on` is given twice"),
            ("on =\u{a0}'a'", "1: the line contains a no-break space"),
            ("\non = “a”", "2: the line contains a typographic"),
            (
                "stay = 3",
                "1: `stay`: invalid type: integer `3`, expected a string",
            ),
            ("stay = { a = 1 }", "1: `stay`: invalid type: map"),
            (
                "layers.hide = '/a, /b'",
                r#"1: `layers.hide`: write a list: ["/a", "/b"], or ["/a, /b"] if"#,
            ),
            ("node.a.command = 'ssh a'", "1: `node.a.command`: write a list"),
            ("verbose = Tru", "1: invalid boolean"),
            ("[agent]\n[agent]", "2: `agent` is given twice"),
            ("stay = ['ld',\n3]", "2: `stay`: invalid type"),
            ("[node.a]", "1: `node.a`: set exactly one"),
            ("[node.a]\naddress = 'x'", "2: `node.a.address`: expected HOST"),
            ("[node.a]\naddress = 'x:1'\ncount = 3", "3: `node.a.count`: only"),
            ("[node.a]\ncommand = ['sh']\ncount = 0", "3: `node.a.count`: 0 is"),
            ("[node.a]\ncommand = []", "2: `node.a.command`: expected a"),
            ("\n[node.home]", "2: `node.home`: this name is reserved"),
            ("runtime_dir = 'x'", "1: `runtime_dir`: not an absolute path"),
            ("[contents]\ndirectory = 'x'", "2: `contents.directory`: not an"),
            (
                "own = ['a']\nown = ['b']",
                "2: `own` is given twice: keep one of them, and merge their lists",
            ),
            ("on = 'a'\nverbose =\n", "2: "),
        ] {
            let error = parse(Path::new("c.toml"), text).unwrap_err().to_string();
            assert!(error.starts_with(&format!("c.toml:{expected}")), "{error}");
        }
    }

    #[test]
    fn single_values_and_capitals_are_accepted() {
        let typed = "spread = True\nstay = 'ld'\n[files]\ncache = FALSE\n[layers]\nhide = '/a'\n\
            [node.a]\ncommand = 'sh'\ndirs = '/data:RO'\nrestrict = TRUE\nread = '/b'\n";
        let file = parse(Path::new("c.toml"), typed).unwrap();
        assert_eq!(with_line(typed, file.spread), Some((true, 1)));
        assert_eq!(with_line(typed, file.stay), Some((vec!["ld".to_owned()], 2)));
        assert_eq!(with_line(typed, file.files.cache), Some((false, 4)));
        assert_eq!(file.layers.hide[0].0, Path::new("/a"));
        assert_eq!(file.nodes["a"].value.to_string(), "`sh`");
        assert_eq!(file.node_directories["a"], ["/data:RO"]);
        assert_eq!(file.restricted["a"].read[0].0, Path::new("/b"));
    }

    #[test]
    fn a_whole_file_is_read() {
        let text = "on = 'fast'\nverbose = true\nlog = 'debug'\nruntime_dir = '/run/x'\n[agent]\nreaders = 0x10\n\
            idle_seconds_max = 0\n[node.fast]\naddress = '10.0.0.1:70'\n";
        let file = parse(Path::new("c.toml"), text).unwrap();
        assert_eq!(with_line(text, file.on), Some(("fast".to_owned(), 1)));
        assert_eq!(with_line(text, file.agent.readers), Some((16, 6)));
        assert_eq!(with_line(text, file.agent.idle_seconds_max), Some((0, 7)));
        assert_eq!(file.nodes["fast"].source, Source::File(9));
    }
}
