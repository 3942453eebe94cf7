//! Reads the records of rustup's toolchains.
//!
//! In a toolchain's `lib/rustlib`, `components` names the installed components, `manifest-COMPONENT` lists the files of each, and
//! the channel's manifest has their addresses. The archives with gzip are used, because xz takes seconds to decompress.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use afield_archives::{Format, Source};
use serde::Deserialize;

use crate::records::{self, Cache, Inputs};
use crate::{Archive, compressed, files_below};

const COMPONENTS_MAX: usize = 128;

/// The number of files from which a component's size is extrapolated, since no record has it.
const SAMPLES_MAX: usize = 256;

#[derive(Deserialize)]
struct Channel {
    pkg: BTreeMap<String, Package>,
}

#[derive(Deserialize)]
struct Package {
    #[serde(default)]
    version: String,
    #[serde(default)]
    target: BTreeMap<String, Build>,
}

#[derive(Deserialize)]
struct Build {
    url: Option<String>,
}

#[derive(Debug, Default)]
pub(crate) struct Toolchains(Cache<PathBuf, Vec<Arc<Archive>>, 8>);

impl Toolchains {
    pub fn archive_of(&mut self, path: &Path) -> Option<Arc<Archive>> {
        let is_toolchain = |directory: &&Path| {
            directory
                .parent()
                .is_some_and(|parent| parent.ends_with("toolchains"))
        };
        let toolchain = path.ancestors().skip(1).find(is_toolchain)?;
        let (archives, _) = self.0.get(toolchain.to_owned(), |inputs, _| {
            read_components(toolchain, inputs).unwrap_or_default()
        });
        archives.iter().find(|archive| archive.contains(path)).cloned()
    }
}

fn read_components(toolchain: &Path, inputs: &mut Inputs) -> Option<Vec<Arc<Archive>>> {
    let directory = toolchain.join("lib/rustlib");
    let installed = inputs.read(&directory.join("components"))?;
    let path = directory.join("multirust-channel-manifest.toml");
    let channel: Channel = records::usable(&path, toml::from_str(&inputs.read(&path)?))?;

    let archive = |component: &str| {
        let (name, package, build) = channel.pkg.iter().find_map(|(name, package)| {
            let target = match component.strip_prefix(name)? {
                "" => "*",
                rest => rest.strip_prefix('-')?,
            };
            Some((name, package, package.target.get(target)?))
        })?;
        // The documentation is listed as whole directories. No job reads much of it.
        let manifest = records::read(&directory.join(format!("manifest-{component}")))?;
        let files = files_below(
            toolchain,
            manifest.lines().filter_map(|line| line.strip_prefix("file:")),
        );
        let version = package.version.split(' ').next()?;
        Some(Arc::new(Archive {
            name: afield_text::printable(&format!("{name} {version}")),
            source: Source::Address(build.url.clone()?),
            format: Format::TarGzip,
            bytes: compressed(installed_bytes(&files)),
            files,
        }))
    };
    let components = installed.lines().filter(|component| !component.contains('/'));
    Some(components.take(COMPONENTS_MAX).filter_map(archive).collect())
}

fn installed_bytes(files: &[PathBuf]) -> u64 {
    let step = files.len().div_ceil(SAMPLES_MAX).max(1);
    let sizes = files
        .iter()
        .step_by(step)
        .filter_map(|file| file.symlink_metadata().ok());
    let sampled = sizes.fold(0, |sum: u64, status| sum.saturating_add(status.len()));
    sampled.saturating_mul(step as u64)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::{Tree, address};

    const CHANNEL: &str = r#"
[pkg.rust]
version = "1.100.1 (20ddd0171 2026-11-25)"
target.x86_64-unknown-linux-gnu.url = "https://static.rust-lang.org/rust.tar.gz"
[pkg.rust-src]
version = "1.100.1"
target."*".url = "https://static.rust-lang.org/src.tar.gz"
[pkg.rust-std]
version = "1.100.1 (20ddd0171 2026-11-25)"
target.aarch64-apple-darwin.available = false
[pkg.rust-std.target.x86_64-unknown-linux-gnu]
url = "https://static.rust-lang.org/std.tar.gz"
xz_url = "https://static.rust-lang.org/std.tar.xz"
"#;

    #[test]
    fn each_component_has_its_own_archive() {
        let tree = Tree::new();
        let [components, channel, manifest, sources] = [
            "components",
            "multirust-channel-manifest.toml",
            "manifest-rust-std-x86_64-unknown-linux-gnu",
            "manifest-rust-src",
        ]
        .map(|name| format!("toolchains/stable/lib/rustlib/{name}"));
        tree.write(
            &components,
            "rust-src\nrust-std-x86_64-unknown-linux-gnu\nunknown\n",
        );
        tree.write(&channel, CHANNEL);
        tree.write(
            &manifest,
            "file:lib/libstd.so\ndir:share\nfile:../../settings.toml\n",
        );
        tree.write(&sources, "file:lib/lib.rs\n");

        let file = "toolchains/stable/lib/libstd.so";
        let expected = Archive {
            name: "rust-std 1.100.1".into(),
            source: address("https://static.rust-lang.org/std.tar.gz"),
            format: Format::TarGzip,
            bytes: 100,
            files: vec![tree.write(file, [0; 300])],
        };
        assert_eq!(*tree.archive(file).unwrap(), expected);
        assert_eq!(
            tree.archive("toolchains/stable/lib/lib.rs").unwrap().name,
            "rust-src 1.100.1"
        );
        assert_eq!(tree.archive("toolchains/stable/lib/other"), None);
        for record in [components, channel, manifest] {
            tree.fuzz(&record, "toolchains/stable", file);
        }
    }
}
