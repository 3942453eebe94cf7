//! Disables the repositories, hooks and configuration that a jailed job has created at home.
//!
//! Mounts protect those that exist, but neither a mount nor Landlock can forbid a name in a writable
//! directory. They are renamed rather than removed, because the user may have created them meanwhile.

use std::ffi::OsString;
use std::io;
use std::path::{Path, PathBuf};

use afield_view::{Access, Guard, Role, View};
use rustix::fs::{self, CWD, Mode, OFlags, ResolveFlags};

use crate::grant::{Origin, searched_trees};
use crate::repositories::search::{Found, search};

/// The state of a job's writable trees before its first program runs.
pub(super) struct Quarantine {
    view: View,
    trees: Vec<PathBuf>,
    before: Found,
    /// Settings that a configuration names, but that do not exist.
    missing: Vec<PathBuf>,
}

fn exists(path: &Path) -> bool {
    path.symlink_metadata().is_ok()
}

impl Quarantine {
    /// Returns `None` if the job may write hooks.
    pub fn begin(view: &View) -> Option<Self> {
        let grant = view
            .restrictions
            .iter()
            .find(|grant| grant.repositories.is_some())?;
        let trees = searched_trees(&grant.rules, &Origin::of_process(std::process::id()));

        let guard = Guard::new(view.clone(), |_, _| {});
        let can_be_created = |path: &&Path| {
            let nearest = path.ancestors().find(|path| exists(path));
            nearest.is_some_and(|nearest| nearest != *path && guard.access(nearest) == Access::Write)
        };
        let settings = view.repositories().flat_map(|roles| roles.below(Path::new("/")));

        Some(Self {
            view: view.clone(),
            before: search(&trees, |_, _| {}),
            missing: settings.filter(can_be_created).map(Path::to_owned).collect(),
            trees,
        })
    }

    /// Renames what is new, and returns a message for each.
    pub fn finish(self, node: &str) -> Vec<String> {
        let after = search(&self.trees, |_, _| {});
        let mut new = &after.markers - &self.before.markers;
        for path in &self.missing {
            let link = path.ancestors().filter(|path| path.is_symlink()).last();
            new.extend(link.or(exists(path).then_some(path)).map(Path::to_owned));
        }
        new.retain(|path| {
            !self
                .view
                .repositories()
                .all(|roles| matches!(roles.role(path), Some((Role::Allowed, _))))
        });

        // Entries come before their directory, whose renaming changes their paths.
        let renamed = new.iter().rev().map(|path| {
            let outcome = match disable(path) {
                Ok(name) => format!("it is now called {name:?}"),
                Err(error) => format!("remove it, because it cannot be renamed ({})", error.kind()),
            };
            format!(
                "{path:?} configures a repository and may come from restricted node {node}: {outcome}; to allow \
                 such files, set `hooks = true` in [node.{node}]"
            )
        });
        let unreadable = after.unreadable.difference(&self.before.unreadable).map(|path| {
            format!("{path:?} cannot be read; check that restricted node {node} has left no repository in it")
        });
        renamed.chain(unreadable).collect()
    }
}

/// Gives `path` an unused name, and returns that name.
fn disable(path: &Path) -> io::Result<OsString> {
    let (parent, name) = path
        .parent()
        .zip(path.file_name())
        .ok_or(io::ErrorKind::InvalidInput)?;
    let flags = OFlags::DIRECTORY | OFlags::CLOEXEC;
    // A remaining process of the job could replace a directory by a link out of the jail.
    let directory = fs::openat2(CWD, parent, flags, Mode::empty(), ResolveFlags::NO_SYMLINKS)?;
    let mut new = name.to_owned();
    new.push(format!(".untrusted-{:08x}", fastrand::u32(..)));

    let mode = Mode::from_raw_mode(fs::fstat(&directory)?.st_mode);
    if !mode.contains(Mode::WUSR) {
        fs::fchmod(&directory, mode | Mode::WUSR)?;
    }
    fs::renameat(&directory, name, &directory, &new)?;

    // A renamed `.git` would still be a bare repository.
    let (renamed, flags) = (
        parent.join(&new),
        OFlags::PATH | OFlags::NOFOLLOW | OFlags::CLOEXEC,
    );
    let head = renamed.join("HEAD");
    if name != "HEAD" && fs::openat2(CWD, &head, flags, Mode::empty(), ResolveFlags::NO_SYMLINKS).is_ok() {
        disable(&head)?;
    }
    Ok(new)
}
