//! Finds a cargo package's workspace, and the directories in which cargo builds it.

use std::path::{Path, PathBuf};

use toml::{Table, Value};

use super::text_of;
use crate::config::node_directories::target_of;

pub(super) const MANIFEST: &str = "Cargo.toml";

/// How deeply configuration files may include others.
const INCLUDE_DEPTH_MAX: usize = 4;
/// Limits hostile files that include each other many times.
const FILES_MAX: usize = 64;

/// Returns the root of the workspace that has the package in `directory` as a member.
pub(super) fn workspace(directory: &Path) -> Option<&Path> {
    let own = directory.join(MANIFEST).is_file().then(|| manifest(directory))?;
    if own.contains_key("workspace") {
        return None;
    }

    let named = own
        .get("package")
        .and_then(|package| package.get("workspace")?.as_str());
    if let Some(root) = named.map(|path| target_of(&directory.join(path))) {
        // The file of any other directory would not apply to the package.
        return directory.ancestors().find(|above| *above == root);
    }

    directory.ancestors().skip(1).find(|above| {
        manifest(above).get("workspace").is_some_and(|workspace| {
            let lists = |key| {
                let entries = workspace.get(key).and_then(Value::as_array).into_iter().flatten();
                (entries.filter_map(Value::as_str)).any(|entry| directory.starts_with(above.join(entry)))
            };
            lists("members") || !lists("exclude")
        })
    })
}

/// Returns the directory for results, and that for intermediate files if it is set separately.
pub(super) fn output_directories(root: &Path, variable: &dyn Fn(&str) -> Option<PathBuf>) -> Vec<PathBuf> {
    let cargo_home = variable("CARGO_HOME").unwrap_or_else(|| target_of("~/.cargo".as_ref()));
    let mut files = Vec::new();
    for directory in root
        .ancestors()
        .map(|above| above.join(".cargo"))
        .chain([cargo_home.clone()])
    {
        let names = ["config", "config.toml"].map(|name| directory.join(name));
        if let Some(path) = names.into_iter().find(|path| path.is_file()) {
            add_configuration(path, INCLUDE_DEPTH_MAX, &mut files);
        }
    }

    // Returns a value, and the directory to which it is relative.
    let setting = |variables: &[&str], key: &str| {
        let given = variables.iter().find_map(|name| variable(name));
        given.map(|value| (value, root)).or_else(|| {
            files.iter().find_map(|(path, table)| {
                let value = table.get("build")?.get(key)?.as_str()?;
                Some((value.into(), path.parent()?.parent()?))
            })
        })
    };

    let target = setting(&["CARGO_TARGET_DIR", "CARGO_BUILD_TARGET_DIR"], "target-dir");
    let target = target.map_or_else(|| root.join("target"), |(value, base)| base.join(value));
    let intermediate = setting(&["CARGO_BUILD_BUILD_DIR"], "build-dir").and_then(|(value, base)| {
        // All projects then share the directory above the hash.
        let template = value.to_str()?.split("{workspace-path-hash}").next()?;
        let path = template
            .replace("{workspace-root}", root.to_str()?)
            .replace("{cargo-cache-home}", cargo_home.to_str()?);
        Some(base.join(path))
    });
    [target].into_iter().chain(intermediate).collect()
}

fn manifest(directory: &Path) -> Table {
    table_of(&directory.join(MANIFEST))
}

/// cargo itself reports a file that is invalid.
fn table_of(path: &Path) -> Table {
    text_of(path).parse().unwrap_or_default()
}

/// Adds a file and those that it includes, in the order of their precedence.
fn add_configuration(path: PathBuf, depth: usize, files: &mut Vec<(PathBuf, Table)>) {
    if files.len() >= FILES_MAX {
        return;
    }

    let table = table_of(&path);
    let entries = table
        .get("include")
        .and_then(Value::as_array)
        .into_iter()
        .flatten();
    let names = entries.filter_map(|entry| entry.get("path").unwrap_or(entry).as_str());
    let included = Vec::from_iter(names.map(|name| path.with_file_name("").join(name)));
    files.push((path, table));

    for path in included.into_iter().rev().filter(|_| depth > 0) {
        add_configuration(path, depth - 1, files);
    }
}
