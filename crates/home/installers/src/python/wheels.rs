//! Finds the wheel from which a distribution was installed.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use afield_archives::{Format, Source, Wheel};
use serde::Deserialize;

use super::locks::{self, Locks};
use super::{Distribution, Distributions};
use crate::records::{self, Cache, Inputs};
use crate::{Archive, compressed, files_below};

const TAGS_MAX: usize = 16;
const TAG_BYTES_MAX: usize = 256;

/// The distributions that PyTorch's index has in a build for each accelerator, which the version's local part names.
const PYTORCH: [&str; 5] = ["torch", "torchaudio", "torchcodec", "torchvision", "torchao"];

/// The origin of a distribution's wheel, according to the records.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Origin {
    /// A lock file or `direct_url.json` has its address.
    Recorded { address: String, bytes: Option<u64> },
    /// A public index may have it. Asking reveals the distribution's name, so that needs the user's consent.
    Presumed(Source),
    /// It is editable, local, conda's, or from a private index, so its name must not be looked up.
    Elsewhere,
}

/// Returns the distributions in a site, each with its origin.
pub fn origins(site: &Path) -> Vec<(Arc<Distribution>, Origin)> {
    let mut inputs = Inputs::default();
    let locks = locks::read(site, &mut inputs);
    let distributions = Distributions::default().in_site(site);
    let with_origin = |one: &Arc<Distribution>| (one.clone(), origin(one, &locks, &mut inputs));
    distributions.iter().map(with_origin).collect()
}

#[derive(Debug, Default)]
pub(crate) struct Wheels {
    distributions: Distributions,
    /// By site.
    locks: Cache<PathBuf, Locks, 8>,
    /// By `.dist-info` directory, and whether its name is listed.
    archives: Cache<(PathBuf, bool), Option<Arc<Archive>>, 256>,
}

impl Wheels {
    pub fn archive_of(&mut self, path: &Path, listed: &BTreeSet<String>) -> Option<Arc<Archive>> {
        let distribution = self.distributions.owner(path)?;
        let is_listed = listed.contains(&distribution.name);
        let key = (distribution.metadata.clone(), is_listed);
        let (archive, _) = self.archives.get(key, |inputs, old| {
            let site = &distribution.site;
            let (locks, lock_files) = self
                .locks
                .get(site.clone(), |inputs, _| locks::read(site, inputs));
            inputs.add_all(lock_files);
            inputs.add_all(&distribution.inputs);

            let (source, bytes) = match origin(&distribution, &locks, inputs) {
                Origin::Recorded { address, bytes } => (Source::Address(address), bytes),
                Origin::Presumed(source) if is_listed => (source, None),
                Origin::Presumed(_) | Origin::Elsewhere => return None,
            };
            let from_wheel = distribution.files.iter().filter(|file| file.is_from_wheel);
            let archive = Archive {
                name: format!("{} {}", distribution.name, distribution.version),
                source,
                format: Format::Zip,
                bytes: bytes.unwrap_or_else(|| compressed(distribution.installed_bytes())),
                files: files_below(site, from_wheel.map(|file| file.path.as_str())),
            };
            // Any new file in the project's directory leads here, and callers may still hold the old copy.
            let same = old.cloned().flatten().filter(|old| **old == archive);
            Some(same.unwrap_or_else(|| Arc::new(archive)))
        });
        Option::clone(&archive).filter(|archive| archive.contains(path))
    }
}

fn origin(distribution: &Distribution, locks: &Locks, inputs: &mut Inputs) -> Origin {
    let direct = distribution.metadata.join("direct_url.json");
    inputs.add(&direct);
    if direct.symlink_metadata().is_ok() {
        return direct_address(&direct).map_or(Origin::Elsewhere, |address| Origin::Recorded {
            address,
            bytes: None,
        });
    }

    let wheel = Wheel {
        name: distribution.name.clone(),
        version: distribution.version.clone(),
        tags: tags(
            &inputs
                .read(&distribution.metadata.join("WHEEL"))
                .unwrap_or_default(),
        ),
    };
    let mut locked = locks.packages.iter().filter(|package| package.name == wheel.name);
    let downloads = locked.clone().flat_map(|package| &package.wheels);
    let downloads: Vec<_> = downloads
        .filter_map(|one| Some((one.url.as_deref()?, one.size)))
        .collect();
    if let Some(index) = wheel.choose(downloads.iter().map(|download| download.0)) {
        let (address, bytes) = downloads[index];
        return Origin::Recorded {
            address: address.to_owned(),
            bytes,
        };
    }

    let installer = inputs.read(&distribution.metadata.join("INSTALLER"));
    let is_condas = installer.is_some_and(|name| name.trim() == "conda");
    if is_condas || wheel.tags.is_empty() || locks.is_incomplete || locked.any(locks::Package::is_private) {
        return Origin::Elsewhere;
    }
    // PyPI has no version with a local part.
    match wheel.version.split_once('+') {
        None => Origin::Presumed(Source::Index(wheel)),
        Some((_, build)) if PYTORCH.contains(&wheel.name.as_str()) => {
            Origin::Presumed(pytorch_address(&wheel, build))
        }
        Some(_) => Origin::Elsewhere,
    }
}

/// Returns the address in a `direct_url.json`, if it is that of a wheel on a server.
fn direct_address(path: &Path) -> Option<String> {
    #[derive(Deserialize)]
    struct Direct {
        url: String,
    }

    let direct: Direct = records::usable(path, serde_json::from_str(&records::read(path)?))?;
    let address = direct.url.split('#').next()?;
    (address.starts_with("https://") && address.ends_with(".whl")).then(|| address.to_owned())
}

/// Returns the tags in a `WHEEL` file.
fn tags(text: &str) -> Vec<String> {
    let is_tag = |tag: &&str| {
        let is_allowed = |next: char| next.is_ascii_alphanumeric() || "._-".contains(next);
        (1..=TAG_BYTES_MAX).contains(&tag.len()) && tag.chars().all(is_allowed)
    };
    let tags = text
        .lines()
        .filter_map(|line| Some(line.strip_prefix("Tag:")?.trim()));
    tags.filter(is_tag).take(TAGS_MAX).map(str::to_owned).collect()
}

/// Returns the address of a wheel that has a tag, in PyTorch's index for `build`.
fn pytorch_address(wheel: &Wheel, build: &str) -> Source {
    let channel = if wheel.version.contains(".dev") {
        "nightly/"
    } else {
        ""
    };
    let version = wheel.version.replace('+', "%2B");
    let file = format!("{}-{version}-{}.whl", wheel.name, wheel.tags[0]);
    Source::Address(format!(
        "https://download.pytorch.org/whl/{channel}{build}/{file}"
    ))
}

#[cfg(test)]
mod tests;
