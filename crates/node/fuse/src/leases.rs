//! Allocates shared memory buffers for large reads and writes. A node shares memory with home if both run on
//! the same machine.
//!
//! A buffer stays allocated until home has answered the read or write, even if the guest has exited. A deputy
//! may still be using the buffer.

use std::collections::HashMap;
use std::io;
use std::os::fd::BorrowedFd;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use afield_guests::sys::memory;
use afield_link::sys::{AREA_BYTES, Area, RawSlice, RawSliceMut};

/// Size of a slot, the allocation unit of the memory shared with home. A buffer consists of contiguous slots.
const SLOT_BYTES: usize = 64 << 10;

/// Number of fixed-size allocation units (slots) in the memory shared with home.
const SLOTS: usize = AREA_BYTES / SLOT_BYTES;

/// Minimum size of a read or write whose data goes through memory shared with home. Smaller amounts of data
/// are sent in the message itself.
pub const LENGTH_MIN: usize = 8 << 10;

/// Maximum size of a shared memory buffer.
pub const LENGTH_MAX: usize = 16 * SLOT_BYTES;

/// The allocator for memory shared with home.
#[derive(Debug)]
pub struct SharedBuffers {
    area: Area,
    /// For each fixed-size slot of the memory shared with home, whether it is allocated to a buffer.
    allocated: Mutex<[bool; SLOTS]>,
    /// The shared memory buffers of reads and writes that await home's reply. The key is the request's frame
    /// ID.
    in_flight: Mutex<HashMap<u64, SharedBuffer>>,
}

/// A buffer in memory shared with home. It is freed on drop.
#[derive(Debug)]
pub struct SharedBuffer {
    leases: Arc<SharedBuffers>,
    /// The offset of this buffer in the memory shared with home, in units of `SLOT_BYTES`. The buffer
    /// occupies `count` such units.
    first: usize,
    count: usize,
    length: usize,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl SharedBuffers {
    /// Maps the shared memory `file` and creates an allocator for it.
    pub fn new(file: BorrowedFd<'_>) -> io::Result<Arc<Self>> {
        Ok(Arc::new(Self {
            area: Area::map(file)?,
            allocated: Mutex::new([false; SLOTS]),
            in_flight: Mutex::default(),
        }))
    }

    /// Allocates `length` bytes in the memory shared with home. Returns `None` if `length` is outside
    /// `LENGTH_MIN..=LENGTH_MAX` or there is not enough free space.
    pub fn allocate(self: &Arc<Self>, length: usize) -> Option<SharedBuffer> {
        if !(LENGTH_MIN..=LENGTH_MAX).contains(&length) {
            return None;
        }
        let count = length.div_ceil(SLOT_BYTES);
        let mut lent = lock(&self.allocated);
        // First fit, so that little of the memory is ever touched.
        let first = lent.windows(count).position(|row| !row.contains(&true))?;
        lent[first..first + count].fill(true);
        Some(SharedBuffer {
            leases: Arc::clone(self),
            first,
            count,
            length,
        })
    }

    /// Keeps the shared memory buffer `lease` allocated until home has finished with it. `id` is the frame ID
    /// of the read or write request that uses the buffer.
    pub fn keep(&self, id: u64, lease: SharedBuffer) {
        lock(&self.in_flight).insert(id, lease);
    }

    /// Removes and returns the shared memory buffer of the read or write request with frame ID `id`. Call
    /// once home has answered the request, or if sending it failed.
    pub fn take(&self, id: u64) -> Option<SharedBuffer> {
        lock(&self.in_flight).remove(&id)
    }
}

impl SharedBuffer {
    /// Returns the offset and length of this buffer within the memory shared with home.
    pub fn extent(&self) -> (usize, usize) {
        (self.first * SLOT_BYTES, self.length)
    }

    /// Copies `bytes` to the start of this shared memory buffer. `bytes` must not be longer than the buffer.
    pub fn put(&self, bytes: &[u8]) {
        let fits = bytes.len() <= self.length && self.leases.area.put(self.first * SLOT_BYTES, bytes);
        debug_assert!(fits);
    }

    /// Copies the start of this shared memory buffer into `bytes`. `bytes` must not be longer than the
    /// buffer.
    pub fn get(&self, bytes: &mut [u8]) {
        let fits = bytes.len() <= self.length && self.leases.area.get(self.first * SLOT_BYTES, bytes);
        debug_assert!(fits);
    }

    /// Shrinks this buffer to `length` bytes, and frees the space that it no longer needs in the memory
    /// shared with home.
    pub fn shrink(&mut self, length: usize) {
        self.length = self.length.min(length);
        let count = self.length.div_ceil(SLOT_BYTES).clamp(1, self.count);
        lock(&self.leases.allocated)[self.first + count..self.first + self.count].fill(false);
        self.count = count;
    }

    /// Returns this shared memory buffer as a raw slice for a system call's output.
    pub fn as_destination(&self) -> RawSliceMut<'_> {
        let buffer = self.leases.area.slice_mut(self.first * SLOT_BYTES, self.length);
        buffer.unwrap_or_else(|| (&mut [][..]).into())
    }

    /// Returns up to `count` bytes from the start of this shared memory buffer.
    pub fn data(&self, count: usize) -> RawSlice<'_> {
        let data = self
            .leases
            .area
            .slice(self.first * SLOT_BYTES, count.min(self.length));
        data.unwrap_or_else(|| (&[][..]).into())
    }

    /// Copies up to `length` bytes from `address` in guest thread `tid` to offset `start` in this shared
    /// memory buffer.
    pub fn read_guest(&self, tid: i32, address: u64, start: usize, length: usize) -> io::Result<()> {
        let length = length.min(self.length.saturating_sub(start));
        match self
            .leases
            .area
            .slice_mut(self.first * SLOT_BYTES + start, length)
        {
            Some(buffer) => memory::read_to(tid, address, &buffer),
            None => Err(io::ErrorKind::InvalidInput.into()),
        }
    }
}

impl Drop for SharedBuffer {
    fn drop(&mut self) {
        lock(&self.leases.allocated)[self.first..self.first + self.count].fill(false);
    }
}

#[cfg(test)]
mod tests {
    use std::os::fd::AsFd;

    use super::*;

    #[test]
    fn slots_are_disjoint_and_reused() {
        let file = Area::create().unwrap();
        let leases = SharedBuffers::new(file.as_fd()).unwrap();
        assert!(leases.allocate(LENGTH_MIN - 1).is_none());
        assert!(leases.allocate(LENGTH_MAX + 1).is_none());
        let mut lent = Vec::new();
        while let Some(lease) = leases.allocate(SLOT_BYTES + 1) {
            lent.push(lease);
        }
        let mut places: Vec<_> = lent.iter().map(|lease| lease.extent().0).collect();
        places.dedup();
        assert_eq!(places.len(), SLOTS / 2);
        lent.swap_remove(3);
        lent.swap_remove(0);
        assert!(leases.allocate(LENGTH_MAX).is_none());
        assert_eq!(leases.allocate(LENGTH_MIN).map(|lease| lease.extent().0), Some(0));
        lent.clear();
        let mut all: Vec<_> = (0..SLOTS).map_while(|_| leases.allocate(LENGTH_MAX)).collect();
        assert_eq!(all.len(), SLOTS / 16);
        let mut last = all.pop().unwrap();
        assert!(leases.allocate(LENGTH_MIN).is_none());
        last.shrink(SLOT_BYTES + 1);
        assert_eq!(last.extent().1, SLOT_BYTES + 1);
        let rest = leases.allocate(14 * SLOT_BYTES).unwrap();
        assert_eq!(rest.extent().0, last.extent().0 + 2 * SLOT_BYTES);
        drop((last, rest));
        assert!(leases.allocate(LENGTH_MAX).is_some());
        leases.keep(7, all.into_iter().next().unwrap());
        assert!(leases.take(8).is_none());
        assert_eq!(leases.take(7).map(|lease| lease.extent()), Some((0, LENGTH_MAX)));
    }
}
