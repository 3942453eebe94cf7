//! Finds the files that cargo, Gradle and pre-commit lock in every run, for the key `own`.
//!
//! A build directory's locks are in its volume. `Cargo.lock` is a source file, which must not get a lease.
//! Nor does tox's lock, for which `grep -r` at home would sometimes fail.
//!
//! Package stores are left out. An installer at home that adds the same package claims the same names, which would end the job.

use std::path::Path;

use super::outputs::GRADLE;
use super::{Entry, cargo, has_any, path_variable, text_of};
use crate::config::node_directories::target_of;

const CARGO: [&str; 3] = [".package-cache", ".package-cache-mutate", ".global-cache"];

/// `@` stands for Gradle's version. Its daemon takes the other locks only once.
const GRADLE_USER: [&str; 4] = [
    "caches/modules-2/modules-2.lock",
    "caches/@/md-rule/md-rule.lock",
    "caches/@/md-supplier/md-supplier.lock",
    "daemon/@/registry.bin.lock",
];
const GRADLE_PROJECT: [&str; 4] = [
    "buildOutputCleanup/buildOutputCleanup.lock",
    "@/checksums/checksums.lock",
    "@/executionHistory/executionHistory.lock",
    "@/fileHashes/fileHashes.lock",
];

const GRADLE_WRAPPER: &str = "gradle/wrapper/gradle-wrapper.properties";

pub(super) fn of_project(root: &Path) -> Vec<Entry> {
    let mut entries = Vec::new();
    if has_any(root, &[cargo::MANIFEST]) {
        let paths = below(tool_directory("CARGO_HOME", "~/.cargo"), &CARGO);
        entries.extend(paths.into_iter().map(|path| (path, "cargo's locks")));
    }
    if has_any(root, &GRADLE) {
        entries.extend(of_gradle(root).into_iter().map(|path| (path, "Gradle's locks")));
    }
    if has_any(root, &[".pre-commit-config.yaml"]) {
        let directory = match path_variable("PRE_COMMIT_HOME") {
            Some(_) => tool_directory("PRE_COMMIT_HOME", "~/.cache/pre-commit"),
            None => tool_directory("XDG_CACHE_HOME", "~/.cache").map(|caches| caches + "/pre-commit"),
        };
        let paths = below(directory, &["db.db"]);
        entries.extend(paths.into_iter().map(|path| (path, "pre-commit's database")));
    }
    entries
}

/// Without a wrapper the version is unknown, and the files that depend on it are left out.
fn of_gradle(root: &Path) -> Vec<String> {
    let mut all = below(tool_directory("GRADLE_USER_HOME", "~/.gradle"), &GRADLE_USER);
    all.extend(below(Some(".gradle".into()), &GRADLE_PROJECT));

    let properties = text_of(&root.join(GRADLE_WRAPPER));
    let with_version = |path: String| match path.split_once("/@/") {
        Some((before, after)) => Some(format!("{before}/{}/{after}", gradle_version(&properties)?)),
        None => Some(path),
    };
    all.into_iter().filter_map(with_version).collect()
}

fn below(directory: Option<String>, names: &[&str]) -> Vec<String> {
    let paths = |directory| names.iter().map(move |name| format!("{directory}/{name}"));
    directory.into_iter().flat_map(paths).collect()
}

/// Returns a tool's directory as `afield.toml` names it, or `None` if that is not below `~`.
fn tool_directory(variable: &str, default: &str) -> Option<String> {
    let Some(path) = path_variable(variable).map(|path| target_of(&path)) else {
        return Some(default.to_owned());
    };
    if path == target_of(default.as_ref()) {
        return Some(default.to_owned());
    }

    let inner = Path::new("~").join(path.strip_prefix(target_of("~".as_ref())).ok()?);
    Some(inner.to_str()?.trim_end_matches('/').to_owned())
}

fn gradle_version(properties: &str) -> Option<&str> {
    let url = properties
        .lines()
        .find_map(|line| line.strip_prefix("distributionUrl"))?;
    let (version, _) = url.rsplit_once("/gradle-")?.1.rsplit_once('-')?;
    let is_plain = |letter: char| letter.is_ascii_alphanumeric() || ".-+".contains(letter);
    (version.starts_with(|first: char| first.is_ascii_digit()) && version.chars().all(is_plain))
        .then_some(version)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_version_is_one_plain_name() {
        let line =
            |name: &str| format!("a=b\r\ndistributionUrl=https\\://example.org/gradle-x/{name}.zip\r\n");
        assert_eq!(gradle_version(&line("gradle-8.5-bin")), Some("8.5"));
        assert_eq!(gradle_version(&line("gradle-9.0-rc-1-all")), Some("9.0-rc-1"));

        afield_fuzz::run(&[line("gradle-8.5-bin").into()], |_, bytes| {
            let text = String::from_utf8_lossy(bytes);
            let is_name = |version: &str| !version.contains('/') && !version.starts_with('.');
            assert!(gradle_version(&text).is_none_or(is_name));
        });
    }
}
