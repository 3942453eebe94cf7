//! Lists processes, threads and children, and walks the process tree.

use std::collections::{HashMap, HashSet, VecDeque};
use std::fmt::Display;
use std::io;
use std::str::FromStr;

use rustix::fs::{Dir, OFlags};

use super::Stat;
use crate::Pid;

/// The numeric entries of `/proc/{directory}`. The kernel lists processes and descriptors in ascending order.
pub fn numbers_in<T: FromStr>(directory: &str) -> io::Result<Vec<T>> {
    let mut numbers = Vec::new();
    for entry in Dir::new(super::open(directory, OFlags::DIRECTORY)?)? {
        numbers.extend(entry?.file_name().to_string_lossy().parse::<T>());
    }
    Ok(numbers)
}

/// All visible processes.
pub fn processes() -> io::Result<Vec<Pid>> {
    numbers_in(".")
}

/// The threads of a process, oldest first.
pub fn threads(process: impl Display) -> io::Result<Vec<Pid>> {
    numbers_in(&format!("{process}/task"))
}

/// Returns `None` if the process does not exist.
pub fn parent(pid: Pid) -> Option<Pid> {
    Stat::of(pid).ok()?.field(4)
}

/// Returns the children of a process, including zombies. The list is exact only if the process is stopped.
pub fn children(pid: Pid) -> Vec<Pid> {
    if super::open("thread-self/children", OFlags::PATH).is_err() {
        // The kernel was built without `CONFIG_PROC_CHILDREN`.
        let all = processes().into_iter().flatten();
        return all.filter(|&other| parent(other) == Some(pid)).collect();
    }

    let of_thread = |tid| super::read(&format!("{pid}/task/{tid}/children"));
    let list: String = threads(pid).into_iter().flatten().flat_map(of_thread).collect();
    list.split_whitespace().flat_map(str::parse).collect()
}

/// The relation between parents and children.
#[derive(Debug)]
pub struct ProcessTree {
    /// The children by parent, or `None` to read them during a walk.
    snapshot: Option<HashMap<Pid, Vec<Pid>>>,
}

impl ProcessTree {
    /// Reads the [`children`] of each process right after its visit, which may have stopped it.
    pub const LIVE: Self = Self { snapshot: None };

    /// Reads the parent of every process. This is slower than [`Self::LIVE`], but a child's exit cannot hide its
    /// siblings.
    pub fn snapshot() -> io::Result<Self> {
        let pairs = processes()?
            .into_iter()
            .filter_map(|pid| Some((pid, parent(pid)?)));
        Ok(Self::of_pairs(pairs))
    }

    fn of_pairs(pairs: impl IntoIterator<Item = (Pid, Pid)>) -> Self {
        let mut children: HashMap<Pid, Vec<Pid>> = HashMap::new();
        for (child, parent) in pairs {
            children.entry(parent).or_default().push(child);
        }
        Self {
            snapshot: Some(children),
        }
    }

    /// Visits `roots` and then their descendants, each once and after its parent. `visit` gets the process and,
    /// unless that is a root, its parent. It returns whether to visit the children.
    pub fn walk(&self, roots: &[Pid], mut visit: impl FnMut(Pid, Option<Pid>) -> bool) {
        let mut queue: VecDeque<_> = roots.iter().map(|&pid| (pid, None)).collect();
        // A pid that is reused meanwhile may appear to be its own ancestor.
        let mut seen = HashSet::new();

        while let Some((pid, parent)) = queue.pop_front() {
            if seen.insert(pid) && visit(pid, parent) {
                let children = match &self.snapshot {
                    Some(snapshot) => snapshot.get(&pid).cloned().unwrap_or_default(),
                    None => children(pid),
                };
                queue.extend(children.into_iter().map(|child| (child, Some(pid))));
            }
        }
    }

    /// Returns `roots` and their descendants, without the subtrees of the descendants that `is_wanted` rejects.
    pub fn descendants(&self, roots: &[Pid], is_wanted: impl Fn(Pid) -> bool) -> Vec<Pid> {
        let mut found = Vec::new();
        self.walk(roots, |pid, parent| {
            let is_included = parent.is_none() || is_wanted(pid);
            found.extend(is_included.then_some(pid));
            is_included
        });
        found
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_walk_finds_each_descendant_once_and_after_its_parent() {
        let pairs = [(5, 4), (3, 1), (4, 3), (6, 1), (7, 6), (3, 5)];
        let tree = ProcessTree::of_pairs(pairs.map(|(child, parent)| (Pid::new(child), Pid::new(parent))));
        let find = |roots: &[u32], rejected: u32| -> Vec<u32> {
            let roots: Vec<Pid> = roots.iter().copied().map(Pid::new).collect();
            let found = tree.descendants(&roots, |pid| pid.get() != rejected);
            found.into_iter().map(Pid::get).collect()
        };

        assert_eq!(find(&[3], 0), [3, 4, 5]);
        assert_eq!(find(&[1, 4, 1], 0), [1, 4, 3, 6, 5, 7]);
        assert_eq!(find(&[1], 3), [1, 6, 7]);
        assert_eq!(find(&[6], 6), [6, 7]);
    }
}
