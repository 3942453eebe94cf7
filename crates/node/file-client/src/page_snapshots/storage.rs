//! Holds the contents of snapshots: in memory up to a limit, and on the node's disk beyond it.

use std::{fmt, io};

use afield_fuse_device::tables::HashMap;
use afield_linux::Limit;

use super::PAGE_BYTES;

/// Number of pages in memory (64 MiB) beyond which further ones go to the disk.
const MEMORY_PAGES_MAX: Limit = Limit::new(16 << 10, 2);

pub type Page = [u8; PAGE_BYTES];

/// Numbered slots for pages. The lowest unused number is the only new one that is written.
pub trait Disk: fmt::Debug + Send + Sync {
    /// Returns false if the page is not stored, as on a full disk.
    fn write(&mut self, slot: u32, page: &Page) -> bool;

    /// # Errors
    /// Fails if the disk does.
    fn read(&self, slot: u32, page: &mut Page) -> io::Result<()>;

    /// Frees all slots.
    fn clear(&mut self);
}

/// Where the contents of a snapshot are.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Place {
    /// There is no snapshot.
    #[default]
    Nowhere,
    Zeros,
    Memory(u32),
    Disk(u32),
}

/// Allocates numbers, reusing those that have been freed.
#[derive(Debug, Default)]
struct Slots {
    end: u32,
    free: Vec<u32>,
}

impl Slots {
    fn take(&mut self) -> u32 {
        self.free.pop().unwrap_or_else(|| {
            self.end += 1;
            self.end - 1
        })
    }
}

#[derive(Debug, Default)]
pub struct SnapshotStorage {
    memory: HashMap<u32, Box<Page>>,
    memory_slots: Slots,
    pub disk: Option<Box<dyn Disk>>,
    disk_slots: Slots,
}

impl SnapshotStorage {
    /// Returns whether memory holds pages that the disk has refused.
    pub fn is_overfull(&self) -> bool {
        self.memory.len() > MEMORY_PAGES_MAX.get()
    }

    pub fn add(&mut self, page: &Page) -> Place {
        if *page == [0; PAGE_BYTES] {
            return Place::Zeros;
        }

        if self.memory.len() >= MEMORY_PAGES_MAX.get()
            && let Some(disk) = &mut self.disk
        {
            let slot = self.disk_slots.take();
            if disk.write(slot, page) {
                return Place::Disk(slot);
            }
            self.disk_slots.free.push(slot);
        }

        let slot = self.memory_slots.take();
        self.memory.insert(slot, Box::new(*page));
        Place::Memory(slot)
    }

    /// Returns `None` if there is no such page, or the disk has lost it.
    pub fn read(&self, place: Place) -> Option<Page> {
        let mut page = [0; PAGE_BYTES];
        match place {
            Place::Nowhere => return None,
            Place::Zeros => {}
            Place::Memory(slot) => page = **self.memory.get(&slot)?,
            Place::Disk(slot) => self.disk.as_ref()?.read(slot, &mut page).ok()?,
        }
        Some(page)
    }

    pub fn remove(&mut self, place: &mut Place) {
        match std::mem::take(place) {
            Place::Nowhere | Place::Zeros => {}
            Place::Memory(slot) => {
                self.memory.remove(&slot);
                self.memory_slots.free.push(slot);
            }
            Place::Disk(slot) => self.disk_slots.free.push(slot),
        }
    }

    /// Gives the disk's space back if none of it is in use.
    pub fn trim(&mut self) {
        if self.disk_slots.free.len() == self.disk_slots.end as usize {
            self.disk_slots = Slots::default();
            self.disk.iter_mut().for_each(|disk| disk.clear());
        }
    }
}
