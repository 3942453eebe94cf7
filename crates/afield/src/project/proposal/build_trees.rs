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

/// The entries that these tools leave at the top of a build tree. The second is also among afield's copies.
const MARKS: [&str; 4] = [
    CMAKE_CACHE,
    "cmake_install.cmake",
    "meson-private",
    "config.status",
];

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
    let mut presets = presets::paths(root);
    let toolchains = trees
        .iter()
        .filter_map(|tree| Some(tree.join(cached(tree, "CMAKE_TOOLCHAIN_FILE")?)));
    presets.inputs.extend(toolchains);
    trees.append(&mut presets.builds);
    trees.retain(|tree| tree != root);

    // Conan puts such files into the build tree.
    let output = |path: PathBuf, purpose| Output {
        input: presets
            .inputs
            .iter()
            .find(|input| input.starts_with(&path))
            .cloned(),
        path,
        purpose,
        has_headers: true,
    };
    let found = |tree: &PathBuf| output(with_siblings(root, tree, &presets.installations), FOUND);
    let usual = root.join("build");
    match trees.is_empty() {
        true if has_any(&usual, &MARKS) => vec![output(usual, FOUND)],
        true => vec![output(usual, ASSUMED)],
        false => Vec::from_iter(trees.iter().map(found)),
    }
}

/// Returns the path in a variable of CMake's cache.
fn cached(tree: &Path, variable: &str) -> Option<PathBuf> {
    let cache = text_of(&tree.join(CMAKE_CACHE));
    let mut entries = cache
        .lines()
        .filter_map(|line| line.strip_prefix(variable)?.strip_prefix(':'));
    let (_, value) = entries.next()?.split_once('=')?;
    (!value.is_empty()).then(|| value.into())
}

/// Returns the source directory for which a build tree was configured.
fn sources_of(tree: &Path) -> Option<PathBuf> {
    cached(tree, "CMAKE_HOME_DIRECTORY").or_else(|| {
        let info: serde_json::Value = serde_json::from_str(&text_of(&tree.join(MESON_INFO))).ok()?;
        Some(info["directories"]["source"].as_str()?.into())
    })
}

/// Returns the highest directory above `tree` in the project that has nothing but build trees, and will get none of the
/// `installations`, or else `tree`. One volume then serves every configuration, and a job can remove each tree.
fn with_siblings(root: &Path, tree: &Path, installations: &[PathBuf]) -> PathBuf {
    let groups = tree.ancestors().skip(1).take_while(|above| {
        let has_results = installations
            .iter()
            .any(|it| it.starts_with(above) && !it.starts_with(tree));
        *above != root && above.starts_with(root) && !has_results && has_only_builds(above)
    });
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
