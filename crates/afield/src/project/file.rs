//! A project's `afield.toml`.
//!
//! The file may come from anyone, so a job gets only the options that the user has [approved](super::approvals).

use std::collections::BTreeSet;
use std::fs::File;
use std::io::ErrorKind;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Component, Path, PathBuf};

use afield_archives::normalized_name;
use afield_link::devices::Gpus;
use afield_link::ports::Ports;
use serde::Deserialize;
use toml::Spanned;

use super::Checkout;
use crate::config::file::{self, Invalid};
use crate::config::ports::{self, Conflict, Port, Publish};
use crate::config::{ConfigError, PathBase, environment};

pub const NAME: &str = afield_view::project_file::NAME;

/// Has the effect of `--no-project`.
pub const IGNORE_VARIABLE: &str = "AFIELD_NO_PROJECT";

/// The only place outside the project where it can have volumes. Go keeps its outputs there.
pub(super) const CACHES: &str = "~/.cache";

/// The keys of the file. Paths are relative to its directory.
#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields, expecting = "a table")]
pub struct Project {
    pub contain: Contain,
    pub volumes: Vec<Spanned<PathBuf>>,
    pub copy: Vec<Spanned<String>>,
    pub own: Vec<Spanned<PathBuf>>,
    download: Vec<Spanned<String>>,
    publish: Option<Spanned<Vec<Publish>>>,
    pub home_ports: Vec<Spanned<Port>>,
    pub private_tmp: bool,
    pub node_network: bool,
    pub gpus: ProjectGpus,
}

/// The GPUs that a project's jobs share, if any.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ProjectGpus(pub Option<Gpus>);

impl<'de> Deserialize<'de> for ProjectGpus {
    fn deserialize<D: serde::Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let count = match toml::Value::deserialize(deserializer)? {
            toml::Value::String(word) if word.eq_ignore_ascii_case("all") => {
                return Ok(Self(Some(Gpus::All)));
            }
            value => value.as_integer().and_then(|count| u16::try_from(count).ok()),
        };
        let count =
            count.ok_or_else(|| serde::de::Error::custom("expected \"all\" or a count, which may be 0"))?;
        Ok(Self((count > 0).then_some(Gpus::Count(count))))
    }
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
            toml::Value::String(word) if word.eq_ignore_ascii_case("project") => Ok(Self::Project),
            _ => Err(serde::de::Error::custom("expected true, false or \"project\"")),
        }
    }
}

impl Project {
    pub fn published(&self) -> &[Publish] {
        self.publish.as_ref().map_or(&[], |list| list.get_ref())
    }

    pub fn ports(&self) -> Ports {
        Ports {
            published: Vec::new(),
            on_demand: Publish::ports(self.published()),
            is_automatic: self.published().contains(&Publish::Auto),
            at_home: self.home_ports.iter().map(|port| port.get_ref().0).collect(),
        }
    }

    /// Returns the names in `download` as package indexes spell them.
    pub fn download_names(&self) -> BTreeSet<String> {
        self.download
            .iter()
            .map(|name| normalized_name(name.get_ref()))
            .collect()
    }

    /// Returns whether the files differ only in their comments, their layout, and the order of entries where that means nothing.
    pub fn is_equivalent(&self, other: &Self) -> bool {
        let volumes = |project: &Self| BTreeSet::from_iter(project.volumes.iter().cloned());
        let Self {
            contain,
            private_tmp,
            node_network,
            gpus,
            copy,
            volumes: _,
            own: _,
            download: _,
            publish: _,
            home_ports: _,
        } = self;
        (*contain, *private_tmp, copy) == (other.contain, other.private_tmp, &other.copy)
            && (*gpus, *node_network) == (other.gpus, other.node_network)
            && volumes(self) == volumes(other)
            && self.grants() == other.grants()
    }

    /// Names the entries that end as soon as the user deletes them, because they open a port, reveal a name or give up some exactness.
    pub fn grants(&self) -> BTreeSet<String> {
        let own = self.own.iter().map(|entry| {
            let path = PathBuf::from_iter(entry.get_ref().components());
            format!("`{}` in `own`", path.display())
        });
        let published = self
            .published()
            .iter()
            .map(|entry| format!("`{entry}` in `publish`"));
        let at_home = self
            .home_ports
            .iter()
            .map(|port| format!("`{}` in `home_ports`", port.get_ref().0));
        let names = self
            .download_names()
            .into_iter()
            .map(|name| format!("`{name}` in `download`"));
        own.chain(published).chain(at_home).chain(names).collect()
    }

    /// Removes the [grants](Self::grants) that `other` lacks.
    pub fn retain_grants_of(&mut self, other: &Self) {
        self.own.retain(|entry| other.own.contains(entry));
        let names = other.download_names();
        self.download
            .retain(|name| names.contains(&normalized_name(name.get_ref())));
        self.home_ports.retain(|port| other.home_ports.contains(port));
        if let Some(list) = &mut self.publish {
            list.get_mut().retain(|entry| other.published().contains(entry));
        }
    }

    fn validate(self) -> Result<Self, Invalid> {
        for (index, entry) in self.volumes.iter().enumerate() {
            let (path, shown) = (entry.get_ref(), entry.get_ref().display());
            let overlaps = |other: &Spanned<PathBuf>| {
                let [one, other] = [path, other.get_ref()].map(|path| Path::new("/").join(path));
                one.starts_with(&other) || other.starts_with(one)
            };

            let inner = path.strip_prefix(CACHES).unwrap_or(path);
            if !descends(inner) || inner.file_name().is_none() {
                let why = format!("`{shown}` must be a relative path below the project, or below {CACHES}");
                return Err((entry.span(), why));
            }
            if self.volumes[..index].iter().any(overlaps) {
                return Err((entry.span(), format!("`{shown}` overlaps another volume")));
            }
        }

        super::copy_patterns::validate(&self.copy, &self.volumes)?;
        let is_valid = |path: &Path| match path.strip_prefix("~") {
            Ok(inner) => descends(inner) && inner.file_name().is_some(),
            Err(_) => descends(path),
        };
        if let Some(entry) = self.own.iter().find(|entry| !is_valid(entry.get_ref())) {
            let why = format!(
                "`{}` must be a relative path in the project, or below ~",
                entry.get_ref().display()
            );
            return Err((entry.span(), why));
        }
        if let Some(name) = self.download.iter().find(|name| !is_package_name(name.get_ref())) {
            let why = format!(
                "`{}` must be the name of a Python package, without a version",
                name.get_ref()
            );
            return Err((name.span(), why));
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
        if let Some(span) = publish
            .clone()
            .or(home_ports.clone())
            .filter(|_| self.contain == Contain::No)
        {
            return Err((span, "only with `contain`".to_owned()));
        }

        let Ports {
            on_demand, at_home, ..
        } = self.ports();
        ports::check(&on_demand, &at_home).map_err(|conflict| {
            let span = match conflict {
                Conflict::Published(_) => publish,
                Conflict::Circle(_) | Conflict::AtHome(_) => home_ports,
            };
            (span.unwrap_or_default(), format!("{conflict}: name it only once"))
        })
    }
}

fn is_package_name(text: &str) -> bool {
    const BYTES_MAX: usize = 128;

    let is_allowed = |next: char| next.is_ascii_alphanumeric() || "._-".contains(next);
    text.len() <= BYTES_MAX && text.chars().all(is_allowed) && !normalized_name(text).is_empty()
}

fn descends(path: &Path) -> bool {
    !path.as_os_str().is_empty()
        && !path.starts_with("~")
        && path
            .components()
            .all(|part| matches!(part, Component::Normal(_) | Component::CurDir))
}

/// Returns the absolute path of an entry in the file of the project in `root`. It follows only a symbolic link directly in `~`, such
/// as `~/.cache`, which is the user's. Any other may have come with a repository.
pub fn path_of(root: &Path, entry: &Path, base: &PathBase) -> PathBuf {
    let mut names = entry.iter();
    match (names.next(), names.next()) {
        (Some(home), Some(first)) if home == "~" => {
            let mut path = base.target_of(&Path::new(home).join(first));
            path.extend(names);
            path
        }
        _ => root.join(entry),
    }
}

pub(super) fn has_file(directory: &Path) -> bool {
    directory.join(NAME).is_file()
}

/// Returns the places of the projects that may contain `directory`, the nearest first. They end at the top of a linked worktree, since
/// the paths of a file above that would not be the worktree's.
pub(super) fn directories_above(directory: &Path) -> impl Iterator<Item = &Path> {
    let is_worktree = |above: &Path| Checkout::at(above).is_some_and(|it| it.is_linked());
    std::iter::successors(Some(directory), move |below| {
        below.parent().filter(|_| !is_worktree(below))
    })
}

pub fn is_ignored() -> Result<bool, ConfigError> {
    Ok(environment::boolean(&|name| std::env::var_os(name), IGNORE_VARIABLE)? == Some(true))
}

/// The contents of one project's file.
pub struct ProjectFile {
    /// The project's directory, without symbolic links.
    pub root: PathBuf,
    pub bytes: Vec<u8>,
}

impl ProjectFile {
    /// Reads the nearest file in or [above](directories_above) `directory`.
    pub fn find(directory: &Path) -> Result<Option<Self>, ConfigError> {
        Self::find_below(directory, None)
    }

    /// Like [`find`](Self::find), but the search ends before `limit`.
    pub fn find_below(directory: &Path, limit: Option<&Path>) -> Result<Option<Self>, ConfigError> {
        let mut places = directories_above(directory).take_while(|above| Some(*above) != limit);
        places.find(|above| has_file(above)).map(Self::read).transpose()
    }

    /// For a `directory` that has no file, reads the one that it would have in the main checkout. Also returns the directory in
    /// which its linked worktree lacks that file.
    pub fn of_main_checkout(directory: &Path) -> Result<Option<(Self, PathBuf)>, ConfigError> {
        let roots = Checkout::containing(directory)
            .filter(Checkout::is_linked)
            .and_then(|own| {
                let main = own.main()?;
                let mut pairs = directory
                    .ancestors()
                    .map_while(|above| Some((own.translate(above, &main)?, above)));
                pairs.find(|(there, _)| has_file(there))
            });
        roots
            .map(|(there, here)| Ok((Self::read(&there)?, here.into())))
            .transpose()
    }

    /// For a `directory` that has no file, returns one that the user may expect to apply: the main checkout's, or one above the
    /// linked worktree.
    pub fn outside_worktree(directory: &Path) -> Result<Option<Self>, ConfigError> {
        match Self::of_main_checkout(directory)? {
            Some((file, _)) => Ok(Some(file)),
            None => directory
                .ancestors()
                .find(|above| has_file(above))
                .map(Self::read)
                .transpose(),
        }
    }

    pub(super) fn read(root: &Path) -> Result<Self, ConfigError> {
        // It may have become a FIFO.
        let path = root.join(NAME);
        let file = File::options()
            .read(true)
            .custom_flags(libc::O_NONBLOCK)
            .open(&path);
        match file.and_then(afield_text::file::read) {
            Ok(bytes) => Ok(Self {
                root: root.into(),
                bytes,
            }),
            Err(source) => Err(ConfigError::Unreadable { path, source }),
        }
    }

    pub fn path(&self) -> PathBuf {
        self.root.join(NAME)
    }

    /// Returns the absolute path of an entry, which need not exist, if jobs use it. The approval does not cover symbolic links, which
    /// a `git pull` can add.
    pub fn locate(&self, entry: &Path, may_be_file: bool, base: &PathBase) -> Option<PathBuf> {
        let path = path_of(&self.root, entry, base);
        let is_usable = path.metadata().map_or_else(
            |error| error.kind() == ErrorKind::NotFound,
            |file| file.is_dir() || may_be_file && file.is_file(),
        );
        Some(base.target_of(&path)).filter(|target| *target == path && is_usable)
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
            ("copy = ['a/*.h']", "1: `copy`: `a/*.h` must begin with"),
            ("volumes = ['a']\ncopy = ['!a/../b']", "2: `copy`: `!a/../b` must"),
            ("volumes = ['a']\ncopy = ['/a/b']", "2: `copy`: `/a/b` must"),
            ("own = ['']", "1: `own`: `` must be"),
            ("download = ['a==1']", "1: `download`: `a==1` must be the name"),
            ("download = ['a',\n'-']", "2: `download`: `-` must be the name"),
            ("own = ['~']", "1: `own`: `~` must be"),
            ("own = ['~/.']", "1: `own`: `~/.` must be"),
            ("own = ['~/a/../..']", "1: `own`: `~/a/../..` must be"),
            ("own = ['/etc']", "1: `own`: `/etc` must be"),
            ("own = [“a”]", "1: the line contains a typographic"),
            ("contain = 'job'", "1: `contain`: expected true, false or"),
            ("gpus = -1", "1: `gpus`: expected \"all\" or a count"),
            ("gpus = 'any'", "1: `gpus`: expected \"all\" or a count"),
            ("publish = [80]", "1: `publish`: only with"),
            ("publish = [0]", "1: `publish`: invalid value"),
            (
                "contain = true\npublish = [1]\nhome_ports = [1]",
                "3: `home_ports`: port 1 would be forwarded both to the job and back to this machine",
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
    fn single_values_and_capitals_mean_the_same() {
        let typed = "contain = 'Project'\ngpus = 'ALL'\nvolumes = 'a'\ncopy = 'a/b'\nown = '.'\n\
            publish = 80\nhome_ports = '1:2'\ndownload = 'six'\nprivate_tmp = True";
        let strict = "contain = 'project'\ngpus = 'all'\nvolumes = ['a']\ncopy = ['a/b']\nown = ['.']\n\
            publish = [80]\nhome_ports = ['1:2']\ndownload = ['six']\nprivate_tmp = true";
        let [typed, strict] = [typed, strict].map(|text| parse(text.as_bytes()).unwrap());
        assert!(typed.is_equivalent(&strict));
    }

    #[test]
    fn no_accepted_path_leads_upwards() {
        let text = "\u{feff}Contain = true\r\nVOLUMES = ['./a/.b', '~/.cache/go']\r\nown = ['.', '~/.a/b']\npublish = [80]";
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
