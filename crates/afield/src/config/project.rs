//! A project's `afield.toml`, and the user's approvals of such files.
//!
//! The file may come from anyone, so a job parses only the very bytes whose hash the user has approved for that path. The
//! approvals are beside the configuration, where no confined job can write.

use std::fs::File;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Component, Path, PathBuf};

use afield_link::secure::files::{self, FileError, OthersAccess};
use serde::Deserialize;
use toml::Spanned;

use super::file::{self, Invalid};
use super::ports::{self, Conflict, Port, Publish, PublishList};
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
    pub contain: bool,
    pub volumes: Vec<Spanned<PathBuf>>,
    pub own: Vec<Spanned<PathBuf>>,
    publish: Option<Spanned<PublishList>>,
    pub home_ports: Vec<Spanned<Port>>,
}

impl Project {
    pub fn published(&self) -> &[Publish] {
        self.publish.as_ref().map_or(&[], |list| &list.get_ref().0)
    }

    fn validate(self) -> Result<Self, Invalid> {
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
        self.validate_ports()?;
        Ok(self)
    }

    fn validate_ports(&self) -> Result<(), Invalid> {
        let publish = self
            .publish
            .as_ref()
            .filter(|_| !self.published().is_empty())
            .map(Spanned::span);
        let home_ports = self.home_ports.first().map(Spanned::span);
        if let Some(span) = publish.clone().or(home_ports.clone()).filter(|_| !self.contain) {
            return Err((span, "only with `contain = true`".to_owned()));
        }

        let at_home = Vec::from_iter(self.home_ports.iter().map(|port| port.get_ref().0));
        ports::check(&Publish::ports(self.published()), &at_home).map_err(|conflict| {
            let span = match conflict {
                Conflict::Published(_) => publish,
                Conflict::Circle(_) | Conflict::AtHome(_) => home_ports,
            };
            (span.unwrap_or_default(), format!("{conflict}: name it only once"))
        })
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
            ("publish = [80]", "1: `publish`: only with"),
            ("publish = [0]", "1: `publish`: invalid value"),
            (
                "contain = true\npublish = [1]\nhome_ports = [1]",
                "3: `home_ports`: port 1 would lead in a circle",
            ),
            ("publish = 'auto'", "1: `publish`: only with"),
            ("publish = 'all'", "1: `publish`: invalid value"),
            ("home_ports = [1,\n'auto']", "2: `home_ports`: invalid value"),
            (
                "contain = true\npublish = [1, '1:2']",
                "2: `publish`: home's port 1 cannot",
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
