//! Reads the layout of Hugging Face's cache.
//!
//! A repository's directory, such as `models--ORG--NAME`, has the contents in `blobs/HASH`. `snapshots/COMMIT/FILE` is a link to one of
//! those, or the file itself on a file system without links. A blob that repositories can share is in the cache's own `blobs/XX/HASH`,
//! and `HASH.refs` lists the links to it.
//!
//! # References
//! <https://huggingface.co/docs/huggingface_hub/guides/manage-cache>

use std::collections::{HashMap, VecDeque};
use std::ffi::OsString;
use std::fmt::Write;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use afield_archives::{Format, Source};

use crate::Archive;
use crate::records::{self, Cache, Inputs};

/// Limits on the search for a repository's links. Each lookup checks all these directories for changes.
const DIRECTORIES_MAX: usize = 256;
const LINKS_MAX: usize = 1 << 16;

const REFERENCES_MAX: usize = 8;

#[derive(Debug)]
pub(crate) struct Repositories {
    endpoint: String,
    /// For each repository's directory, the `COMMIT/FILE` of its blobs.
    links: Cache<PathBuf, HashMap<OsString, String>, 16>,
}

impl Default for Repositories {
    fn default() -> Self {
        Self::new(std::env::var("HF_ENDPOINT").ok().as_deref())
    }
}

impl Repositories {
    fn new(endpoint: Option<&str>) -> Self {
        let endpoint = endpoint.filter(|endpoint| !endpoint.is_empty());
        Self {
            endpoint: endpoint
                .unwrap_or("https://huggingface.co")
                .trim_end_matches('/')
                .to_owned(),
            links: Cache::default(),
        }
    }

    pub fn archive_of(&mut self, path: &Path) -> Option<Arc<Archive>> {
        let (name, address) = self.locate(path).or_else(|| self.locate_shared(path))?;
        Some(Arc::new(Archive {
            name: afield_text::printable(&name),
            source: Source::Address(address),
            format: Format::File,
            bytes: path.metadata().ok()?.len(),
            files: vec![path.to_owned()],
        }))
    }

    fn locate_shared(&mut self, path: &Path) -> Option<(String, String)> {
        let store = path.ancestors().nth(2).filter(|store| store.ends_with("blobs"))?;
        let (cache, references) = (
            store.parent()?,
            records::read(&path.with_added_extension("refs"))?,
        );
        let links = references.lines().filter(|link| records::is_plain(link));
        links
            .take(REFERENCES_MAX)
            .find_map(|link| self.locate(&cache.join(link)))
    }

    /// Returns the name and the address of an entry in a repository's directory.
    fn locate(&mut self, path: &Path) -> Option<(String, String)> {
        let (directory, kind, repository) =
            path.ancestors().skip(1).find_map(|directory| {
                match directory.file_name()?.to_str()?.split_once("--")? {
                    ("models", name) => Some((directory, "", name)),
                    ("datasets", name) => Some((directory, "datasets/", name)),
                    _ => None,
                }
            })?;
        let in_snapshots = match path.strip_prefix(directory).ok()?.to_str()?.split_once('/')? {
            ("snapshots", rest) => rest.to_owned(),
            ("blobs", _) => {
                let (links, _) = self
                    .links
                    .get(directory.to_owned(), |inputs, _| read_links(directory, inputs));
                links.get(path.file_name()?)?.clone()
            }
            _ => return None,
        };
        let (commit, file) = in_snapshots.split_once('/')?;
        if commit.len() != 40 || !commit.bytes().all(|byte| byte.is_ascii_hexdigit()) {
            return None;
        }

        let repository = repository.replace("--", "/");
        let resource = percent_encoded(&format!("{kind}{repository}/resolve/{commit}/{file}"));
        Some((
            format!("{repository} {file}"),
            format!("{}/{resource}", self.endpoint),
        ))
    }
}

fn read_links(repository: &Path, inputs: &mut Inputs) -> HashMap<OsString, String> {
    let snapshots = repository.join("snapshots");
    let mut links = HashMap::new();
    let mut pending = VecDeque::from([String::new()]);
    let mut directory_count = 1;
    while let Some(directory) = pending.pop_front().filter(|_| links.len() < LINKS_MAX) {
        for name in inputs.list(&snapshots.join(&directory)) {
            let relative = format!("{directory}{name}");
            let path = snapshots.join(&relative);
            if let Ok(target) = fs::read_link(&path) {
                links.extend(target.file_name().map(|blob| (blob.to_owned(), relative)));
            } else if directory_count < DIRECTORIES_MAX && path.is_dir() {
                directory_count += 1;
                pending.push_back(relative + "/");
            }
        }
    }
    links
}

fn percent_encoded(path: &str) -> String {
    let mut encoded = String::new();
    for byte in path.bytes() {
        match byte.is_ascii_alphanumeric() || b"/-._~".contains(&byte) {
            true => encoded.push(byte.into()),
            false => write!(encoded, "%{byte:02X}").expect("a string accepts any text"),
        }
    }
    encoded
}

#[cfg(test)]
mod tests {
    use afield_archives::Hosts;
    use afield_fuzz::Random;

    use super::*;
    use crate::testing::{Tree, address, check};

    const COMMIT: &str = "491b427b45c94c7fb0e78b5474cc919aff584bbf";

    #[test]
    fn a_snapshot_gives_the_commit_and_the_files_name() {
        let tree = Tree::new();
        let mut repositories = Repositories::new(None);
        let blob = tree.write("models--org--net/blobs/4165", "weights");
        assert_eq!(repositories.archive_of(&blob), None);

        tree.link(
            &format!("models--org--net/snapshots/{COMMIT}/onnx/a b.onnx"),
            "../../../blobs/4165",
        );
        let expected = Archive {
            name: "org/net onnx/a b.onnx".into(),
            source: address(&format!(
                "https://huggingface.co/org/net/resolve/{COMMIT}/onnx/a%20b.onnx"
            )),
            format: Format::File,
            bytes: 7,
            files: vec![blob.clone()],
        };
        assert_eq!(*repositories.archive_of(&blob).unwrap(), expected);

        let copy = tree.write(&format!("datasets--squad/snapshots/{COMMIT}/train.parquet"), "");
        let archive = Repositories::new(Some("https://mirror.example/")).archive_of(&copy);
        let url = format!("https://mirror.example/datasets/squad/resolve/{COMMIT}/train.parquet");
        assert_eq!(archive.unwrap().source, address(&url));
        for other in ["models--org--net/refs/main", "models--org--net/snapshots/mine/a"] {
            assert_eq!(repositories.archive_of(&tree.write(other, "")), None);
        }
    }

    #[test]
    fn a_shared_blob_is_found_through_its_references() {
        let tree = Tree::new();
        tree.write("blobs/ab/abcd", "weights");
        tree.write(
            "blobs/ab/abcd.refs",
            "models--removed/blobs/1\nmodels--net/blobs/2\n",
        );
        tree.link("models--net/blobs/2", "../../blobs/ab/abcd");
        tree.link(&format!("models--net/snapshots/{COMMIT}/a.bin"), "../../blobs/2");
        assert_eq!(tree.archive("blobs/ab/abcd").unwrap().name, "net a.bin");
        tree.fuzz("blobs/ab/abcd.refs", "blobs", "blobs/ab/abcd");
    }

    #[test]
    fn no_name_changes_the_host_or_adds_a_query() {
        let tree = Tree::new();
        let mut random = Random::new(1);
        let mut name = || -> String {
            let pieces = ["a", "--", "@", "?", "#", "%", " ", "\n", "é", ":", "\\", "."];
            (0..random.below(6))
                .map(|_| *random.pick(&pieces))
                .chain(["x"])
                .collect()
        };
        for index in 0..300 {
            let repository = format!("{index}/models--{}", name());
            let blob = tree.write(&format!("{repository}/blobs/1"), "");
            tree.link(
                &format!("{repository}/snapshots/{COMMIT}/{}", name()),
                "../../blobs/1",
            );
            tree.link(&format!("{repository}/snapshots/{COMMIT}/loop"), "..");

            let archive = Repositories::new(None).archive_of(&blob).unwrap();
            check(&archive, &tree.path(&repository), &blob);
            let host = Hosts::default().check_recorded(&archive.source.first_address());
            assert_eq!(host.unwrap(), "huggingface.co");
        }
    }
}
