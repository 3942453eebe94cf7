//! Recognizes the data sets that guests are reading.
//!
//! Once guests have opened eight like files in a directory, the others there belong to a data set. Once eight of a directory's
//! subdirectories have such a set, as the classes of a set of images do, its other subdirectories have one too. The subdirectories of a
//! store that is indexed by hash count as one. Files of one name, each in the directory of a sample, are a data set too.

use std::collections::HashMap;
use std::ffi::{OsStr, OsString};
use std::path::{Path, PathBuf};

const MEMBERS_MIN: usize = 8;

/// How many levels below a common directory files of one name form a data set.
const NAMESAKE_DEPTHS: [usize; 2] = [2, 3];

const GROUPS_MAX: usize = 1 << 14;

/// The properties that the files of a data set share. Reading tracked or public files says nothing about the ignored or private ones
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

/// The files with one [`Likeness`] that are in a directory or, if they have the given name, at the given depth below it.
type Group = (PathBuf, Option<(OsString, usize)>, Likeness);

#[derive(Debug, Default)]
pub(super) struct DataSets(HashMap<Group, Usage>);

fn directory_of(file: &Path) -> Option<&Path> {
    let is_hash = |name: &OsStr| name.len() == 2 && name.as_encoded_bytes().iter().all(u8::is_ascii_hexdigit);
    file.ancestors()
        .skip(1)
        .find(|above| !above.file_name().is_some_and(is_hash))
}

/// Returns the groups that have `file`, starting with that of its directory.
fn groups(file: &Path, likeness: &Likeness) -> impl Iterator<Item = Group> {
    let namesakes = NAMESAKE_DEPTHS.into_iter().filter_map(|depth| {
        Some((
            file.ancestors().nth(depth)?,
            Some((file.file_name()?.to_owned(), depth)),
        ))
    });
    let all = directory_of(file)
        .map(|own| (own, None))
        .into_iter()
        .chain(namesakes);
    all.map(|(directory, name)| (directory.into(), name, likeness.clone()))
}

/// Returns the group that counts the data sets next to that of `file`.
fn tree_of(file: &Path, likeness: &Likeness) -> Option<Group> {
    Some((directory_of(file)?.parent()?.into(), None, likeness.clone()))
}

impl DataSets {
    pub(super) fn note_open(&mut self, file: &Path, likeness: Likeness, inode: u64) {
        // The names of a large set would displace the other groups.
        if self.includes(file, &likeness) {
            return;
        }
        if self.0.len() >= GROUPS_MAX {
            self.0.clear();
        }

        for group in groups(file, &likeness) {
            let is_directory = group.1.is_none();
            let files = &mut self.0.entry(group).or_default().files;
            if !files.contains(&inode) {
                files.push(inode);
            }
            if let Some(tree) =
                tree_of(file, &likeness).filter(|_| is_directory && files.len() == MEMBERS_MIN)
            {
                self.0.entry(tree).or_default().sets += 1;
            }
        }
    }

    pub(super) fn includes(&self, file: &Path, likeness: &Likeness) -> bool {
        let has_files = |group| {
            self.0
                .get(&group)
                .is_some_and(|usage| usage.files.len() >= MEMBERS_MIN)
        };
        let has_sets = |group| self.0.get(&group).is_some_and(|usage| usage.sets >= MEMBERS_MIN);
        groups(file, likeness).any(has_files) || tree_of(file, likeness).is_some_and(has_sets)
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
        let has = |sets: &DataSets, file: &str| sets.includes(file.as_ref(), &LIKENESS);
        open(sets, "/top/class0/f0", (0..7).chain(0..7));
        assert!(!has(sets, "/top/class0/g"));

        for class in 0..8 {
            assert!(!has(sets, "/top/other/g"));
            open(sets, &format!("/top/class{class}/f{class}"), 0..9);
            assert!(has(sets, &format!("/top/class{class}/g")));
        }
        assert!(has(sets, "/top/other/g") && !has(sets, "/top/g") && !has(sets, "/top/other/deep/g"));
    }

    #[test]
    fn files_of_one_name_are_a_set() {
        let sets = &mut DataSets::default();
        for sample in 0..8 {
            assert!(!sets.includes("/top/other/f".as_ref(), &LIKENESS));
            open(sets, &format!("/top/sample{sample}/f"), [sample]);
        }
        let has = |file: &str| sets.includes(file.as_ref(), &LIKENESS);
        assert!(has("/top/other/f") && !has("/top/other/g") && !has("/top/f"));
    }
}
