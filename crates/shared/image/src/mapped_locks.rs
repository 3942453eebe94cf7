//! Finds the locks in shared mappings that name a thread of a stopped process as their owner.
//!
//! A thread's robust list gives its robust mutexes exactly, so their owner can be corrected if the thread gets another id.
//! Other locks are recognized only by their layout, and might be data or another process's. They delay a move instead. So does
//! a thread that is acquiring or releasing a robust mutex, because it has its id in a register.
//!
//! A lock that is not a robust mutex is overlooked if it lies beyond the first 4 MiB of a shared mapping, or in a file
//! that counts as data. A restore from a checkpoint updates no lock in a mapped file.

use std::io;

use afield_linux::arch::PAGE_BYTES_MIN;
use afield_linux::proc::{self, Maps, MapsEntry, Status};
use afield_linux::{Pid, memory, ptrace};

use crate::ids::owner_fields;

/// The kernel's `ROBUST_LIST_LIMIT`.
const LIST_ENTRIES_MAX: usize = 2048;

/// How much of each mapping is searched for locks that are not robust. The pages may have to come from home.
const SEARCHED_BYTES: u64 = 4 << 20;

/// The distance from the futex word of glibc's mutex to its owner field.
const OWNER_OFFSET: u64 = 8;

/// A robust mutex in a mapped file, which thread `owner` holds or is about to hold.
#[derive(Debug, Clone, Copy)]
pub struct RobustMutex {
    pub inode: u64,
    /// The position of the futex word in the file.
    pub offset: u64,
    pub owner: Pid,
}

/// The locks of one process.
#[derive(Debug, Default)]
pub struct MappedLocks {
    pub robust: Vec<RobustMutex>,
    /// Entries for [`Image::lock_owners`](crate::Image::lock_owners).
    pub owners: Vec<(u64, Pid)>,
    /// A thread that must keep its id for now, and the name of the mapping.
    pub obstacle: Option<(Pid, String)>,
}

impl MappedLocks {
    /// Examines process `leader`. Files for whose path `is_data` holds are not searched.
    pub fn of(leader: Pid, is_data: impl Fn(&[u8]) -> bool) -> io::Result<Self> {
        let maps = Maps::of(leader)?;
        let shared: Vec<_> = maps
            .iter()
            .filter(|entry| entry.is_shared && entry.is_writable())
            .collect();
        let (mut locks, mut renamed) = (Self::default(), Vec::new());

        for tid in proc::threads(leader)? {
            let id = Status::of(tid)?.inner_id().unwrap_or(tid);
            renamed.extend((tid != leader).then_some(id));

            for (address, is_pending) in robust_futexes(tid)? {
                let Some(entry) = shared.iter().find(|entry| entry.range.contains(&address)) else {
                    continue;
                };
                locks.robust.push(RobustMutex {
                    inode: entry.inode,
                    offset: entry.offset + (address - entry.range.start),
                    owner: id,
                });
                if tid == leader {
                    continue;
                }

                // Another process of the group may restore the contents of memory after this one's correction.
                let field = address + OWNER_OFFSET;
                match is_pending || is_memory(entry) || owner_fields(tid, field, id).is_empty() {
                    true => locks.obstruct(id, entry),
                    false => locks.owners.push((field, id)),
                }
            }
        }

        let is_device =
            |entry: &MapsEntry<'_>| entry.name.starts_with(b"/dev/") && !entry.name.starts_with(b"/dev/shm/");
        for entry in shared.iter().filter(|_| !renamed.is_empty()) {
            if is_memory(entry) || !is_device(entry) && !is_data(entry.name) {
                locks.search(leader, entry, &renamed);
            }
        }
        Ok(locks)
    }

    fn obstruct(&mut self, id: Pid, entry: &MapsEntry<'_>) {
        self.obstacle = Some((id, String::from_utf8_lossy(entry.name).into_owned()));
    }

    fn search(&mut self, leader: Pid, entry: &MapsEntry<'_>, ids: &[Pid]) {
        let end = entry
            .range
            .end
            .min(entry.range.start.saturating_add(SEARCHED_BYTES));
        let mut page = [[0; 4]; PAGE_BYTES_MIN as usize / 4];

        for start in (entry.range.start..end).step_by(PAGE_BYTES_MIN as usize) {
            // A mapping may extend beyond the end of its file.
            if memory::read(leader, start, page.as_flattened_mut()).is_err() {
                return;
            }
            for (address, word) in (start..).step_by(8).zip(page.iter().step_by(2)) {
                let id = Pid::new(u32::from_ne_bytes(*word));
                if ids.contains(&id)
                    && !self.owners.contains(&(address, id))
                    && !owner_fields(leader, address, id).is_empty()
                {
                    return self.obstruct(id, entry);
                }
            }
        }
    }
}

fn is_memory(entry: &MapsEntry<'_>) -> bool {
    ["/memfd:", "/dev/zero", "[anon_shmem:"]
        .iter()
        .any(|start| entry.name.starts_with(start.as_bytes()))
}

/// Returns the futex words on a thread's robust list, and whether an operation on each is pending. Like the kernel, stops at
/// an invalid address.
fn robust_futexes(tid: Pid) -> io::Result<Vec<(u64, bool)>> {
    let (head, _) = ptrace::robust_list(tid)?;
    let [Ok(offset), Ok(pending)] = [8, 16].map(|field| memory::read_word(tid, head.wrapping_add(field)))
    else {
        return Ok(Vec::new());
    };

    // The lowest bit of a link marks priority inheritance.
    let next = |entry: &u64| {
        Some(memory::read_word(tid, *entry).ok()? & !1).filter(|next| ![0, head].contains(next))
    };
    let held = std::iter::successors(next(&head), next).take(LIST_ENTRIES_MAX);
    let all = held
        .map(|entry| (entry, false))
        .chain((pending != 0).then_some((pending & !1, true)));
    Ok(all
        .map(|(entry, is_pending)| (entry.wrapping_add(offset), is_pending))
        .collect())
}
