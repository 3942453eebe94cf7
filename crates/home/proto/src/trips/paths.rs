//! Counts a job's round trips by path, in bounded memory.
//!
//! When the table is full, the cheapest paths are merged into a total for their directory. No round trip is
//! lost, expensive files keep their own rows, and many cheap ones show up as the tree that holds them.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use super::{Count, Operation};

/// Number of rows at which the table is reduced to half.
const ROWS_MAX: usize = 256;

/// Longer paths are counted under an ancestor.
const PATH_BYTES_MAX: usize = 256;

/// The round trips for one file, or for several below one directory.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PathLine {
    /// Chosen by a guest, so not safe to display. Invalid UTF-8 is replaced.
    pub path: String,
    /// Whether this is the total of the paths below `path` that have no line of their own.
    pub is_tree: bool,
    /// Round trips and bytes.
    pub count: Count,
    /// Round trips by the name of the operation, most frequent first.
    pub operations: Vec<(String, u64)>,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
struct Key {
    path: String,
    is_tree: bool,
}

impl Key {
    /// Returns the row into which this one is merged, or `None` for the total of the root directory.
    fn above(&self) -> Option<Self> {
        let parent = Path::new(&self.path).parent().and_then(Path::to_str);
        let above = Self {
            path: parent.unwrap_or("/").to_owned(),
            is_tree: true,
        };
        (above != *self).then_some(above)
    }
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Row {
    count: Count,
    operations: BTreeMap<Operation, u64>,
}

/// Round trips by path.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Paths(HashMap<Key, Row>);

impl Paths {
    /// Counts a round trip of `bytes` bytes for `path`.
    pub fn add(&mut self, mut path: PathBuf, operation: Operation, bytes: usize) {
        let mut is_tree = false;
        while path.as_os_str().len() > PATH_BYTES_MAX && path.pop() {
            is_tree = true;
        }

        let path = path.to_string_lossy().into_owned();
        let row = self.0.entry(Key { path, is_tree }).or_default();
        let bytes = bytes as u64;
        row.count = row.count.and(Count { trips: 1, bytes });
        *row.operations.entry(operation).or_default() += 1;

        if self.0.len() >= ROWS_MAX {
            self.reduce(ROWS_MAX / 2);
        }
    }

    /// Merges the cheapest rows into their directories' totals until at most `rows` remain. Among equally cheap
    /// rows the longest path goes first, so that siblings meet before they rise further.
    pub fn reduce(&mut self, rows: usize) {
        let rank = |key: &Key, row: &Row| (row.count.trips, Reverse(key.path.len()), key.clone());
        let mut queue: BTreeSet<_> = self.0.iter().map(|(key, row)| rank(key, row)).collect();

        while self.0.len() > rows
            && let Some((.., key)) = queue.pop_first()
        {
            let Some((above, row)) = key.above().and_then(|above| Some((above, self.0.remove(&key)?))) else {
                continue;
            };
            let total = self.0.entry(above.clone()).or_default();
            queue.remove(&rank(&above, total));
            total.count = total.count.and(row.count);
            for (operation, trips) in row.operations {
                *total.operations.entry(operation).or_default() += trips;
            }
            queue.insert(rank(&above, total));
        }
    }

    /// Returns each row's path, whether it is the total of a tree, and its round trips by operation.
    pub fn operations(&self) -> impl Iterator<Item = (&str, bool, &BTreeMap<Operation, u64>)> {
        (self.0.iter()).map(|(key, row)| (key.path.as_str(), key.is_tree, &row.operations))
    }

    /// Returns the rows, most round trips first.
    pub fn lines(&self) -> Vec<PathLine> {
        let mut rows: Vec<_> = self.0.iter().collect();
        rows.sort_by_key(|(key, row)| (Reverse(row.count.trips), *key));

        let line = |(key, row): (&Key, &Row)| {
            let mut named = BTreeMap::<String, u64>::new();
            for (operation, trips) in &row.operations {
                *named.entry(operation.name()).or_default() += trips;
            }
            let mut operations: Vec<_> = named.into_iter().collect();
            operations.sort_by_key(|(_, trips)| Reverse(*trips));
            PathLine {
                path: key.path.clone(),
                is_tree: key.is_tree,
                count: row.count,
                operations,
            }
        };
        rows.into_iter().map(line).collect()
    }
}

#[cfg(test)]
mod tests {
    use afield_abi::fuse::Opcode;

    use super::*;

    const OPEN: Operation = Operation::File(Opcode::Open as u32);

    fn summary(paths: &Paths) -> Vec<(String, bool, u64)> {
        let lines = paths.lines().into_iter();
        lines
            .map(|line| (line.path, line.is_tree, line.count.trips))
            .collect()
    }

    #[test]
    fn cheap_paths_are_merged_and_expensive_ones_stay() {
        let mut paths = Paths::default();
        for number in 0..10 * ROWS_MAX as u64 {
            paths.add(format!("/lib/p{number}/index").into(), OPEN, 1);
            if number % 10 == 0 {
                paths.add("/etc/hot".into(), OPEN, 1);
            }
            assert!(paths.0.len() < ROWS_MAX);
        }

        paths.reduce(2);
        assert_eq!(
            summary(&paths),
            [("/lib".into(), true, 2560), ("/etc/hot".into(), false, 256)]
        );
        paths.reduce(0);
        assert_eq!(summary(&paths), [("/".into(), true, 2816)]);
        assert_eq!(paths.lines()[0].operations, [("open".into(), 2816)]);
    }

    #[test]
    fn long_and_relative_paths_are_bounded() {
        let mut paths = Paths::default();
        paths.add(format!("/a/{}/b", "x".repeat(5000)).into(), OPEN, 1);
        assert_eq!(summary(&paths), [("/a".into(), true, 1)]);

        for path in ["", "..", "a/../b", "/", &"y".repeat(5000)] {
            paths.add(path.into(), OPEN, 1);
        }
        paths.reduce(0);
        assert_eq!(summary(&paths), [("/".into(), true, 6)]);
    }
}
