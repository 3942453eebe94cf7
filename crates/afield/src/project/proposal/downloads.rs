//! Finds the large Python distributions whose addresses no installer has recorded, for the key `download`.
//!
//! Looking a name up reveals it. pip does not record which index a distribution has come from, so none is proposed if the project or the
//! user names a private one.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use afield_archives::normalized_name;
use afield_installers::python::{self, Origin};

use super::{List, has_any, subdirectories, text_of};
use crate::config::node_directories::target_of;
use crate::project::Project;

const COMMENT: &str = "
# The node downloads these Python packages itself, instead of getting them
# from this machine. To find them, it asks pypi.org for these names (or
# download.pytorch.org, for its builds). Remove any name that is private.
# Jobs still see exactly this machine's files.
";

const UNCERTAIN: &str = "\
# This key is not set, because you also use another package index, and
# afield cannot tell which packages have come from there.
";

/// The installed size from which a distribution is proposed. It takes half a second to upload at 20 Mbit/s.
const BYTES_MIN: u64 = 4 << 20;
const NAMES_MAX: usize = 64;

/// Every environment has these, and few jobs import them.
const INSTALLERS: [&str; 2] = ["pip", "setuptools"];

const MANIFESTS: [&str; 5] = [
    "pyproject.toml",
    "requirements.txt",
    "setup.py",
    "Pipfile",
    "environment.yml",
];

const SOURCE_VARIABLES: [&str; 8] = [
    "PIP_INDEX_URL",
    "PIP_EXTRA_INDEX_URL",
    "PIP_FIND_LINKS",
    "UV_INDEX",
    "UV_DEFAULT_INDEX",
    "UV_INDEX_URL",
    "UV_EXTRA_INDEX_URL",
    "UV_FIND_LINKS",
];

/// The options and keys of pip and uv that name a source of packages.
const SOURCE_OPTIONS: [&str; 5] = ["i", "f", "index-url", "extra-index-url", "find-links"];

type Environment<'a> = &'a dyn Fn(&str) -> Option<PathBuf>;

/// Returns the names that `present` lacks. If they may be private, it instead returns a comment that has them.
pub(super) fn propose(root: &Path, present: &Project, variable: Environment<'_>) -> (List, String) {
    let mut environments = environments(root, variable);
    // The active environment may have nothing to do with a project in another language.
    environments.retain(|it| it.starts_with(root) || has_any(root, &MANIFESTS));
    let mut sizes = BTreeMap::new();
    for site in environments.iter().flat_map(|it| subdirectories(&it.join("lib"))) {
        for (distribution, origin) in python::origins(&site.join("site-packages")) {
            if matches!(origin, Origin::Presumed(_)) && !INSTALLERS.contains(&distribution.name.as_str()) {
                sizes.insert(distribution.name.clone(), distribution.installed_bytes());
            }
        }
    }
    sizes.retain(|_, bytes| *bytes >= BYTES_MIN);

    let mut is_uncertain = false;
    for source in sources(root, &environments, variable) {
        match root.join(source.trim_start_matches("file://")).read_dir() {
            Ok(local) => local.flatten().for_each(|file| {
                let name = normalized_name(&file.file_name().to_string_lossy());
                sizes.retain(|other, _| !name.starts_with(&format!("{other}-")));
            }),
            Err(_) => is_uncertain |= source.contains("://") && !python::is_public_index(&source),
        }
    }

    let mut largest = Vec::from_iter(sizes);
    largest.sort_by_key(|(_, bytes)| std::cmp::Reverse(*bytes));
    let (names, listed) = (largest.into_iter().take(NAMES_MAX), present.download_names());
    let missing = names.filter(|(name, _)| !listed.contains(name));
    let entries = Vec::from_iter(missing.map(|(name, _)| (name, "the largest first")));

    let list = |entries| List::new("download", COMMENT, entries);
    if !is_uncertain || entries.is_empty() {
        return (list(&entries), String::new());
    }
    let lines = String::from_iter(entries.iter().map(|(name, _)| format!("#     \"{name}\",\n")));
    (
        list(&[]),
        format!("{COMMENT}{UNCERTAIN}# download = [\n{lines}# ]\n"),
    )
}

/// Returns the Python and conda environments in `root`, or else the active one.
pub(super) fn environments(root: &Path, variable: Environment<'_>) -> Vec<PathBuf> {
    let mut found = subdirectories(root);
    found.extend([".venv", ".env", ".conda"].map(|name| root.join(name)));
    found.extend(subdirectories(&root.join(".pixi/envs")));
    found.retain(|directory| has_any(directory, &["pyvenv.cfg", "conda-meta"]));
    if found.is_empty() {
        let names = ["UV_PROJECT_ENVIRONMENT", "VIRTUAL_ENV", "CONDA_PREFIX"];
        found.extend(names.into_iter().find_map(variable).map(|path| root.join(path)));
    }
    found
}

/// Returns the indexes and directories of packages that the variables and the files of pip, uv, Poetry, PDM and Pipenv name.
fn sources(root: &Path, environments: &[PathBuf], variable: Environment<'_>) -> Vec<String> {
    let settings = variable("XDG_CONFIG_HOME").unwrap_or_else(|| target_of("~/.config".as_ref()));
    let mut files = vec![
        settings.join("pip/pip.conf"),
        settings.join("uv/uv.toml"),
        target_of("~/.pip/pip.conf".as_ref()),
        "/etc/pip.conf".into(),
        "/etc/xdg/pip/pip.conf".into(),
        "/etc/uv/uv.toml".into(),
        root.join("uv.toml"),
    ];
    files.extend(variable("PIP_CONFIG_FILE"));
    files.extend(environments.iter().map(|it| it.join("pip.conf")));
    files.extend(MANIFESTS.map(|name| root.join(name)));
    for directory in [root, &root.join("requirements")] {
        let paths = directory
            .read_dir()
            .into_iter()
            .flatten()
            .flatten()
            .map(|it| it.path());
        files.extend(paths.filter(|path| path.extension().is_some_and(|it| it == "txt" || it == "in")));
    }

    let values = SOURCE_VARIABLES.into_iter().filter_map(variable);
    let texts = values.map(|value| format!("index-url {}", value.display()));
    let texts = texts.chain(files.iter().map(|file| text_of(file)));
    texts.flat_map(|text| sources_in(&text)).collect()
}

/// Returns the sources in a file of any of those formats. A word too many only makes the proposal more careful.
fn sources_in(text: &str) -> Vec<String> {
    let mut sources = Vec::new();
    let (mut is_in_table, mut is_in_value) = (false, false);
    for line in text
        .lines()
        .map(|line| line.split('#').next().unwrap_or_default())
    {
        if line.starts_with("[[") || line.starts_with("[tool") {
            is_in_table = line.contains("index]]") || line.contains("source]]");
        }

        let words = line.split(|next: char| next.is_whitespace() || "=,[]\"'".contains(next));
        let mut words = words.filter(|word| !word.is_empty());
        let is_option = |word: &str| {
            let name = word
                .trim_start_matches('-')
                .trim_end_matches(':')
                .replace('_', "-");
            SOURCE_OPTIONS.contains(&name.as_str()) && (name.len() > 1 || word.starts_with('-'))
                || is_in_table && name == "url"
        };
        // A value continues on indented lines.
        let continues = is_in_value && line.starts_with([' ', '\t']);
        is_in_value = continues || words.any(is_option);
        sources.extend(words.map(str::to_owned));
    }
    sources
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_format_names_its_sources() {
        let texts = [
            "numpy\n--extra-index-url=https://a/ # pinned\nhttps://b/x.whl\n",
            "-i https://a/\n# -i https://b/\n",
            "[global]\ntimeout = 1\nextra_index_url =\n    https://a/\ncert = b\n",
            "[global]\nindex-url: https://a/\n",
            "[project]\nurl = 'https://b/'\n[[tool.uv.index]]\nname = 'c'\nurl = \"https://a/\"\n[tool.d]\nurl = 'https://b/'",
            "[[source]]\nurl = 'https://a/'\n",
            "dependencies:\n  - pip:\n    - --find-links https://a/\n",
        ];
        for text in texts {
            assert_eq!(sources_in(text), ["https://a/"], "{text}");
        }

        afield_fuzz::run(&texts.map(Vec::from), |_, bytes| {
            let text = afield_text::file::decode(bytes) + "\n--index-url https://last/";
            assert_eq!(sources_in(&text).last().unwrap(), "https://last/");
        });
    }
}
