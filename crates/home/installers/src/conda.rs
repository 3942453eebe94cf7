//! Reads `conda-meta/*.json`, which conda, mamba and pixi write for each package of an environment.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use afield_archives::{Format, Source};
use serde::Deserialize;

use crate::records::{self, Cache, FILES_MAX, Inputs};
use crate::{Archive, files_below};

#[derive(Deserialize)]
struct Record {
    name: String,
    version: String,
    url: Option<String>,
    size: Option<u64>,
    files: Vec<String>,
}

#[derive(Debug, Clone)]
pub(crate) struct Package {
    pub archive: Arc<Archive>,
    /// False for a local package, and for the old format with bzip2, which is too slow to decompress.
    pub is_downloadable: bool,
}

#[derive(Debug, Default)]
pub(crate) struct Environments(Cache<PathBuf, Vec<Package>, 8>);

impl Environments {
    pub fn package_of(&mut self, path: &Path) -> Option<Package> {
        let mut ancestors = path.ancestors().skip(1);
        let prefix = ancestors.find(|directory| directory.join("conda-meta").is_dir())?;
        let (packages, _) = self
            .0
            .get(prefix.to_owned(), |inputs, _| read_packages(prefix, inputs));
        packages
            .iter()
            .find(|package| package.archive.contains(path))
            .cloned()
    }
}

fn read_packages(prefix: &Path, inputs: &mut Inputs) -> Vec<Package> {
    // A record's name has its version and build, so the directory changes with every installation.
    let directory = prefix.join("conda-meta");
    let mut packages = Vec::new();
    let mut file_count = 0;
    for name in inputs.list(&directory) {
        if !name.ends_with(".json") || file_count >= FILES_MAX {
            continue;
        }

        let path = directory.join(name);
        match records::read(&path).and_then(|text| records::usable(&path, serde_json::from_str(&text))) {
            Some(record) => file_count += packages.push_mut(package(prefix, record)).archive.files.len(),
            // Its installer may still be writing it.
            None => inputs.add(&path),
        }
    }
    packages
}

fn package(prefix: &Path, record: Record) -> Package {
    let address = record.url.unwrap_or_default();
    Package {
        is_downloadable: address.starts_with("https://")
            && address.ends_with(".conda")
            && record.size.is_some(),
        archive: Arc::new(Archive {
            name: afield_text::printable(&format!("{} {}", record.name, record.version)),
            source: Source::Address(address),
            format: Format::Conda,
            bytes: record.size.unwrap_or(0),
            files: files_below(prefix, record.files.iter().map(String::as_str)),
        }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Installers;
    use crate::testing::{Tree, address};

    const URL: &str = "https://conda.anaconda.org/conda-forge/noarch/six-1.17.0-0.conda";
    const FILE: &str = "env/lib/python3.14/site-packages/six.py";
    const RECORD: &str = "env/conda-meta/six-1.17.0-0.json";

    fn installed(url: &str) -> Tree {
        let tree = Tree::new();
        let files = r#"["lib/python3.14/site-packages/six.py", "bin/six", "../outside", "/etc/passwd"]"#;
        let record = format!(
            r#"{{"name": "six", "version": "1.17.0", "url": "{url}", "size": 18455, "files": {files}}}"#
        );
        tree.write(RECORD, record + "\n");
        tree.write(
            "env/lib/python3.14/site-packages/six-1.17.0.dist-info/RECORD",
            "six.py,sha256=a,1\n",
        );
        tree.write(
            "env/lib/python3.14/site-packages/six-1.17.0.dist-info/WHEEL",
            "Tag: py3-none-any\n",
        );
        tree
    }

    #[test]
    fn a_package_has_its_recorded_address_and_files() {
        let tree = installed(URL);
        let expected = Archive {
            name: "six 1.17.0".into(),
            source: address(URL),
            format: Format::Conda,
            bytes: 18455,
            files: vec![tree.path("env/bin/six"), tree.path(FILE)],
        };
        assert_eq!(*tree.archive(FILE).unwrap(), expected);
        assert_eq!(tree.archive("env/bin/other"), None);
        tree.fuzz(RECORD, "env", FILE);
    }

    #[test]
    fn a_file_of_conda_is_not_taken_for_a_wheels() {
        let tree = installed(&URL.replace("0.conda", "0.tar.bz2"));
        let mut installers = Installers::default();
        let listed = ["six".to_owned()].into();
        assert_eq!(installers.archive_of(&tree.path(FILE), &listed), None);

        std::fs::remove_file(tree.path(RECORD)).unwrap();
        assert_eq!(
            installers.archive_of(&tree.path(FILE), &listed).unwrap().format,
            Format::Zip
        );
    }
}
