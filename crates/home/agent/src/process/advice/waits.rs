//! Counts the round trips that every run of a job would make.

use std::collections::BTreeMap;
use std::path::Path;

use afield_abi::fuse::Opcode;
use afield_abi::syscalls::{self, Arg, nr};
use afield_proto::trips::{Cause, Operation, Paths};

/// The trees that a contained job has on its node.
const CONTAINED_TREES: [&str; 4] = ["/proc", "/sys/fs/cgroup", "/dev/shm", "/dev/pts"];

/// Java ends the name of a temporary file with a random number of 64 bits, which hardly ever has fewer digits.
const JAVA_DIGITS_MIN: usize = 15;

/// A lock that fails instead of blocking.
const LOCK: Operation = Operation::File(Opcode::SetLock as u32);

#[derive(Debug, Default)]
pub(super) struct Waits {
    operations: BTreeMap<Operation, u64>,
    /// Those for files, other than in `CONTAINED_TREES`.
    pub files: Paths,
    in_contained_trees: u64,
    /// Those below a name in `/tmp` that Java may have chosen.
    in_numbered_temporaries: u64,
    has_java: bool,
    has_locked_assembly: bool,
}

impl Waits {
    pub fn add(&mut self, cause: Cause, operation: Operation, path: Option<&Path>) {
        let temporary = path.and_then(|path| path.strip_prefix("/tmp").ok()?.iter().next());
        let temporary = temporary.unwrap_or_default().as_encoded_bytes();
        // Every JVM keeps its performance counters there.
        self.has_java |= temporary.starts_with(b"hsperfdata_");

        // The next run finds the cache filled.
        if cause == Cause::Miss {
            return;
        }

        *self.operations.entry(operation).or_default() += 1;
        self.has_locked_assembly |=
            operation == LOCK && path.and_then(Path::extension) == Some("dll".as_ref());
        let mut numbers = temporary.split(|byte| !byte.is_ascii_digit());
        self.in_numbered_temporaries += u64::from(numbers.any(|digits| digits.len() >= JAVA_DIGITS_MIN));
        match path {
            Some(path) if CONTAINED_TREES.iter().any(|tree| path.starts_with(tree)) => {
                self.in_contained_trees += 1
            }
            Some(path) if path.is_absolute() => self.files.add(path.to_owned(), operation, 0),
            _ => {}
        }
    }

    /// Drops the round trips whose pace others may have set. A job that connects as often as it accepts is its own client, as
    /// a test suite is, and so sets that pace itself.
    pub fn self_paced(mut self) -> Self {
        let calls = |number| {
            self.operations
                .get(&Operation::Call(number))
                .map_or(0, |trips| *trips)
        };
        let (accepts, connects) = (calls(nr::ACCEPT) + calls(nr::ACCEPT4), calls(nr::CONNECT));

        // An event loop accepts until the call fails.
        if !(1..=3 * connects).contains(&accepts) {
            self.operations
                .retain(|operation, _| !depends_on_others(*operation));
        }
        self
    }

    pub fn total(&self) -> u64 {
        self.operations.values().sum()
    }

    /// Returns the number of round trips that a contained job would not make.
    pub fn internal(&self) -> u64 {
        let all = self.operations.iter();
        let calls = all.filter(|(operation, _)| !matches!(operation, Operation::File(_)));
        self.in_contained_trees + calls.map(|(_, trips)| trips).sum::<u64>()
    }

    pub fn java_temporaries(&self) -> u64 {
        if self.has_java {
            self.in_numbered_temporaries
        } else {
            0
        }
    }

    pub fn dotnet_locks(&self) -> u64 {
        let locks = self.operations.get(&LOCK).filter(|_| self.has_locked_assembly);
        locks.map_or(0, |trips| *trips)
    }

    pub fn main_operation(&self) -> Option<Operation> {
        let (operation, _) = self.operations.iter().max_by_key(|(_, trips)| **trips)?;
        Some(*operation)
    }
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

#[cfg(test)]
mod tests {
    use afield_link::wire::HandleOp;

    use super::*;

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
    fn only_numbered_names_of_a_jvm_count_as_its_temporary_files() {
        let mut waits = Waits::default();
        let mut create = |path: &str| {
            waits.add(
                Cause::Change,
                Operation::File(Opcode::Create as u32),
                Some(path.as_ref()),
            );
            waits.java_temporaries()
        };

        assert_eq!(create("/tmp/junit6092731548821964573/a"), 0);
        assert_eq!(create("/tmp/hsperfdata_me/7"), 1);
        assert_eq!(create("/tmp/results/6092731548821964573"), 1);
        assert_eq!(create("/tmp/a6092731548821964573.tmp"), 2);
    }
}
