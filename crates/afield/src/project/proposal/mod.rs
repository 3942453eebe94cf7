//! Proposes the keys of an `afield.toml` from a project's files. None of its code or tools is run.
//!
//! Every project gets a shared container, and `own` names its whole checkout. A volume starts empty, always exists and hides home's
//! files, so it is proposed only for the large [`outputs`] of a known tool. Everything else stays at home, where editors need it.

mod amendment;
mod build_trees;
mod cargo;
mod downloads;
mod editor_outputs;
mod gpus;
mod lock_files;
mod makefile;
mod mypy;
mod outputs;
mod presets;
#[cfg(test)]
mod tests;
mod volumes;

use std::fs::File;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use afield_text::shown_path;
use toml::Spanned;

use super::{NAME, Project, path_of};
use crate::config::PathBase;
use crate::config::node_directories::target_of;
use crate::failure::Failure;

pub use amendment::Amendment;

// `afield init` indents these comments, which then still fit a terminal of 80 columns.
const HEAD: &str = "\
# Options for `afield run` in this directory and below.
# After a change, approve them with `afield init`.
";

const CONTAIN: &str = "
# Run jobs in a container on the node. They use this machine's files, but
# have their own pids, localhost and TMPDIR. With \"project\", all jobs of
# this project share one container. With true, each job gets its own.
contain = \"project\"
";

const VOLUMES: &str = "
# These directories stay on the node. They start empty, and jobs see them
# instead of the ones on this machine.
# `afield node volumes NODE --copy PATH` brings files from them here.
";

const NO_VOLUMES: &str = "
# afield has recognized no build directory, so all files that jobs write
# come to this machine. It knows those of cargo, CMake, Meson, Autoconf, Go,
# Gradle, Maven and mypy. To keep other large outputs on the node:
# volumes = [\"build\"]
";

const OWN: &str = "
# Jobs change these files without waiting for this machine, which makes most
# tools much faster. You can keep editing them and using git. The changes
# arrive a moment late, so you give up this:
# - If a job and a program here claim the same name at the same moment, such
#   as a lock file, the job ends with status 125. So it does if both change
#   a file while the link is down. Both keep their data.
# - Programs that each write a file and then look for the other's may both
#   find nothing, without any error.
# - A job's file may appear with a time a moment in the past, which a
#   running make or a loop around `find -newer` here can miss.
# Remove \".\" if a job coordinates with a program here in such a way.
# A file that you list by itself, such as \"db.sqlite3\", is also locked
# without waiting. Its locks still exclude every other program.
";

const NODE_NETWORK: &str = "
# Let jobs connect to other machines from the node instead of through this
# one, which speeds up downloads. Servers then see the node's address, and
# jobs cannot reach what only this machine can, such as hosts on its VPN.
# node_network = true
";

const PORTS: &str = "
# Make these ports of a job's servers, or \"auto\" for all, reachable at
# localhost on this machine. Other local users can connect to them too.
# publish = [8888]

# Let jobs connect to these localhost ports here, such as a database's.
# home_ports = [5432]
";

/// A path as the file names it, and what it is for.
type Entry = (String, &'static str);

/// Proposed entries of one key.
struct List {
    key: &'static str,
    /// Precedes the key.
    comment: &'static str,
    /// Whole lines, each of which ends with a comma or a comment.
    lines: String,
}

impl List {
    /// Neighbours with the same purpose share a comment.
    fn new(key: &'static str, comment: &'static str, entries: &[Entry]) -> Self {
        let (mut lines, mut previous) = (String::new(), "");
        for (path, purpose) in entries {
            let path = toml::Value::from(path.as_str());
            lines += &match std::mem::replace(&mut previous, purpose) == *purpose {
                true => format!("    {path},\n"),
                false => format!("    {path}, # {purpose}\n"),
            };
        }
        Self { key, comment, lines }
    }

    fn text(&self) -> String {
        match self.lines.is_empty() {
            true => String::new(),
            false => format!("{}{} = [\n{}]\n", self.comment, self.key, self.lines),
        }
    }
}

/// The entries that a project's file lacks.
struct Proposal {
    volumes: List,
    /// Comments on the build directories that are not among the volumes.
    omissions: String,
    copy: List,
    own: List,
    download: List,
    /// A comment with the names that are not in `download`, because they may be private.
    withheld: String,
}

impl Proposal {
    fn new(root: &Path, present: &Project) -> Self {
        let base = PathBase::of_process();
        let locate = |entries: &[Spanned<PathBuf>]| {
            Vec::from_iter(entries.iter().map(|entry| path_of(root, entry.get_ref(), &base)))
        };
        let (volumes, omissions) = volumes::select(root, outputs::find(root), &locate(&present.volumes));
        let copy = editor_outputs::propose(&volumes);
        let volumes = Vec::from_iter(volumes.into_iter().map(|(entry, output)| (entry, output.purpose)));

        let owned = locate(&present.own);
        let mut own = vec![(".".to_owned(), "the whole checkout")];
        own.extend(lock_files::of_project(root));
        own.retain(|(entry, _)| !owned.contains(&path_of(root, entry.as_ref(), &base)));

        let (download, withheld) = downloads::propose(root, present, &path_variable);
        Self {
            download,
            withheld,
            volumes: List::new("volumes", VOLUMES, &volumes),
            omissions,
            copy,
            own: List::new("own", OWN, &own),
        }
    }
}

/// Returns the directory for the file of the project that is built in `directory`.
pub fn root_for(directory: &Path) -> Result<PathBuf, Failure> {
    let root = cargo::workspace(directory).unwrap_or(directory);
    match objection_to_root(root) {
        None => Ok(root.to_owned()),
        Some(what) => Err(failure!(
            "{} {what}, and an {NAME} there would apply to everything below it: run this in a project's directory",
            shown_path(root)
        )),
    }
}

/// Says what a directory is, if it has the caches and locks of unknown programs.
pub fn objection_to_root(root: &Path) -> Option<&'static str> {
    const FOR_ALL_USERS: u32 = libc::S_ISVTX | libc::S_IWOTH;
    let home = target_of("~".as_ref());
    let mode = root.metadata().map_or(0, |status| status.mode());

    [
        (root.parent().is_none(), "is the root directory"),
        (root == home, "is your home directory"),
        (home.starts_with(root), "contains your home directory"),
        (
            mode & FOR_ALL_USERS == FOR_ALL_USERS,
            "is a directory for all users",
        ),
    ]
    .into_iter()
    .find_map(|(applies, what)| applies.then_some(what))
}

/// Returns those of a project's `volumes` in which one of its tools keeps outputs.
pub fn build_directories<'a>(root: &Path, volumes: &'a [PathBuf]) -> Vec<&'a Path> {
    let outputs = output_directories(root);
    let is_build = |volume: &&Path| {
        outputs
            .iter()
            .any(|it| it.starts_with(volume) || volume.starts_with(it))
    };
    volumes.iter().map(PathBuf::as_path).filter(is_build).collect()
}

/// Returns the directories in which the tools of the project at `root` keep their builds.
pub fn output_directories(root: &Path) -> Vec<PathBuf> {
    outputs::find(root)
        .iter()
        .map(|output| target_of(&output.path))
        .collect()
}

/// Returns the Python and conda environments in `root`, or else the active one.
pub fn environments(root: &Path) -> Vec<PathBuf> {
    downloads::environments(root, &path_variable)
}

/// Returns whether cargo would create `directory` for a project's outputs.
pub fn is_cargo_directory(root: &Path, directory: &Path) -> bool {
    let outputs = || cargo::output_directories(root, &path_variable);
    has_any(root, &[cargo::MANIFEST]) && outputs().iter().any(|it| target_of(it) == directory)
}

/// Returns the text of a new file.
pub fn propose(root: &Path) -> String {
    let proposal = Proposal::new(root, &Project::default());
    let volumes = proposal.volumes.text() + &proposal.omissions;
    [
        HEAD,
        CONTAIN,
        gpus::propose(root),
        if volumes.is_empty() { NO_VOLUMES } else { &volumes },
        &proposal.copy.text(),
        &proposal.own.text(),
        &(proposal.download.text() + &proposal.withheld),
        NODE_NETWORK,
        PORTS,
    ]
    .concat()
}

fn has_any(directory: &Path, names: &[&str]) -> bool {
    names.iter().any(|name| directory.join(name).exists())
}

/// A file that cannot be read only goes without a proposal.
fn text_of(path: &Path) -> String {
    // Opening a FIFO would block.
    let file = path
        .is_file()
        .then(|| File::open(path).and_then(afield_text::file::read));
    afield_text::file::decode(&file.and_then(Result::ok).unwrap_or_default())
}

/// Returns the path in a tool's environment variable, unless that is empty.
fn path_variable(name: &str) -> Option<PathBuf> {
    let value = std::env::var_os(name).filter(|value| !value.is_empty());
    value.map(PathBuf::from)
}

/// Returns the subdirectories of `parent` in order, without hidden ones and symbolic links. A directory that cannot be listed has none.
fn subdirectories(parent: &Path) -> Vec<PathBuf> {
    let entries = parent.read_dir().into_iter().flatten().flatten();
    let mut found: Vec<PathBuf> = entries
        .filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir()))
        .filter(|entry| !entry.file_name().as_encoded_bytes().starts_with(b"."))
        .map(|entry| entry.path())
        .collect();
    found.sort();
    found
}

/// Returns `root` and the directories up to three levels below it, the shallowest first. It `enters` only some of them.
fn directories_near(root: &Path, enters: impl Fn(&Path) -> bool) -> Vec<PathBuf> {
    const DEPTH_MAX: usize = 3;

    let (mut all, mut level) = (vec![root.to_owned()], 0..1);
    for _ in 0..DEPTH_MAX {
        let parents = all[level.clone()]
            .iter()
            .filter(|parent| *parent == root || enters(parent));
        let children = Vec::from_iter(parents.flat_map(|parent| subdirectories(parent)));
        all.extend(children);
        level = level.end..all.len();
    }
    all
}
