//! Renames home's programs in a build directory once the volume has newer ones, which would have overwritten them, and the reverse.
//!
//! Home lists its own programs, and asks the node about only those. It leaves out what a build at home needs and might not make
//! again, such as cargo's build scripts and downloaded tools.
//!
//! The files' ctimes decide, since cargo can link an old build to a program's name, and Gradle's cache restores old times.

use std::collections::BTreeSet;
use std::ffi::{OsStr, OsString};
use std::fs::{DirEntry, Metadata};
use std::io::{self, ErrorKind, Read};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use afield_link::copies::{CopyReply, CopyRequest, EntryKind, Listing, OUTDATED, Pattern, Selection};
use afield_text::{printable, shell_word, shown_path};
use rustix::fs::{AtFlags, RenameFlags, linkat, renameat_with, unlinkat};
use rustix::io::Errno;

use super::kinds::{is_among, is_editor_cache};
use super::listing::{Checked, patterns_of, selects};
use super::record::Record;
use super::{Cause, Destination, Source, existing};
use crate::no_follow;

/// Maximum number that follows [`OUTDATED`] if that name is taken.
const NUMBER_MAX: u32 = 10_000;

/// Maximum number of programs in one request.
const ASKED_MAX: usize = 1024;

/// Directories with a build's own tools and dependencies, and the endings of such names.
const PRIVATE: &str = "CMakeFiles _deps vcpkg_installed meson-private node_modules";
const PRIVATE_ENDINGS: [&str; 2] = [".p", "-prefix"];

/// Those of cargo, Maven and Gradle. In a tree of a C compiler, they are named after directories of sources.
const PRIVATE_OUTSIDE_TREES: &str =
    "deps build incremental doc package classes test-classes resources intermediates tmp node dependency";

/// The entries at the top of such a tree.
const TREE_MARKS: &str = "CMakeCache.txt meson-private config.status";

/// The entries at the top of a checkout, a Python environment and Go's cache.
const FOREIGN_MARKS: &str = ".git pyvenv.cfg trim.txt";

/// These spare most files of a build a `stat`.
const OTHER_EXTENSIONS: &str = "o d a h c cpp cmake json txt xml html class rlib rmeta db";

/// A volume that is a build directory.
#[derive(Debug, Clone)]
pub struct BuildDirectory {
    pub target: PathBuf,
    /// The files that `copy` in `afield.toml` keeps up to date there.
    pub copied: Option<Selection>,
}

/// The facts about a node and a repository that decide which programs are outdated.
pub struct Judge<'a> {
    pub source: Source<'a>,
    /// How far the node's clock is ahead.
    pub lead_ms: i64,
    /// Lists the tracked files in a directory, relative to it.
    pub tracked: &'a dyn Fn(&Path) -> io::Result<BTreeSet<PathBuf>>,
}

#[derive(Debug, thiserror::Error)]
enum ProgramError {
    #[error("cannot tell whether home's programs in {} are outdated: {}", shown_path(.0), .1)]
    Unknown(PathBuf, #[source] Cause),
    #[error("{} at home is outdated, and cannot be renamed, so do not run it: {}", shown_path(.0), .1)]
    Kept(PathBuf, #[source] Cause),
}

impl BuildDirectory {
    /// Returns the request for the node's versions of home's programs, or of as many as fit. `None` if home has none.
    pub fn question(&self) -> Option<Selection> {
        // The job's end reports a failure.
        let Ok(programs) = self.programs() else {
            return Some(self.selection(&[]));
        };
        programs.chunks(ASKED_MAX).next().map(|it| self.selection(it))
    }

    /// Renames the outdated programs, and returns the messages for the user. `answered` may spare it a request.
    pub fn retire_programs(
        &self,
        home: Destination,
        judge: &Judge,
        answered: Option<(&Selection, Listing)>,
    ) -> Vec<String> {
        let outdated = match self.outdated(judge, answered) {
            Ok(outdated) => outdated,
            Err(cause) => return vec![self.failure(cause)],
        };

        let (mut renamed, mut failure) = (Vec::new(), None);
        for (member, status) in outdated {
            let path = self.target.join(member);
            match retire(home, &path, &status) {
                Ok(name) => renamed.extend(name.map(|name| (path, name))),
                Err(cause) => {
                    failure = failure.or(Some(printable(&ProgramError::Kept(path, cause).to_string())))
                }
            }
        }
        announcement(&renamed, home.node)
            .into_iter()
            .chain(failure)
            .collect()
    }

    /// Has the node rename its programs of which home has built newer ones, and returns the message for the user. `known_ns` is the
    /// time of the last build for which that has been done.
    pub fn retire_on_node(
        &self,
        home: Destination,
        judge: &Judge,
        known_ns: &mut i128,
    ) -> Result<Option<String>, Cause> {
        let mut built = self.programs()?;
        built.retain(|(_, status)| changed_ns(status) > *known_ns);
        let Some(newest_ns) = built.iter().map(|(_, status)| changed_ns(status)).max() else {
            return Ok(None);
        };
        let copies = Record::peek(&self.target, home.state).copies();
        // A tracked program that a job has checked out arrives at home later than in the volume.
        let tracked = (judge.tracked)(&self.target)?;
        built.retain(|(member, _)| !copies.contains_key(member) && !tracked.contains(member));

        let (lead_ns, mut renamed) = (i128::from(judge.lead_ms) * 1_000_000, Vec::new());
        for programs in built.chunks(ASKED_MAX) {
            let dated = |(member, status): &(PathBuf, _)| (member.into(), changed_ns(status) + lead_ns);
            let request = CopyRequest::Retire {
                target: self.target.clone().into(),
                programs: programs.iter().map(dated).collect(),
            };
            let CopyReply::Retired(names) = (judge.source)(request)? else {
                return Err(Cause::Protocol);
            };
            renamed.extend(
                programs
                    .iter()
                    .filter(|(member, _)| names.iter().any(|name| name == member)),
            );
        }
        *known_ns = newest_ns;

        Ok(renamed.first().map(|(member, _)| {
            printable(&format!(
                "home has a newer build of {}, so the one on {} now ends in {OUTDATED}{}; build it again in a job",
                shell_word(&self.target.join(member)),
                home.node,
                likewise(renamed.len() - 1),
            ))
        }))
    }

    /// Returns the message for a job that has got no answer.
    pub fn failure(&self, cause: Cause) -> String {
        printable(&ProgramError::Unknown(self.target.clone(), cause).to_string())
    }

    fn outdated(
        &self,
        judge: &Judge,
        mut answered: Option<(&Selection, Listing)>,
    ) -> Result<Vec<(PathBuf, Metadata)>, Cause> {
        let mut outdated = Vec::new();
        for programs in self.programs()?.chunks(ASKED_MAX) {
            let (selection, mut listing) = (self.selection(programs), Checked::default());
            match answered.take_if(|(asked, answer)| **asked == selection && answer.is_complete) {
                Some((_, answer)) => listing.add(&selection, answer)?,
                None => listing = Checked::fetch(judge.source, &selection)?,
            }

            let is_outdated = |(member, status): &&(PathBuf, Metadata)| {
                listing.entries.get(member).is_some_and(|entry| {
                    let built_ns = nanoseconds(entry.stamp.changed) - i128::from(judge.lead_ms) * 1_000_000;
                    matches!(entry.kind, EntryKind::File { .. }) && built_ns > changed_ns(status)
                })
            };
            outdated.extend(programs.iter().filter(is_outdated).cloned());
        }

        // Home may have switched to another branch since the job has started.
        if !outdated.is_empty() {
            let tracked = (judge.tracked)(&self.target)?;
            outdated.retain(|(member, _)| !tracked.contains(member));
        }
        Ok(outdated)
    }

    fn selection(&self, programs: &[(PathBuf, Metadata)]) -> Selection {
        let pattern = |(member, _): &(PathBuf, _)| Pattern {
            text: member.into(),
            excludes: false,
        };
        Selection {
            keeps_links: false,
            target: self.target.clone().into(),
            patterns: programs.iter().map(pattern).collect(),
            is_automatic: false,
        }
    }

    /// Lists home's programs in order, by their paths in the volume.
    fn programs(&self) -> io::Result<Vec<(PathBuf, Metadata)>> {
        let copied = self.copied.as_ref().map(patterns_of);
        let (mut programs, mut pending) = (Vec::new(), vec![(PathBuf::new(), false)]);
        while let Some((directory, mut is_in_tree)) = pending.pop() {
            let entries = entries_of(&self.target.join(&directory))?;
            let has = |marks| entries.iter().any(|(name, _)| is_among(Some(name), marks));
            if has(FOREIGN_MARKS) {
                continue;
            }
            is_in_tree |= has(TREE_MARKS);

            for (name, entry) in &entries {
                let member = directory.join(name);
                if name.as_bytes().starts_with(b".") || is_among(member.extension(), OTHER_EXTENSIONS) {
                    continue;
                }
                let Some(status) = existing(entry.metadata())? else {
                    continue;
                };
                if status.is_dir() && !is_private(&member, name, is_in_tree) {
                    pending.push((member, is_in_tree));
                } else if is_program(&self.target, &member, &status, is_in_tree)
                    && !copied.as_ref().is_some_and(|copied| selects(copied, &member))
                {
                    programs.push((member, status));
                }
            }
        }
        programs.sort_by(|(one, _), (other, _)| one.cmp(other));
        Ok(programs)
    }
}

/// A directory that the user cannot list has no program of theirs.
fn entries_of(directory: &Path) -> io::Result<Vec<(OsString, DirEntry)>> {
    use ErrorKind::{NotADirectory, NotFound, PermissionDenied};
    let list = || -> io::Result<_> {
        let named = |entry: DirEntry| (entry.file_name(), entry);
        directory.read_dir()?.map(|entry| entry.map(named)).collect()
    };
    match list() {
        Err(error) if matches!(error.kind(), NotFound | NotADirectory | PermissionDenied) => Ok(Vec::new()),
        entries => entries,
    }
}

fn is_private(member: &Path, name: &OsStr, is_in_tree: bool) -> bool {
    // Presets often name trees such as `out/build/debug`.
    let may_be_tree = name == "build" && member.as_os_str() == name;
    is_among(Some(name), PRIVATE)
        || PRIVATE_ENDINGS
            .iter()
            .any(|it| name.as_bytes().ends_with(it.as_bytes()))
        || !is_in_tree && !may_be_tree && is_among(Some(name), PRIVATE_OUTSIDE_TREES)
        || is_editor_cache(member)
}

fn is_program(volume: &Path, member: &Path, status: &Metadata, is_in_tree: bool) -> bool {
    let name = member.file_name().unwrap_or_default().to_string_lossy();
    if !status.is_file() || name.contains(OUTDATED) {
        return false;
    }
    if name.ends_with(".jar") {
        // Maven's, Gradle's, and those that Gradle's start scripts run.
        let directory = member.parent().and_then(Path::to_str);
        return is_in_tree || matches!(directory, Some("" | "libs")) || member.starts_with("install");
    }

    let is_library = name.ends_with(".so") || name.contains(".so.");
    // cargo links an example's name to such a file.
    let has_hash = name
        .rsplit_once('-')
        .is_some_and(|(_, hash)| hash.len() == 16 && hash.bytes().all(|byte| byte.is_ascii_hexdigit()));
    let is_elf = || {
        let mut magic = [0; 4];
        let read = no_follow::open(&volume.join(member)).and_then(|mut file| file.read_exact(&mut magic));
        read.is_ok() && magic == *b"\x7fELF"
    };
    status.mode() & 0o111 != 0 && !is_library && !has_hash && is_elf()
}

fn nanoseconds((seconds, fraction): (i64, i64)) -> i128 {
    i128::from(seconds) * 1_000_000_000 + i128::from(fraction)
}

fn changed_ns(status: &Metadata) -> i128 {
    nanoseconds((status.ctime(), status.ctime_nsec()))
}

/// Renames a program, unless it has changed since it had this `status`. Returns its new name.
fn retire(home: Destination, path: &Path, status: &Metadata) -> Result<Option<OsString>, Cause> {
    home.check_grant(path, false).map_err(|error| error.cause)?;
    let Some((directory, name)) = existing(no_follow::parent(path))? else {
        return Ok(None);
    };
    // The renaming of another link changes the ctime.
    let version = |status: &Metadata| (status.ino(), status.mtime(), status.mtime_nsec());
    let present = existing(no_follow::pinned(&directory).join(name).symlink_metadata())?;
    if present.is_none_or(|present| version(&present) != version(status)) {
        return Ok(None);
    }

    for number in 1..=NUMBER_MAX {
        let mut new = name.to_owned();
        new.push(OUTDATED);
        if number > 1 {
            new.push(format!("-{number}"));
        }
        let renamed = match renameat_with(&directory, name, &directory, &new, RenameFlags::NOREPLACE) {
            // NFS lacks the flag.
            Err(Errno::INVAL) => linkat(&directory, name, &directory, &new, AtFlags::empty())
                .and_then(|()| unlinkat(&directory, name, AtFlags::empty())),
            renamed => renamed,
        };
        match renamed {
            Err(Errno::EXIST) => {}
            // Another job has been faster.
            Err(Errno::NOENT) => return Ok(None),
            renamed => return Ok(renamed.map(|()| Some(new)).map_err(io::Error::from)?),
        }
    }
    Err(io::Error::from(Errno::EXIST).into())
}

fn likewise(count: usize) -> String {
    match count {
        0 => String::new(),
        count => format!(" (and {count} more likewise)"),
    }
}

fn announcement(renamed: &[(PathBuf, OsString)], node: &str) -> Option<String> {
    let ((path, name), others) = renamed.split_first()?;
    let launcher = match is_among(path.extension(), "jar") {
        true => "java -jar ",
        false => "",
    };
    let (path, name, node) = (
        shell_word(path),
        shell_word(name.as_ref()),
        shell_word(node.as_ref()),
    );
    let others = likewise(others.len());
    Some(printable(&format!(
        "home's {path} is now {name}{others}, because a newer one has been built on {node}; run that with \
         `afield run --on {node} {launcher}{path}`, or bring it home with `afield node volumes {node} --copy {path}`"
    )))
}
