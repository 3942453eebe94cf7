//! Finds a repository's directories and index as git does.

use std::env;
use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::io::{self, ErrorKind};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use afield_confine::paths::resolve;

use super::{GitError, at, malformed};

pub const ACROSS_VARIABLE: &str = "GIT_DISCOVERY_ACROSS_FILESYSTEM";
pub const CEILINGS_VARIABLE: &str = "GIT_CEILING_DIRECTORIES";

/// The environment variables that direct git's search. An empty one counts as unset.
#[derive(Debug, Clone, Default)]
pub struct GitVariables {
    across: Option<OsString>,
    ceilings: Option<OsString>,
    directory: Option<OsString>,
    tree: Option<OsString>,
    index: Option<OsString>,
}

impl GitVariables {
    pub fn of_process() -> Self {
        Self::of(|name| env::var_os(name))
    }

    pub fn of(environment: impl Fn(&str) -> Option<OsString>) -> Self {
        let variable = |name| environment(name).filter(|value| !value.is_empty());
        Self {
            across: variable(ACROSS_VARIABLE),
            ceilings: variable(CEILINGS_VARIABLE),
            directory: variable("GIT_DIR"),
            tree: variable("GIT_WORK_TREE"),
            index: variable("GIT_INDEX_FILE"),
        }
    }
}

/// One working tree of a repository.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Repository {
    /// The top of the tree, without symbolic links.
    pub tree: PathBuf,
    /// The tree's `.git`, or the directory to which that points.
    pub directory: PathBuf,
    pub index: PathBuf,
}

/// Returns whether git would end its search in `directory`.
pub fn is_top(directory: &Path) -> bool {
    let marker = directory.join(".git");
    marker.is_file() || marker.join("HEAD").symlink_metadata().is_ok()
}

/// Returns whether `directory` is on another file system than its parent.
pub fn is_boundary(directory: &Path) -> bool {
    let device = |path: &Path| path.metadata().ok().map(|status| status.dev());
    let devices = device(directory).zip(directory.parent().and_then(device));
    devices.is_some_and(|(own, parents)| own != parents)
}

/// Returns the directory in which git would end a successful search from `start`, which need not exist.
pub fn top_above<'a>(start: &'a Path, variables: &GitVariables) -> Option<&'a Path> {
    let is_false = |value: &str| ["0", "false", "no", "off"].contains(&&*value.to_ascii_lowercase());
    let across = variables.across.as_deref().and_then(OsStr::to_str);
    let crosses = across.is_some_and(|value| !is_false(value));

    // The entries after an empty one are taken as they are.
    let (mut ceilings, mut resolves) = (Vec::new(), true);
    for entry in variables.ceilings.iter().flat_map(env::split_paths) {
        resolves &= !entry.as_os_str().is_empty();
        if entry.is_absolute() {
            ceilings.push(if resolves { resolve(&entry).path } else { entry });
        }
    }

    for directory in start.ancestors() {
        if is_top(directory) {
            return Some(directory);
        }
        let is_below_ceiling = ceilings.iter().any(|it| directory.parent() == Some(it));
        if is_below_ceiling || !crosses && is_boundary(directory) {
            break;
        }
    }
    None
}

impl Repository {
    /// Returns the repository of a directory that [is a top](is_top).
    pub fn at(top: &Path) -> Result<Self, GitError> {
        Self::open(&top.join(".git"), top)
    }

    /// Returns the repository that git's variables select in `working`, if any of them is set. Hooks have such variables.
    pub fn selected_by(variables: &GitVariables, working: &Path) -> Result<Option<Self>, GitError> {
        let GitVariables {
            directory,
            tree,
            index,
            ..
        } = variables;
        let mut repository = match directory {
            Some(directory) => Self::open(&working.join(directory), working)?,
            None if tree.is_none() && index.is_none() => return Ok(None),
            None => match top_above(working, variables) {
                Some(top) => Self::at(top)?,
                None => return Ok(None),
            },
        };

        if let Some(tree) = tree {
            repository.tree = resolve(&working.join(tree)).path;
        }
        if let Some(index) = index {
            // git changes to the top of the tree first, if it is within that.
            let is_within = working.starts_with(&repository.tree);
            repository.index = if is_within { &repository.tree } else { working }.join(index);
        }
        Ok(Some(repository))
    }

    /// `tree` applies unless the configuration names another.
    fn open(marker: &Path, tree: &Path) -> Result<Self, GitError> {
        let directory = match marker.is_file() {
            true => {
                let text = read(marker)?;
                let target = text.strip_prefix(b"gitdir: ");
                let target = target.ok_or_else(|| at(marker)(malformed("it names no repository")))?;
                marker.with_file_name(OsStr::from_bytes(target.trim_ascii_end()))
            }
            false => marker.to_owned(),
        };

        // A linked worktree has no `config`, and does not take this key from the shared one.
        let configured = match setting(&directory.join("config.worktree"), "core.worktree")? {
            None => setting(&directory.join("config"), "core.worktree")?,
            found => found,
        };
        let tree = match configured {
            Some(path) => resolve(&directory.join(OsStr::from_bytes(&path))).path,
            None => tree.to_owned(),
        };
        Ok(Self {
            tree,
            index: directory.join("index"),
            directory,
        })
    }

    /// Returns the length of an object's name.
    pub fn hash_bytes(&self) -> Result<usize, GitError> {
        let common = read(&self.directory.join("commondir"))?;
        let common = self.directory.join(OsStr::from_bytes(common.trim_ascii_end()));

        let file = common.join("config");
        match setting(&file, "extensions.objectformat")?.as_deref() {
            None | Some(b"sha1") => Ok(20),
            Some(b"sha256") => Ok(32),
            Some(_) => Err(at(&file)(malformed("afield does not know its object format"))),
        }
    }
}

/// Opens a regular file, or returns `None` if there is nothing at `path`.
pub fn open(path: &Path) -> io::Result<Option<File>> {
    // Opening a FIFO would wait.
    match File::options()
        .read(true)
        .custom_flags(libc::O_NONBLOCK)
        .open(path)
    {
        Ok(file) if file.metadata()?.is_file() => Ok(Some(file)),
        Ok(_) => Err(malformed("it is not a regular file")),
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => Ok(None),
        Err(error) => Err(error),
    }
}

/// Reads a small file. A missing one counts as empty.
fn read(path: &Path) -> Result<Vec<u8>, GitError> {
    let bytes = open(path).and_then(|file| file.map_or(Ok(Vec::new()), afield_text::file::read));
    bytes.map_err(at(path))
}

fn setting(file: &Path, key: &str) -> Result<Option<Vec<u8>>, GitError> {
    let settings = afield_confine::parse_git_configuration(&read(file)?);
    let last = settings.into_iter().rfind(|(name, _)| name == key);
    Ok(last.map(|(_, value)| value))
}
