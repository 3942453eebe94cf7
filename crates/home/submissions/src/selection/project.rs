//! Selects the project's own files.
//!
//! | the directory is | its files that go |
//! |---|---|
//! | in a git checkout | tracked ones, and those that git does not ignore, unless they look like a secret |
//! | otherwise, one with an `afield.toml` | all but those that are hidden, private, or named like a secret |
//! | any other | the sources of programs |
//!
//! Compiled code goes even if it is ignored, so that a later build does not reach the job. So do pytest's records. Large untracked files and directories stay.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::LazyLock;

use afield_file_service::files::{is_compiled, is_sensitive, is_source};
use afield_git::repository::{self, GitVariables, Repository};
use afield_link::contents::is_private_mode;
use afield_patterns::IGNORE_FILE;
use afield_snapshot::{BYTECODE, Entry, Kind};
use ignore::gitignore::{Gitignore, GitignoreBuilder};

use super::{Omission, Selection, software};
use crate::Result;
use crate::scan::Need;

pub(super) const SOURCES: &str = "sources";

/// An untracked file or directory is large if it exceeds one of these. The size takes 13 s to upload at 20 Mbit/s.
const LARGE_BYTES: u64 = 32 << 20;
const LARGE_ENTRIES: usize = 8192;

/// Maximum size of all untracked files that are sent.
const UNTRACKED_BYTES_MAX: u64 = 256 << 20;

/// The size of a snapshot, in entries, from which the directories that stay at home are no longer listed.
const LISTED_ENTRIES_MAX: usize = 200_000;

/// Maximum size of a repository's objects that are sent. A job that needs others asks for them.
const OBJECT_BYTES_MAX: u64 = 64 << 20;

/// The names of the tests that have run and failed. pytest reads whichever of these files the day's runs have left, so a job's
/// earlier misses do not predict them. Plugins keep their values, which may be tokens, in other directories.
const TEST_RECORDS: &str = ".pytest_cache/v/cache";

/// The entries of a repository's directory that `git status`, `diff` and `describe` do not read.
const UNREAD_BY_GIT: [&str; 6] = ["objects", "hooks", "logs", "lfs", "modules", "worktrees"];

#[derive(Clone, Copy, PartialEq, Eq)]
enum Rule {
    Unignored,
    Public,
    Sources,
}

#[derive(Clone, Copy)]
struct Place {
    rule: Rule,
    /// Whether an untracked directory above has been measured, and with which result.
    is_surveyed: bool,
    is_large: bool,
    is_ignored: bool,
}

/// The ignore files that apply in a directory, outermost first.
type Ignores = Vec<Gitignore>;

fn matcher(directory: &Path, file: &Path) -> Option<Gitignore> {
    let mut builder = GitignoreBuilder::new(directory);
    let text = repository::open(file).ok()??;
    let text = afield_text::file::read(text).ok()?;
    for line in String::from_utf8_lossy(&text)
        .trim_start_matches('\u{feff}')
        .lines()
    {
        // git too gives an invalid pattern no effect.
        if let Err(error) = builder.add_line(None, line) {
            tracing::debug!("{}: {error}", file.display());
        }
    }
    builder.build().ok()
}

fn is_ignored(ignores: &Ignores, path: &Path, is_directory: bool) -> bool {
    let mut verdicts = ignores.iter().rev().map(|it| it.matched(path, is_directory));
    verdicts.find(|it| !it.is_none()).is_some_and(|it| it.is_ignore())
}

impl Selection<'_> {
    /// Returns the top of the checkout that has `directory`. One that has the user's whole directory holds their settings, and is no project.
    fn checkout_of(&self, directory: &Path) -> Option<PathBuf> {
        let top = repository::top_above(directory, &GitVariables::default())?;
        (!self.request.home.starts_with(top)).then(|| top.to_owned())
    }

    pub(super) fn add_project(&mut self) -> Result<()> {
        let request = self.request;
        match self.checkout_of(&request.project) {
            Some(top) => self.add_sources(&top),
            None if request.is_declared && !request.home.starts_with(&request.project) => {
                self.begin(&request.project, Rule::Public, Vec::new())
            }
            None => self.add_sources(&request.project),
        }
    }

    /// Adds a directory of sources, such as that of an editable installation.
    pub(super) fn add_sources(&mut self, directory: &Path) -> Result<()> {
        let Some(directory) = self.scan.add_listing(directory) else {
            return Ok(());
        };
        let Some(top) = self
            .checkout_of(&directory)
            .filter(|_| !self.visited.contains(&(directory.clone(), SOURCES)))
        else {
            return self.begin(&directory, Rule::Sources, Vec::new());
        };

        let mut ignores = Vec::new();
        let above = Vec::from_iter(
            directory
                .ancestors()
                .skip(1)
                .take_while(|it| it.starts_with(&top)),
        );
        for outer in above.into_iter().rev() {
            if outer == top {
                ignores = self.add_repository(&top, false)?;
            }
            ignores.extend(matcher(outer, &outer.join(IGNORE_FILE)));
        }
        self.begin(&directory, Rule::Unignored, ignores)
    }

    fn begin(&mut self, top: &Path, rule: Rule, mut ignores: Ignores) -> Result<()> {
        let place = Place {
            rule,
            is_surveyed: false,
            is_large: false,
            is_ignored: false,
        };
        self.scan.add_listing(top);
        self.walk(top, place, &mut ignores)
    }

    /// Notes the tracked files of the checkout at `top`, and returns its outermost ignore files. With `sends`, git will work in it.
    fn add_repository(&mut self, top: &Path, sends: bool) -> Result<Ignores> {
        static GLOBAL: LazyLock<Option<PathBuf>> = LazyLock::new(ignore::gitignore::gitconfig_excludes_path);

        let repository = Repository::at(top)?;
        afield_git::index::list(&repository, |name, _| {
            let path = top.join(OsStr::from_bytes(name));
            for above in path.ancestors().take_while(|it| it.starts_with(top)) {
                if !self.tracked.insert(above.to_owned()) {
                    break;
                }
            }
        })?;

        let common = std::fs::read(repository.directory.join("commondir")).unwrap_or_default();
        let common = repository
            .directory
            .join(OsStr::from_bytes(common.trim_ascii_end()));
        if sends {
            self.scan.add_file(&top.join(".git"), Need::First);
            [&repository.directory, &common]
                .into_iter()
                .for_each(|it| self.add_git_directory(it));
        }
        let files = GLOBAL.iter().cloned().chain([common.join("info/exclude")]);
        Ok(files.filter_map(|file| matcher(top, &file)).collect())
    }

    fn add_git_directory(&mut self, directory: &Path) {
        let Some(directory) = self
            .scan
            .add_listing(directory)
            .filter(|it| !self.repositories.contains(it))
        else {
            return;
        };
        for (path, entry) in self.scan.children(&directory) {
            let (files, need) = match path.file_name().unwrap_or_default() {
                name if name == "objects" => (self.scan.survey(&path, LARGE_ENTRIES).0, Need::Soon),
                name if UNREAD_BY_GIT.iter().any(|it| name == *it) => continue,
                name if name == "config" && has_credentials(&path) => continue,
                _ if entry.is_directory() => (self.scan.survey(&path, LARGE_ENTRIES).0, Need::First),
                _ => (vec![(path, entry)], Need::First),
            };

            // The loose objects are the latest, and no pack can be searched without its index.
            let (mut files, mut bytes) = (files, 0);
            files.sort_by_key(|(path, entry)| (path.extension() == Some("pack".as_ref()), entry.stamp.size));
            for (path, entry) in files {
                bytes += entry.stamp.size;
                if bytes <= OBJECT_BYTES_MAX {
                    self.scan.mark(&path, need);
                }
            }
        }
        self.repositories.push(directory);
    }

    fn walk(&mut self, directory: &Path, mut place: Place, outer: &mut Ignores) -> Result<()> {
        if !self.visited.insert((directory.to_owned(), SOURCES)) {
            return Ok(());
        }
        if self.tracked.contains(directory) {
            self.scan.complete(directory);
        }

        let (children, mut own) = (self.scan.children(directory), None);
        let has = |name: &str| children.iter().any(|(path, _)| path.ends_with(name));
        let is_wide = self.request.home.starts_with(directory) || directory == std::env::temp_dir();
        if has(".git") && repository::is_top(directory) && !is_wide {
            own = Some(self.add_repository(directory, true)?);
            (place.rule, place.is_ignored) = (Rule::Unignored, false);
        }
        let ignores = own.as_mut().unwrap_or(outer);
        let depth = ignores.len();
        ignores.extend(
            has(IGNORE_FILE)
                .then(|| matcher(directory, &directory.join(IGNORE_FILE)))
                .flatten(),
        );

        let is_private = self
            .scan
            .item(directory)
            .is_some_and(|it| is_private_mode(it.entry.mode));
        for (path, entry) in children.iter().filter(|(path, _)| !path.ends_with(".git")) {
            let mut place = place;
            place.is_ignored = place.is_ignored
                || is_ignored(ignores, path, entry.is_directory())
                || looks_secret(path, entry, is_private, place.rule);

            match entry.kind {
                // Python compiles the sources again. Home's bytecode would be a miss, and has their secrets.
                Kind::Directory { .. } if path.ends_with(BYTECODE) => self.scan.omit(path),
                Kind::Directory { .. } if is_wide => {}
                Kind::Directory { .. } => self.add_subdirectory(path, place, ignores)?,
                Kind::File(_) => self.add_project_file(path, entry, place),
                Kind::Link(_) => self.add_link(path),
            }
        }
        ignores.truncate(depth);
        Ok(())
    }

    fn add_link(&mut self, path: &Path) {
        if let Some((real, _)) = self
            .scan
            .resolve(path)
            .filter(|(_, target)| target.is_directory())
            && !real.starts_with(&self.request.project)
        {
            self.leave(&real);
        }
    }

    fn add_project_file(&mut self, path: &Path, entry: &Entry, place: Place) {
        let bytes = entry.stamp.size;
        let is_program =
            || is_source(path) && !place.is_ignored || path.ends_with("_version.py") || is_compiled(path);
        if self.tracked.contains(path) || bytes <= super::WHOLE_BYTES_MAX && is_program() {
            return self.scan.mark(path, Need::First);
        }

        let fits = bytes <= LARGE_BYTES && self.untracked_bytes + bytes <= UNTRACKED_BYTES_MAX;
        if fits && !place.is_ignored && !place.is_large && place.rule != Rule::Sources {
            self.untracked_bytes += bytes;
            self.scan.mark(path, Need::First);
        } else if bytes > LARGE_BYTES && !place.is_large {
            self.omit(path, bytes, false);
        }
    }

    fn add_subdirectory(&mut self, path: &Path, mut place: Place, ignores: &mut Ignores) -> Result<()> {
        if !self.tracked.contains(path) {
            if software::is_environment(path) {
                return Ok(());
            }
            if place.is_ignored {
                let files = self.leave(path);
                let is_needed = |path: &Path| {
                    path.parent().is_some_and(|it| it.ends_with(TEST_RECORDS)) || is_compiled(path)
                };
                let needed = Vec::from_iter(
                    files
                        .iter()
                        .filter(|(path, it)| it.kind == Kind::File(None) && is_needed(path)),
                );
                if needed.iter().map(|(_, it)| it.stamp.size).sum::<u64>() <= LARGE_BYTES {
                    needed
                        .iter()
                        .for_each(|(path, _)| self.scan.mark(path, Need::First));
                }
                return Ok(());
            }

            if !place.is_surveyed {
                let count = self.omissions.len();
                self.leave(path);
                (place.is_surveyed, place.is_large) = (true, self.omissions.len() > count);
            }
            // Of a large directory, only the listed part is searched for sources.
            if !self.scan.directories.contains_key(path.as_os_str()) {
                return Ok(());
            }
        }
        self.scan.mark(path, Need::Soon);
        self.walk(path, place, ignores)
    }

    fn entries_left(&self) -> usize {
        if self.scan.count < LISTED_ENTRIES_MAX {
            LARGE_ENTRIES
        } else {
            0
        }
    }

    /// Lists a directory whose files may stay at home, and notes if it is large. Returns those files.
    pub(super) fn leave(&mut self, path: &Path) -> Vec<(PathBuf, Entry)> {
        let (mut files, is_whole) = self.scan.survey(path, self.entries_left());
        let is_hidden = path
            .file_name()
            .is_some_and(|name| name.as_bytes().starts_with(b"."));
        for parent in files.iter().filter_map(|(path, _)| path.parent()) {
            if parent.ends_with(BYTECODE) && parent.starts_with(&self.request.project) {
                self.scan.omit(parent);
            }
            // Editors and test runners change their caches all day.
            let busy = parent
                .ancestors()
                .take_while(|it| is_hidden && it.starts_with(path));
            busy.for_each(|it| self.scan.directory(it).is_busy = true);
        }
        files.retain(|(path, _)| !path.parent().is_some_and(|it| it.ends_with(BYTECODE)));

        let bytes = files.iter().map(|(_, it)| it.stamp.size).sum();
        if !is_whole || bytes > LARGE_BYTES {
            self.omit(path, bytes, !is_whole);
        }
        files
    }

    pub(super) fn omit(&mut self, path: &Path, bytes: u64, is_estimate: bool) {
        self.omissions.push(Omission {
            path: path.to_owned(),
            bytes,
            is_estimate,
        });
    }
}

/// Returns whether an untracked file is treated as ignored. In a checkout, that is only one which the user has probably forgotten to ignore.
fn looks_secret(path: &Path, entry: &Entry, is_in_private_directory: bool, rule: Rule) -> bool {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    let is_named = match name.strip_prefix('.') {
        _ if name.contains("tokeniz") => false,
        _ if rule != Rule::Unignored => is_sensitive(path),
        Some(rest) => rest.starts_with("env") || rest.ends_with("rc") || is_sensitive(rest.as_ref()),
        None => is_sensitive(path) && !is_code(path) && !entry.is_directory(),
    };
    is_named || is_private_mode(entry.mode) && !is_in_private_directory
}

/// Unlike [`is_source`], this includes names such as `config.h`.
pub(super) fn is_code(path: &Path) -> bool {
    path.extension()
        .is_some_and(|suffix| is_source(&Path::new("x").with_extension(suffix)))
}

/// Returns whether git's configuration may have a password, as in the address of a remote.
fn has_credentials(config: &Path) -> bool {
    let text = String::from_utf8_lossy(&std::fs::read(config).unwrap_or_default()).to_lowercase();
    let is_secret = |line: &str| {
        line.contains("http") && line.contains('@')
            || ["extraheader", "password", "token"]
                .iter()
                .any(|it| line.contains(it))
    };
    text.lines().any(is_secret)
}
