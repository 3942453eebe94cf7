//! Gives guests' System V shared memory segments random ids, so that they are unlikely to match ids at home.
//!
//! For example, an X11 client on a node sends a segment's id to its server at home. Both kernels normally
//! allocate ids from 0, so the server could attach another program's segment. With a random id the server
//! finds no segment, and the client sends its images over the socket instead.

use std::fs::{File, OpenOptions};
use std::io;
use std::os::fd::OwnedFd;
use std::os::unix::fs::FileExt as _;
use std::thread;
use std::time::{Duration, Instant};

use afield_sync::{Mutex, rank};

/// The sysctl that sets the id of the next System V shared memory segment. It applies to the IPC namespace of
/// the process that opens the file.
const NEXT: &str = "/proc/sys/kernel/shm_next_id";

/// The value of `shm_next_id` when the kernel chooses the id.
const NONE: &[u8] = b"-1\n";

/// Lowest System V shared memory id given to guests, which use the upper half of the id space.
const FIRST: u32 = 1 << 30;

/// The bit that is cleared in the random ids chosen for guests' System V shared memory segments. An id's low
/// 15 bits select a slot in the kernel's segment table. Clearing the highest of them leaves room above that
/// slot, where the kernel searches if the slot is taken.
const SLOTS: u32 = 1 << 14;

/// Maximum time to wait for a guest's `shmget` to use the segment id that the node wrote to the `shm_next_id`
/// sysctl. A `shmget` that finds an existing segment never uses the id, so the wait needs a limit.
const CALL_LIMIT: Duration = Duration::from_millis(2);

/// Polling interval while waiting for a guest's `shmget` to use the id written to `shm_next_id`.
const POLL_INTERVAL: Duration = Duration::from_micros(20);

/// Opens the `shm_next_id` sysctl, which exists only with `CONFIG_CHECKPOINT_RESTORE`. The caller must be
/// inside the guests' sandbox and have capabilities in the sandbox's user namespace.
pub fn open() -> io::Result<OwnedFd> {
    let file = OpenOptions::new().read(true).write(true).open(NEXT)?;
    Ok(file.into())
}

/// Assigns random ids to guests' System V shared memory segments.
#[derive(Debug)]
pub struct Segments {
    next: Mutex<Option<File>, rank::SupervisorTable>,
}

impl Segments {
    /// Creates the allocator of System V shared memory ids. `next` is the `shm_next_id` sysctl file returned
    /// by [`open`].
    pub fn new(next: Option<OwnedFd>) -> Self {
        Self {
            next: Mutex::new(next.map(File::from)),
        }
    }

    /// Makes the kernel give the next System V shared memory segment a random id, so that it is unlikely to
    /// match a segment at home. Then calls `go_on` to resume the guest's `shmget`.
    pub fn number(&self, go_on: impl FnOnce()) {
        // Serialize calls: the id goes to the next segment created by any process.
        let next = self.next.lock();
        let Some(next) = next.as_ref() else {
            return go_on();
        };
        let mut random = [0; 4];
        let chosen = rustix::rand::getrandom(&mut random, rustix::rand::GetRandomFlags::empty())
            .map_err(io::Error::from)
            .and_then(|_| next.write_at(number(u32::from_ne_bytes(random)).to_string().as_bytes(), 0));
        go_on();
        if let Err(error) = chosen {
            tracing::debug!("numbering a segment: {error}");
            return;
        }
        let begin = Instant::now();
        while !is_consumed(next) && begin.elapsed() < CALL_LIMIT {
            thread::sleep(POLL_INTERVAL);
        }
    }
}

/// Maps a random value to a System V shared memory id in the range reserved for guests.
fn number(random: u32) -> u32 {
    FIRST | random & (FIRST - 1) & !SLOTS
}

/// Returns whether `shmget` has used the id written to `shm_next_id`, which resets that sysctl to -1.
fn is_consumed(next: &File) -> bool {
    let mut text = [0; 16];
    next.read_at(&mut text, 0)
        .is_ok_and(|count| &text[..count] == NONE)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_are_positive_and_have_a_valid_slot() {
        for random in [0, 1, u32::MAX, 0x8000_7fff, 0x1234_5678] {
            let number = number(random);
            assert!(number >= FIRST && i32::try_from(number).is_ok(), "{number}");
            assert!(number % (2 * SLOTS) < SLOTS, "{number}");
        }
    }
}
