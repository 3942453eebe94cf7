//! A project's `afield.toml`, and the user's approvals of such files.
//!
//! The file may come from anyone, so a job parses only the very bytes whose hash the user has approved for that path. The
//! approvals are beside the configuration, where no confined job can write.

use std::fs::File;
use std::num::NonZeroU16;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Component, Path, PathBuf};

use afield_link::secure::files::{self, FileError, OthersAccess};
use serde::Deserialize;
use toml::Spanned;

use super::file::{self, Invalid};
use super::{ConfigError, Settings, environment};

pub const NAME: &str = "afield.toml";

/// Has the effect of `--no-project`.
pub const IGNORE_VARIABLE: &str = "AFIELD_NO_PROJECT";

/// The only place outside the project where it can have volumes. Go keeps its outputs there.
pub const CACHES: &str = "~/.cache";

const APPROVALS: &str = "approved_projects";

/// The keys of the file. Paths are relative to its directory.
#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields, expecting = "a table")]
pub struct Project {
    #[serde(rename = "contain")]
    pub container: Contain,
    /// Whether that is any container.
    #[serde(skip)]
    pub contain: bool,
    pub volumes: Vec<Spanned<PathBuf>>,
    pub own: Vec<Spanned<PathBuf>>,
    pub publish: Vec<Spanned<NonZeroU16>>,
    pub home_ports: Vec<Spanned<NonZeroU16>>,
}

/// Which container a job gets.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Contain {
    #[default]
    No,
    /// One of its own.
    Job,
    /// The one that the project's jobs share.
    Project,
}

impl<'de> Deserialize<'de> for Contain {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        match toml::Value::deserialize(deserializer)? {
            toml::Value::Boolean(false) => Ok(Self::No),
            toml::Value::Boolean(true) => Ok(Self::Job),
            toml::Value::String(word) if word == "project" => Ok(Self::Project),
            _ => Err(serde::de::Error::custom("expected true, false or \"project\"")),
        }
    }
}

impl Project {
    fn validate(mut self) -> Result<Self, Invalid> {
        self.contain = self.container != Contain::No;
        for (index, entry) in self.volumes.iter().enumerate() {
            let path = entry.get_ref();
            let overlaps = |other: &Spanned<PathBuf>| {
                let [one, other] = [path, other.get_ref()].map(|path| Path::new("/").join(path));
                one.starts_with(&other) || other.starts_with(one)
            };

            let inner = path.strip_prefix(CACHES).unwrap_or(path);
            if !descends(inner) || inner.file_name().is_none() {
                let why = format!(
                    "`{}` must be a relative path below the project, or below {CACHES}",
                    path.display()
                );
                return Err((entry.span(), why));
            }
            if self.volumes[..index].iter().any(overlaps) {
                return Err((
                    entry.span(),
                    format!("`{}` overlaps another volume", path.display()),
                ));
            }
        }

        if let Some(entry) = self.own.iter().find(|entry| !descends(entry.get_ref())) {
            let why = format!(
                "`{}` must be a relative path in the project",
                entry.get_ref().display()
            );
            return Err((entry.span(), why));
        }
        if let Some(port) = self
            .publish
            .first()
            .or(self.home_ports.first())
            .filter(|_| !self.contain)
        {
            return Err((port.span(), "only with `contain`".to_owned()));
        }
        if let Some(port) = self.home_ports.iter().find(|port| self.publish.contains(port)) {
            return Err((port.span(), format!("{} is also in `publish`", port.get_ref())));
        }
        Ok(self)
    }
}

fn descends(path: &Path) -> bool {
    !path.as_os_str().is_empty()
        && !path.starts_with("~")
        && path
            .components()
            .all(|part| matches!(part, Component::Normal(_) | Component::CurDir))
}

pub fn is_ignored() -> Result<bool, ConfigError> {
    Ok(environment::boolean(&|name| std::env::var_os(name), IGNORE_VARIABLE)? == Some(true))
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Approval {
    Missing,
    /// The user has approved other contents.
    Outdated,
    Valid,
}

/// The contents of one project's file.
pub struct ProjectFile {
    /// The project's directory, without symbolic links.
    pub root: PathBuf,
    pub bytes: Vec<u8>,
}

impl ProjectFile {
    /// Reads the nearest file in or above `directory`.
    pub fn find(directory: &Path) -> Result<Option<Self>, ConfigError> {
        let Some(root) = directory.ancestors().find(|above| above.join(NAME).is_file()) else {
            return Ok(None);
        };

        // It may have become a FIFO.
        let path = root.join(NAME);
        let file = File::options()
            .read(true)
            .custom_flags(libc::O_NONBLOCK)
            .open(&path);
        match file.and_then(afield_text::file::read) {
            Ok(bytes) => Ok(Some(Self {
                root: root.into(),
                bytes,
            })),
            Err(source) => Err(ConfigError::Unreadable { path, source }),
        }
    }

    pub fn path(&self) -> PathBuf {
        self.root.join(NAME)
    }

    /// Returns the path for messages.
    pub fn name(&self) -> String {
        afield_text::printable(&self.path().to_string_lossy())
    }

    pub fn text(&self) -> String {
        afield_text::file::decode(&self.bytes)
    }

    pub fn parse(&self) -> Result<Project, ConfigError> {
        file::parse_as(&self.path(), &self.text(), Project::validate)
    }

    pub fn approval(&self, settings: &Settings) -> Result<Approval, FileError> {
        let text = match files::read(&settings.folder.join(APPROVALS), OthersAccess::Read) {
            Err(error) if error.is_missing() => String::new(),
            text => text?,
        };
        Ok(match text.lines().find(|line| self.is_subject_of(line)) {
            Some(line) if line == self.line() => Approval::Valid,
            Some(_) => Approval::Outdated,
            None => Approval::Missing,
        })
    }

    pub fn set_approved(&self, is_approved: bool, settings: &Settings) -> Result<(), FileError> {
        files::change(&settings.folder.join(APPROVALS), |text| {
            let others = text
                .lines()
                .filter(|line| !self.is_subject_of(line))
                .map(str::to_owned);
            let lines = others.chain(is_approved.then(|| self.line()));
            Ok((lines.map(|line| line + "\n").collect(), ()))
        })
    }

    fn escaped_path(&self) -> String {
        self.path().as_os_str().as_bytes().escape_ascii().to_string()
    }

    fn line(&self) -> String {
        format!("{} {}", blake3::hash(&self.bytes), self.escaped_path())
    }

    fn is_subject_of(&self, line: &str) -> bool {
        line.split_once(' ')
            .is_some_and(|(_, path)| path == self.escaped_path())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(bytes: &[u8]) -> Result<Project, ConfigError> {
        ProjectFile {
            root: PathBuf::new(),
            bytes: bytes.into(),
        }
        .parse()
    }

    #[test]
    fn errors_name_line_and_key() {
        for (text, expected) in [
            ("\non = 'big'", "2: unknown key `on`: expected one of contain, "),
            ("volumes = ['a',\n'../b']", "2: `volumes`: `../b` must be"),
            ("volumes = ['/data']", "1: `volumes`: `/data` must be"),
            ("volumes = ['.']", "1: `volumes`: `.` must be"),
            ("volumes = ['~/.ssh']", "1: `volumes`: `~/.ssh` must be"),
            ("volumes = ['~/.cache/']", "1: `volumes`: `~/.cache/` must be"),
            ("volumes = ['a/b', './a']", "1: `volumes`: `./a` overlaps"),
            ("own = ['']", "1: `own`: `` must be"),
            ("own = [“a”]", "1: the line contains a typographic"),
            ("contain = 'job'", "1: `contain`: expected true, false or"),
            ("publish = [80]", "1: `publish`: only with"),
            ("publish = [0]", "1: `publish`: invalid value"),
            (
                "contain = true\npublish = [1]\nhome_ports = [1]",
                "3: `home_ports`: 1 is also",
            ),
        ] {
            let error = parse(text.as_bytes()).unwrap_err().to_string();
            assert!(error.starts_with(&format!("afield.toml:{expected}")), "{error}");
        }
    }

    #[test]
    fn no_accepted_path_leads_upwards() {
        let text =
            "\u{feff}Contain = true\r\nVOLUMES = ['./a/.b', '~/.cache/go']\r\nown = ['.']\npublish = [80]";
        assert_eq!(parse(text.as_bytes()).unwrap().volumes.len(), 2);

        afield_fuzz::run(&[text.as_bytes().to_vec()], |_, bytes| {
            let project = parse(bytes).unwrap_or_default();
            for path in project.volumes.iter().chain(&project.own) {
                let path = path.get_ref().to_str().unwrap();
                assert!(!path.starts_with('/') && path.split('/').all(|name| name != ".."));
            }
        });
    }
}
