//! Finds mypy's cache, as mypy does when it runs in the project's directory.
//!
//! The cache consists of many databases, each of which mypy locks. It writes a `.gitignore` there after each run, so the volume
//! stays out of `git status`. pytest and Ruff do that only in a directory that they have created, and their caches get no volume.

use std::path::{Path, PathBuf};

use super::{has_any, text_of};
use crate::config::node_directories::target_of;

const DEFAULT_CACHE: &str = ".mypy_cache";

const PYTHON: [&str; 7] = [
    "pyproject.toml",
    "setup.py",
    "setup.cfg",
    "requirements.txt",
    "pytest.ini",
    "tox.ini",
    "uv.lock",
];

/// The files that only a project with mypy has, and those that may name it.
const MYPY: [&str; 3] = ["mypy.ini", ".mypy.ini", DEFAULT_CACHE];
const PYTHON_TOOL_LISTS: [&str; 7] = [
    "pyproject.toml",
    "setup.cfg",
    "tox.ini",
    "noxfile.py",
    "requirements.txt",
    "requirements-dev.txt",
    ".pre-commit-config.yaml",
];

/// In the order of mypy's search.
const SETTINGS: [&str; 4] = ["mypy.ini", ".mypy.ini", "pyproject.toml", "setup.cfg"];

type Variables<'a> = &'a dyn Fn(&str) -> Option<PathBuf>;

/// Returns `None` if the project does not use mypy, or if the cache is off.
pub(super) fn cache(root: &Path, variable: Variables) -> Option<PathBuf> {
    let names_it = |name: &&str| text_of(&root.join(name)).contains("mypy");
    let uses_it = has_any(root, &MYPY) || has_any(root, &PYTHON) && PYTHON_TOOL_LISTS.iter().any(names_it);
    if !uses_it {
        return None;
    }

    let given =
        variable("MYPY_CACHE_DIR").filter(|it| !it.as_os_str().as_encoded_bytes().trim_ascii().is_empty());
    let path = given.or_else(|| configured(root, variable));
    let path = path.unwrap_or_else(|| DEFAULT_CACHE.into());
    let path = match path.starts_with("~") {
        true => target_of(&path),
        false => root.join(path),
    };
    (path != Path::new("/dev/null")).then_some(path)
}

/// Returns an entry of a configured `cache` that is not mypy's. A volume would hide it.
pub(super) fn foreign_entry(cache: &Path) -> Option<PathBuf> {
    let is_own = |name: &str| {
        ["CACHEDIR.TAG", ".gitignore", "missing_stubs"].contains(&name)
            || name
                .strip_prefix("3.")
                .is_some_and(|minor| minor.parse::<u8>().is_ok())
    };
    let entries = cache
        .read_dir()
        .ok()
        .filter(|_| !cache.ends_with(DEFAULT_CACHE))?;
    let others = entries
        .flatten()
        .filter(|it| !it.file_name().to_str().is_some_and(is_own));
    others.map(|it| it.path()).min()
}

/// Returns `cache_dir` of the first file that has mypy's settings.
fn configured(root: &Path, variable: Variables) -> Option<PathBuf> {
    let above = std::iter::successors(Some(root), |it| {
        it.parent().filter(|_| !has_any(it, &[".git", ".hg"]))
    });
    let of_user = ["~/.config/mypy/config", "~/.mypy.ini"].map(|name| target_of(name.as_ref()));
    let mut files = above
        .flat_map(|directory| SETTINGS.map(|name| directory.join(name)))
        .chain(variable("XDG_CONFIG_HOME").map(|base| base.join("mypy/config")))
        .chain(of_user);

    let (value, file) = files.find_map(|file| Some((setting_in(&file)?, file)))?;
    let value = expand(&value?, &|name| match name {
        "MYPY_CONFIG_FILE_DIR" => file.parent().map(Into::into),
        _ => variable(name),
    });
    Some(value.into())
}

/// Returns `None` if mypy skips `file`, or else its `cache_dir`, if it has one.
fn setting_in(file: &Path) -> Option<Option<String>> {
    let text = file.is_file().then(|| text_of(file))?;
    if file.ends_with("pyproject.toml") {
        let table: toml::Table = text.parse().ok()?;
        let value = table.get("tool")?.get("mypy")?.get("cache_dir");
        return Some(value.and_then(toml::Value::as_str).map(str::to_owned));
    }

    let mut lines = text.lines().map(str::trim);
    if !lines.any(|line| line.starts_with("[mypy]")) {
        return (!file.ends_with("setup.cfg")).then_some(None);
    }
    let value = lines
        .take_while(|line| !line.starts_with('['))
        .filter_map(|line| line.split_once(['=', ':']))
        .find(|(key, _)| key.trim().eq_ignore_ascii_case("cache_dir"));
    Some(value.map(|(_, value)| value.trim().to_owned()))
}

/// Replaces `$NAME` and `${NAME}` like Python's `expandvars`, which leaves unknown ones as they are.
fn expand(text: &str, variable: Variables) -> String {
    let mut parts = text.split('$');
    let mut expanded = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let braced = part.strip_prefix('{').and_then(|rest| rest.split_once('}'));
        let end = part.find(|letter: char| !letter.is_ascii_alphanumeric() && letter != '_');
        let (name, rest) = braced.unwrap_or_else(|| part.split_at(end.unwrap_or(part.len())));
        expanded += &match variable(name) {
            Some(value) => format!("{}{rest}", value.display()),
            None => format!("${part}"),
        };
    }
    expanded
}
