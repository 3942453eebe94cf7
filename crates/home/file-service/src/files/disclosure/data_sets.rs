//! Recognizes the data sets that guests are reading.
//!
//! Once guests have opened eight like files in a directory, the others there belong to a data set. Once eight of a directory's
//! subdirectories have such a set, as the classes of a set of images do, its other subdirectories have one too. The subdirectories of a
//! store that is indexed by hash count as one.

use std::collections::HashMap;
use std::ffi::OsStr;
use std::path::{Path, PathBuf};

const MEMBERS_MIN: usize = 8;

const DIRECTORIES_MAX: usize = 1 << 14;

/// What the files of a data set have in common. Reading tracked or public files says nothing about the ignored or private ones
/// among them.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(super) struct Likeness {
    pub suffix: Option<Box<OsStr>>,
    pub is_private: bool,
    pub is_linked: bool,
    pub is_tracked: bool,
}

#[derive(Debug, Default)]
struct Usage {
    /// The first files that guests have opened.
    files: Vec<u64>,
    /// Number of subdirectories with a data set.
    sets: usize,
}

#[derive(Debug, Default)]
pub(super) struct DataSets(HashMap<(PathBuf, Likeness), Usage>);

fn directory_of(file: &Path) -> Option<&Path> {
    let is_hash = |name: &OsStr| name.len() == 2 && name.as_encoded_bytes().iter().all(u8::is_ascii_hexdigit);
    file.ancestors()
        .skip(1)
        .find(|above| !above.file_name().is_some_and(is_hash))
}

impl DataSets {
    pub(super) fn note_open(&mut self, file: &Path, likeness: Likeness, inode: u64) {
        let Some(directory) = directory_of(file) else {
            return;
        };
        if self.0.len() >= DIRECTORIES_MAX {
            self.0.clear();
        }

        let files = &mut self
            .0
            .entry((directory.into(), likeness.clone()))
            .or_default()
            .files;
        if files.len() < MEMBERS_MIN && !files.contains(&inode) {
            files.push(inode);
            if let Some(above) = directory.parent().filter(|_| files.len() == MEMBERS_MIN) {
                self.0.entry((above.into(), likeness)).or_default().sets += 1;
            }
        }
    }

    pub(super) fn includes(&self, file: &Path, likeness: Likeness) -> bool {
        let usage = |directory: Option<&Path>| self.0.get(&(directory?.into(), likeness.clone()));
        let directory = directory_of(file);
        usage(directory).is_some_and(|usage| usage.files.len() >= MEMBERS_MIN)
            || usage(directory.and_then(Path::parent)).is_some_and(|usage| usage.sets >= MEMBERS_MIN)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIKENESS: Likeness = Likeness {
        suffix: None,
        is_private: false,
        is_linked: false,
        is_tracked: false,
    };

    fn open(sets: &mut DataSets, file: &str, inodes: impl IntoIterator<Item = u64>) {
        for inode in inodes {
            sets.note_open(file.as_ref(), LIKENESS, inode);
        }
    }

    #[test]
    fn a_set_takes_eight_files_and_a_tree_eight_sets() {
        let sets = &mut DataSets::default();
        let has = |sets: &DataSets, file: &str| sets.includes(file.as_ref(), LIKENESS);
        open(sets, "/top/class0/f", (0..7).chain(0..7));
        assert!(!has(sets, "/top/class0/g"));

        for class in 0..8 {
            assert!(!has(sets, "/top/other/g"));
            open(sets, &format!("/top/class{class}/f"), 0..9);
            assert!(has(sets, &format!("/top/class{class}/g")));
        }
        assert!(has(sets, "/top/other/g") && !has(sets, "/top/g") && !has(sets, "/top/other/deep/g"));
    }
}
