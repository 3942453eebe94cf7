//! Reads a distribution's `RECORD`.
//!
//! # References
//! <https://packaging.python.org/en/latest/specifications/recording-installed-packages/>

use std::path::{Path, PathBuf};

use afield_archives::normalized_name;

use crate::records::{self, FILES_MAX, Inputs};

/// The files that an installer adds to the metadata. `direct_url.json` can contain a user's name or a private address.
const INSTALLERS_FILES: [&str; 6] = [
    "INSTALLER",
    "RECORD",
    "REQUESTED",
    "direct_url.json",
    "uv_build.json",
    "uv_cache.json",
];

/// A row of a `RECORD`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RecordedFile {
    /// Relative to the site, and without `..`. The file may be missing, changed, or behind a symbolic link.
    pub path: String,
    /// The recorded size, or 0.
    pub bytes: u64,
    /// False for what the installer has generated, such as bytecode.
    pub is_from_wheel: bool,
}

/// An installed distribution.
#[derive(Debug)]
pub struct Distribution {
    /// The normalized name.
    pub name: String,
    pub version: String,
    pub site: PathBuf,
    /// The `.dist-info` directory.
    pub metadata: PathBuf,
    /// The files in the site, sorted by path. Those outside it, such as scripts, are left out.
    pub files: Vec<RecordedFile>,
    pub(super) inputs: Inputs,
}

impl Distribution {
    /// Reads the distribution with this `.dist-info` directory.
    pub fn read(metadata: &Path) -> Option<Self> {
        let directory = metadata.file_name()?.to_str()?;
        let (name, version) = directory.strip_suffix(".dist-info")?.rsplit_once('-')?;
        let is_version = |next: char| next.is_ascii_alphanumeric() || "._+!".contains(next);
        let name = normalized_name(name);
        if name.is_empty() || version.is_empty() || !version.chars().all(is_version) {
            return None;
        }

        let mut inputs = Inputs::default();
        let record = inputs.read(&metadata.join("RECORD"))?;
        let rows = record.lines().filter_map(|line| parse_row(line, directory));
        let mut files: Vec<RecordedFile> = rows.take(FILES_MAX).collect();
        files.sort_unstable_by(|one, other| one.path.cmp(&other.path));
        files.dedup_by(|one, other| one.path == other.path);
        Some(Self {
            name,
            version: version.to_owned(),
            site: metadata.parent()?.to_owned(),
            metadata: metadata.to_owned(),
            files,
            inputs,
        })
    }

    /// Returns true if the distribution has a file with this path in the site.
    pub fn lists(&self, relative: &str) -> bool {
        self.files
            .binary_search_by(|file| file.path.as_str().cmp(relative))
            .is_ok()
    }

    /// Returns the recorded size of the files from the wheel.
    pub fn installed_bytes(&self) -> u64 {
        let from_wheel = self.files.iter().filter(|file| file.is_from_wheel);
        from_wheel.fold(0, |sum, file| sum.saturating_add(file.bytes))
    }
}

/// Parses a line of CSV. Only its first field can need quotes.
fn parse_row(line: &str, metadata: &str) -> Option<RecordedFile> {
    let (rest, size) = line.rsplit_once(',')?;
    let (path, hash) = rest.rsplit_once(',')?;
    let path = match path.strip_prefix('"') {
        Some(quoted) => quoted.strip_suffix('"')?.replace("\"\"", "\""),
        None => path.to_owned(),
    };

    let is_added = path
        .split_once('/')
        .is_some_and(|(directory, name)| directory == metadata && INSTALLERS_FILES.contains(&name));
    records::is_plain(&path).then(|| RecordedFile {
        bytes: size.parse().unwrap_or(0),
        is_from_wheel: !hash.is_empty() && !is_added,
        path,
    })
}

#[cfg(test)]
mod tests {
    use afield_fuzz::Random;

    use super::*;

    #[test]
    fn a_row_is_read_as_it_was_written_unless_its_path_leaves_the_site() {
        let mut random = Random::new(1);
        for _ in 0..10_000 {
            let pieces = ["a", "é", "/", "/", ".", "..", ",", "\"", " "];
            let path: String = (0..random.below(7)).map(|_| *random.pick(&pieces)).collect();
            let bytes = random.number();
            let field = match path.contains([',', '"']) {
                true => format!("\"{}\"", path.replace('"', "\"\"")),
                false => path.clone(),
            };

            let row = parse_row(&format!("{field},sha256=x,{bytes}"), "a-1.dist-info");
            let is_inside = path.split('/').all(|name| !["", ".", ".."].contains(&name));
            assert_eq!(
                row.map(|row| (row.path, row.bytes)),
                is_inside.then_some((path, bytes))
            );
        }
    }
}
