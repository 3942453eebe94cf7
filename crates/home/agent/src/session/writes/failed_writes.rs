//! Remembers the synchronous writes that have failed, in case the node has answered them itself during an outage.

use std::collections::{HashMap, VecDeque};
use std::ops::RangeInclusive;

use afield_linux::Errno;

/// Maximum number of writes that are retained, and of their bytes.
const RETAINED_MAX: usize = 4096;
const BYTES_MAX: usize = 64 << 20;

/// The number of groups of inodes for which older failures are summarized.
const GROUPS: u64 = 4096;

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Failure {
    pub id: u64,
    pub inode: u64,
    pub errno: Errno,
    /// An asynchronous request for the part that was not written.
    pub rest: Vec<u8>,
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Fate {
    Written,
    Failed(Failure),
    /// It may be among the failures that are no longer retained, of which the last had this error.
    Unknown(Errno),
}

#[derive(Debug, Default)]
pub(crate) struct FailedWrites {
    /// Oldest first.
    retained: VecDeque<Failure>,
    bytes: usize,
    /// The IDs that enclose the older failures, by group.
    dropped: HashMap<u64, (RangeInclusive<u64>, Errno)>,
}

impl FailedWrites {
    pub fn add(&mut self, failure: Failure) {
        self.bytes += failure.rest.len();
        self.retained.push_back(failure);

        while (self.retained.len() > RETAINED_MAX || self.bytes > BYTES_MAX)
            && let Some(Failure {
                id,
                inode,
                errno,
                rest,
            }) = self.retained.pop_front()
        {
            self.bytes -= rest.len();
            let group = self.dropped.entry(inode % GROUPS).or_insert((id..=id, errno));
            *group = (id.min(*group.0.start())..=id.max(*group.0.end()), errno);
        }
    }

    /// Looks up a write that home has finished executing.
    pub fn fate(&self, inode: u64, id: u64) -> Fate {
        match (
            self.retained.iter().rfind(|it| it.id == id),
            self.dropped.get(&(inode % GROUPS)),
        ) {
            (Some(failure), _) => Fate::Failed(failure.clone()),
            (None, Some((ids, errno))) if ids.contains(&id) => Fate::Unknown(*errno),
            _ => Fate::Written,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_number_of_failures_turns_one_into_a_success() {
        for (count, bytes) in [(RETAINED_MAX as u64 + 9, 1), (9, BYTES_MAX / 4)] {
            let mut failed = FailedWrites::default();
            for id in 0..count {
                failed.add(Failure {
                    id,
                    inode: 7,
                    errno: Errno::ENOSPC,
                    rest: vec![0; bytes],
                });
            }

            assert!((0..count).all(|id| failed.fate(7, id) != Fate::Written));
            assert_eq!(failed.fate(7, 0), Fate::Unknown(Errno::ENOSPC));
            assert_eq!(
                [failed.fate(8, 0), failed.fate(7, count)],
                [Fate::Written, Fate::Written]
            );
        }
    }
}
