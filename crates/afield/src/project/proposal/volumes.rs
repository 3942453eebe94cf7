//! Decides which of a project's output directories may be volumes.
//!
//! A comment in the file says why one is left out: it is outside the project, git or Jujutsu tracks files there, a makefile has a
//! rule for it, or it has sources or other inputs.

use std::path::{Path, PathBuf};

use afield_link::resources::DIRECTORIES_MAX;
use afield_text::printable;

use super::outputs::Output;
use super::{build_trees, has_any, makefile};
use crate::config::PathBase;
use crate::config::node_directories::target_of;
use crate::failure::error_text;
use crate::project::file::CACHES;
use crate::project::git::{GitVariables, tracked_in};
use crate::project::{path_of, tracked};

/// The most volumes. A job's options need room for further ones.
pub(super) const ENTRIES_MAX: usize = DIRECTORIES_MAX * 3 / 4;

/// The entries that cargo and Gradle leave in a build directory.
const OTHER_MARKS: [&str; 5] = ["CACHEDIR.TAG", "classes", "intermediates", "reports", "tmp"];

/// Returns the `candidates` that may join the `present` volumes, each with its entry, and a comment on each of the others.
pub(super) fn select(
    root: &Path,
    candidates: Vec<Output>,
    present: &[PathBuf],
) -> (Vec<(String, Output)>, String) {
    let overlap = |one: &Path, other: &Path| one.starts_with(other) || other.starts_with(one);
    let (mut named, mut comments) = (Vec::<(String, Output)>::new(), Vec::new());
    let mut leave_out = |name: &str, why: &str| {
        let comment = printable(&format!("`{name}` is left out of `volumes`: {why}."));
        if !comments.contains(&comment) {
            comments.push(comment);
        }
    };

    let base = PathBase::of_process();
    for output in candidates {
        let Some(entry) = entry_for(root, &output.path) else {
            let why = format!("it is neither below the project nor below {CACHES}");
            leave_out(&target_of(&output.path).to_string_lossy(), &why);
            continue;
        };

        let path = path_of(root, entry.as_ref(), &base);
        let mut taken = present.iter().chain(named.iter().map(|(_, other)| &other.path));
        if taken.any(|other| overlap(other, &path)) {
            continue;
        }
        if present.len() + named.len() >= ENTRIES_MAX {
            leave_out(
                &entry,
                &format!("there are more than {ENTRIES_MAX}. So are any later ones"),
            );
            break;
        }
        named.push((entry, Output { path, ..output }));
    }

    let paths = Vec::from_iter(named.iter().map(|(_, output)| output.path.clone()));
    let found = tracked_in(root, &paths, base.directory(), &GitVariables::of_process());
    let mut chosen = Vec::new();
    for (position, ((entry, output), path)) in named.into_iter().zip(&paths).enumerate() {
        let why = match found.as_ref().map(|found| &found[position]) {
            _ if target_of(path) != *path || path.is_file() => {
                Some("it is a symbolic link or a file".to_owned())
            }
            Err(error) => Some(format!("{} may track files there: {error}", error.tool)),
            Ok(Some(tracked)) => Some(format!("it {}", tracked::describe(tracked, root))),
            Ok(None) => objection(root, &output),
        };
        match why {
            Some(why) => leave_out(&entry, &why),
            None => chosen.push((entry, output)),
        }
    }
    (
        chosen,
        comments.iter().map(|text| format!("\n# {text}\n")).collect(),
    )
}

/// Returns how the file names a directory, if that can be a volume.
fn entry_for(root: &Path, path: &Path) -> Option<String> {
    let below = |path: &Path, base: &Path| {
        let inner = PathBuf::from_iter(path.strip_prefix(base).ok()?.components());
        let is_plain = inner.iter().all(|name| name != "..") && !inner.starts_with("~");
        let inner = inner.into_os_string().into_string().ok()?;
        (is_plain && !inner.is_empty() && printable(&inner) == inner).then_some(inner)
    };

    // A symbolic link in the project is reported as such, and not followed.
    let resolved = target_of(path);
    below(path, root).or_else(|| below(&resolved, root)).or_else(|| {
        let inner = below(&resolved, &target_of(CACHES.as_ref())).filter(|_| !root.starts_with(&resolved))?;
        Some(format!("{CACHES}/{inner}"))
    })
}

fn objection(root: &Path, output: &Output) -> Option<String> {
    let path = &output.path;
    if let Some(input) = &output.input {
        let input = input.strip_prefix(root).unwrap_or(input).display();
        return Some(format!("a volume starts empty, and the build needs {input}"));
    }
    if path.starts_with(root) && path.parent().is_some_and(|parent| !parent.exists()) {
        let why =
            "jobs could not write to its parent, which is missing; create that, and run `afield init` again";
        return Some(why.to_owned());
    }

    for directory in path
        .ancestors()
        .skip(1)
        .take_while(|above| above.starts_with(root))
    {
        let inner = path.strip_prefix(directory).ok()?;
        match makefile::targets(directory) {
            Ok(targets) if !targets.contains(inner) => {}
            Ok(_) => {
                let why = "a Makefile has it as a target, and make would skip that rule, because a volume always exists";
                return Some(why.to_owned());
            }
            Err(error) => return Some(format!("a Makefile cannot be read: {}", error_text(&error))),
        }
    }

    // Some projects keep sources in `build`.
    let may_have_sources = output.has_headers || path.ends_with("build");
    let is_build = build_trees::has_only_builds(path) || has_any(path, &OTHER_MARKS);
    (may_have_sources && !is_build)
        .then(|| "it has files, and does not seem to be a build directory".to_owned())
}
