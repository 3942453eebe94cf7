//! Finds the build trees of CMake, Meson and Autoconf.
//!
//! An existing tree counts only if it was configured for the project itself. That of a bundled dependency has files that the
//! project's build needs, and would not make again.

use std::path::{Path, PathBuf};

use super::outputs::Output;
use super::{directories_near, has_any, presets, text_of};
use crate::config::node_directories::target_of;

const PROJECTS: [&str; 3] = ["CMakeLists.txt", "meson.build", "configure.ac"];

const CMAKE_CACHE: &str = "CMakeCache.txt";
const MESON_INFO: &str = "meson-info/meson-info.json";

/// The entries that these tools leave at the top of a build tree.
const MARKS: [&str; 3] = [CMAKE_CACHE, "meson-private", "config.status"];

/// How many levels of directories may group build trees.
const GROUP_DEPTH_MAX: usize = 3;

const FOUND: &str = "a build directory; configure it once on each node";
const ASSUMED: &str = "assumed, since afield has found no build directory";

pub(super) fn find(root: &Path) -> Vec<Output> {
    if !has_any(root, &PROJECTS) {
        return Vec::new();
    }

    let enters = |path: &Path| !has_any(path, &MARKS) && !path.ends_with("node_modules");
    let mut trees = directories_near(root, enters);
    trees.retain(|tree| sources_of(tree).is_some_and(|sources| target_of(&sources) == root));
    trees.extend(presets::binary_directories(root));
    trees.retain(|tree| tree != root);

    let output = |path, purpose| Output {
        path,
        purpose,
        has_headers: true,
    };
    let usual = root.join("build");
    match trees.is_empty() {
        true if has_any(&usual, &MARKS) => vec![output(usual, FOUND)],
        true => vec![output(usual, ASSUMED)],
        false => Vec::from_iter(trees.iter().map(|tree| output(with_siblings(root, tree), FOUND))),
    }
}

/// Returns the source directory for which a build tree was configured.
fn sources_of(tree: &Path) -> Option<PathBuf> {
    let cache = text_of(&tree.join(CMAKE_CACHE));
    let mut lines = cache.lines();
    if let Some(sources) = lines.find_map(|line| line.strip_prefix("CMAKE_HOME_DIRECTORY:INTERNAL=")) {
        return Some(sources.into());
    }

    let info: serde_json::Value = serde_json::from_str(&text_of(&tree.join(MESON_INFO))).ok()?;
    Some(info["directories"]["source"].as_str()?.into())
}

/// Returns the highest directory above `tree` in the project that has nothing but build trees, or else `tree`. One volume then serves
/// every configuration, and a job can remove each tree. A missing directory above a volume would also be read-only.
fn with_siblings(root: &Path, tree: &Path) -> PathBuf {
    let groups = tree
        .ancestors()
        .skip(1)
        .take_while(|above| *above != root && above.starts_with(root) && has_only_builds(above));
    groups.last().unwrap_or(tree).to_owned()
}

/// Returns whether `path` is missing, or has no files outside build trees.
pub(super) fn has_only_builds(path: &Path) -> bool {
    has_builds_within(path, GROUP_DEPTH_MAX)
}

fn has_builds_within(path: &Path, depth: usize) -> bool {
    let is_build = |entry: std::io::Result<std::fs::DirEntry>| {
        depth > 0 && entry.is_ok_and(|entry| has_builds_within(&entry.path(), depth - 1))
    };
    match path.read_dir() {
        // A source directory can have these marks too.
        Ok(_) if has_any(path, &MARKS) => !has_any(path, &PROJECTS),
        Ok(mut entries) => entries.all(is_build),
        Err(error) => error.kind() == std::io::ErrorKind::NotFound,
    }
}
