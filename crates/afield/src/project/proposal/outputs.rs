//! Finds the directories in which a project's tools keep large outputs.
//!
//! | project | directories |
//! |---|---|
//! | cargo | [those of its settings](cargo), by default `target` |
//! | Go | its build cache, by default `~/.cache/go-build` |
//! | CMake, Meson, Autoconf | [those that are configured or preset](build_trees), or else `build` |
//! | Gradle | `build` of each module |
//! | Maven | `target` of each module |
//! | mypy | [its cache](mypy), by default `.mypy_cache` |

use std::path::{Path, PathBuf};

use super::{build_trees, cargo, directories_near, has_any, mypy, path_variable, text_of};
use crate::config::node_directories::target_of;

pub(super) const GRADLE: [&str; 4] = [
    "build.gradle",
    "build.gradle.kts",
    "settings.gradle",
    "settings.gradle.kts",
];

/// The directories that have no modules of Gradle or Maven.
const WITHOUT_MODULES: [&str; 4] = ["src", "build", "target", "node_modules"];

/// A candidate for a volume.
pub(super) struct Output {
    pub path: PathBuf,
    pub purpose: &'static str,
    /// Whether it is the build tree of a C or C++ compiler.
    pub has_headers: bool,
    /// A file in it that the build needs, and does not make.
    pub input: Option<PathBuf>,
}

impl Output {
    fn new(path: PathBuf, purpose: &'static str) -> Self {
        Self {
            path,
            purpose,
            has_headers: false,
            input: None,
        }
    }
}

pub(super) fn find(root: &Path) -> Vec<Output> {
    let mut all = Vec::new();
    if has_any(root, &[cargo::MANIFEST]) {
        let directories = cargo::output_directories(root, &path_variable).into_iter();
        all.extend(directories.map(|path| Output::new(path, "cargo's outputs")));
    }
    if has_any(root, &["go.mod", "go.work"]) {
        let purpose = "Go's outputs, which all projects share";
        all.extend(go_cache(&path_variable).map(|path| Output::new(path, purpose)));
    }
    all.extend(build_trees::find(root));
    all.extend(mypy::cache(root, &path_variable).map(|path| Output {
        input: mypy::foreign_entry(&path),
        ..Output::new(path, "mypy's cache")
    }));

    for (names, output, purpose) in [
        (&GRADLE[..], "build", "Gradle's outputs"),
        (&["pom.xml"], "target", "Maven's outputs"),
    ] {
        all.extend(modules(root, names).map(|module| Output::new(module.join(output), purpose)));
    }
    all
}

/// Returns the directory that `go env GOCACHE` would print, unless the cache is off.
pub(super) fn go_cache(variable: &dyn Fn(&str) -> Option<PathBuf>) -> Option<PathBuf> {
    let base = |name, default: &str| variable(name).unwrap_or_else(|| target_of(default.as_ref()));
    let saved = || {
        let file = variable("GOENV").unwrap_or_else(|| base("XDG_CONFIG_HOME", "~/.config").join("go/env"));
        let text = text_of(Some(&file).filter(|file| file.is_absolute())?);
        let value = text
            .lines()
            .rev()
            .find_map(|line| line.strip_prefix("GOCACHE="))?;
        (!value.is_empty()).then(|| value.into())
    };

    let chosen = variable("GOCACHE").or_else(saved);
    Some(chosen.unwrap_or_else(|| base("XDG_CACHE_HOME", "~/.cache").join("go-build")))
        .filter(|path| path.is_absolute())
}

/// Returns the directories that have one of `names`, if `root` has.
fn modules(root: &Path, names: &[&str]) -> impl Iterator<Item = PathBuf> {
    let may_be_module = |path: &Path| !WITHOUT_MODULES.iter().any(|name| path.ends_with(name));
    let near = has_any(root, names).then(|| directories_near(root, may_be_module));

    // A module without sources only groups others.
    near.into_iter().flatten().filter(move |path| {
        (path == root || may_be_module(path)) && has_any(path, names) && path.join("src").is_dir()
    })
}
