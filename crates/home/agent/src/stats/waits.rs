//! Counts the round trips that slow a job down during one interval, and finds their main cause.

use std::collections::{BTreeMap, HashMap};
use std::path::{Path, PathBuf};

use afield_abi::fuse::Opcode;
use afield_abi::syscalls::{self, Arg, nr};
use afield_proto::trips::{Cause, Operation};

/// Maximum number of combinations of operation and directory. Further ones are counted without the directory.
const ROWS_MAX: usize = 512;

#[derive(Debug, Default)]
pub(crate) struct Waits {
    /// Round trips by operation, and by the directory of the file.
    rows: HashMap<(Operation, Option<PathBuf>), u64>,
}

impl Waits {
    pub(crate) fn add(&mut self, cause: Cause, operation: Operation, path: Option<&Path>) {
        // The next run finds the cache filled.
        if cause == Cause::Miss {
            return;
        }

        let directory = path
            .and_then(Path::parent)
            .filter(|path| path.is_absolute() && self.rows.len() < ROWS_MAX);
        *self
            .rows
            .entry((operation, directory.map(Path::to_owned)))
            .or_default() += 1;
    }

    /// Drops the round trips whose pace others may have set. A job that connects as often as it accepts is its own client, as
    /// a test suite is, and so sets that pace itself.
    pub(crate) fn self_paced(mut self) -> Self {
        let calls = |number| {
            self.rows
                .get(&(Operation::Call(number), None))
                .copied()
                .unwrap_or(0)
        };
        let (accepts, connects) = (calls(nr::ACCEPT) + calls(nr::ACCEPT4), calls(nr::CONNECT));
        // An event loop accepts until the call fails.
        if !(1..=3 * connects).contains(&accepts) {
            self.rows
                .retain(|(operation, _), _| !depends_on_others(*operation));
        }
        self
    }

    /// Returns the number of round trips that a contained job would not make.
    pub(crate) fn internal(&self) -> u64 {
        let rows = self
            .rows
            .iter()
            .filter(|((operation, directory), _)| match directory {
                Some(directory) => ["/proc", "/sys/fs/cgroup", "/dev/shm", "/dev/pts"]
                    .iter()
                    .any(|tree| directory.starts_with(tree)),
                None => !matches!(operation, Operation::File(_)),
            });
        rows.map(|(_, trips)| trips).sum()
    }

    /// Returns a tree whose files cause most of the round trips.
    pub(crate) fn busiest_tree(&self) -> Option<&Path> {
        let directories = self.by_directory(|_| true);
        let tree = common_tree(&directories)?;
        let within = directories
            .iter()
            .filter(|(directory, _)| directory.starts_with(tree));
        (2 * within.map(|(_, trips)| trips).sum::<u64>() > self.total()).then_some(tree)
    }

    pub(crate) fn total(&self) -> u64 {
        self.rows.values().sum()
    }

    /// Returns the most frequent operation, and the directory in which most of its files are.
    pub(crate) fn main_cause(&self) -> Option<(Operation, Option<&Path>)> {
        let mut totals = BTreeMap::<Operation, u64>::new();
        for ((operation, _), trips) in &self.rows {
            *totals.entry(*operation).or_default() += trips;
        }

        let (main, _) = totals.into_iter().max_by_key(|(_, trips)| *trips)?;
        Some((
            main,
            common_tree(&self.by_directory(|operation| operation == main)),
        ))
    }

    /// Returns a tree that would save most of the round trips if the job held it. `may_hold` tests one directory.
    pub(crate) fn tree_to_hold(&self, may_hold: impl Fn(&Path) -> bool) -> Option<&Path> {
        let mut saved = self.by_directory(changes_name);
        // The first change in each directory waits anyway.
        saved.values_mut().for_each(|trips| *trips -= 1);
        saved.retain(|directory, trips| *trips > 0 && may_hold(directory));

        // Programs also inspect and adjust the files that they create.
        let related = self.by_directory(concerns_attributes).into_iter();
        let related = related.filter_map(|(directory, trips)| saved.contains_key(directory).then_some(trips));
        let is_most = 2 * related.chain(saved.values().copied()).sum::<u64>() > self.total();
        common_tree(&saved).filter(|_| is_most)
    }

    fn by_directory(&self, is_wanted: impl Fn(Operation) -> bool) -> BTreeMap<&Path, u64> {
        let mut totals = BTreeMap::new();
        for ((operation, directory), trips) in &self.rows {
            if let Some(directory) = directory.as_deref().filter(|_| is_wanted(*operation)) {
                *totals.entry(directory).or_default() += trips;
            }
        }
        totals
    }
}

/// Returns the deepest directory, other than the root, that contains three quarters of the round trips.
fn common_tree<'a>(directories: &BTreeMap<&'a Path, u64>) -> Option<&'a Path> {
    let mut trees = BTreeMap::<&Path, u64>::new();
    for (directory, trips) in directories {
        directory
            .ancestors()
            .for_each(|tree| *trees.entry(tree).or_default() += trips);
    }

    let total: u64 = directories.values().sum();
    let (tree, _) = trees.into_iter().rfind(|(_, trips)| 4 * trips >= 3 * total)?;
    tree.parent().map(|_| tree)
}

/// Returns whether input, clients or children may set the pace of an operation, rather than the link.
fn depends_on_others(operation: Operation) -> bool {
    match operation {
        Operation::Object(_) | Operation::Call(nr::SOCKET) => true,
        Operation::Call(number) => {
            syscalls::row(number).is_none_or(|row| row.blocks || row.shape(&[0; 6]).contains(&Arg::Fd))
        }
        Operation::File(_) | Operation::Fork => false,
    }
}

fn concerns_attributes(operation: Operation) -> bool {
    [
        Opcode::Access,
        Opcode::Lookup,
        Opcode::GetAttributes,
        Opcode::Statx,
        Opcode::SetAttributes,
    ]
    .into_iter()
    .any(|opcode| operation == Operation::File(opcode as u32))
}

fn changes_name(operation: Operation) -> bool {
    use Opcode::{Create, Link, MakeDirectory, RemoveDirectory, Rename, Rename2, SymbolicLink, Unlink};
    [
        Create,
        Link,
        MakeDirectory,
        RemoveDirectory,
        Rename,
        Rename2,
        SymbolicLink,
        Unlink,
    ]
    .into_iter()
    .any(|opcode| operation == Operation::File(opcode as u32))
}

#[cfg(test)]
mod tests {
    use afield_link::wire::HandleOp;

    use super::*;

    fn add(waits: &mut Waits, opcode: Opcode, count: u32, path: impl Fn(u32) -> String) {
        for index in 0..count {
            waits.add(
                Cause::Change,
                Operation::File(opcode as u32),
                Some(path(index).as_ref()),
            );
        }
    }

    #[test]
    fn serving_and_filling_the_cache_do_not_count() {
        let mut waits = Waits::default();
        for number in [
            nr::ACCEPT4,
            nr::SETSOCKOPT,
            nr::GETPEERNAME,
            nr::SHUTDOWN,
            nr::WAIT4,
        ] {
            waits.add(Cause::HomeCall, Operation::call(number), None);
        }
        waits.add(Cause::HomeCall, Operation::Object(HandleOp::Read as u32), None);
        waits.add(Cause::Miss, Operation::File(Opcode::Read as u32), None);
        assert_eq!(waits.self_paced().total(), 0);
    }

    #[test]
    fn a_tree_is_named_only_if_it_saves_most_waits() {
        let mut waits = Waits::default();
        add(&mut waits, Opcode::Create, 9, |index| format!("/p/src/{index}/f"));
        assert_eq!(waits.tree_to_hold(|_| true), None);

        add(&mut waits, Opcode::Create, 30, |index| {
            format!("/p/build/{}/f", index % 3)
        });
        assert_eq!(waits.tree_to_hold(|_| true), Some("/p/build".as_ref()));
        assert_eq!(waits.tree_to_hold(|_| false), None);

        add(&mut waits, Opcode::Sync, 40, |_| "/p/build/f".into());
        assert_eq!(waits.tree_to_hold(|_| true), None);
        assert_eq!(
            (waits.busiest_tree(), waits.internal()),
            (Some("/p/build".as_ref()), 0)
        );
        assert_eq!(
            waits.main_cause(),
            Some((Operation::File(Opcode::Sync as u32), Some("/p/build".as_ref())))
        );
    }
}
