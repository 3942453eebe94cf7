//! Runs in which all processes store into one mapped file without a lock. Each owns every eighth byte, its *column*, so
//! natively no store is lost.

use std::io;

use afield_file_client::page_snapshots::{Disk, Page};
use fastrand::Rng;

use crate::page_bytes;
use crate::script::Call;

pub const PATH: &str = "b";
const PAGES: usize = 10;
const COLUMNS: usize = 8;

/// Sets the first `rows` bytes of a column in one page.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Store {
    pub page: usize,
    column: usize,
    rows: usize,
    pub value: u8,
}

impl Store {
    pub fn offsets(self) -> impl Iterator<Item = usize> {
        (0..self.rows).map(move |row| self.page * page_bytes() + row * COLUMNS + self.column)
    }
}

pub fn script(random: &mut Rng, column: usize) -> Vec<Call> {
    let open = Call::Open(PATH.into(), libc::O_RDWR);
    let mut calls = vec![open.clone()];
    for _ in 0..random.usize(..16) {
        calls.push(match random.u8(..10) {
            0 => open.clone(),
            1 => Call::Sync,
            2 => Call::Message,
            _ => Call::Store(Store {
                page: random.usize(..PAGES),
                column,
                rows: [1, 8, 100][random.usize(..3)],
                value: random.u8(..),
            }),
        });
    }
    calls
}

/// Describes one of the `stores` that `file` lacks. Those of each process are in order.
pub fn check(file: &[u8], stores: &[Store]) -> Result<(), String> {
    let mut is_overwritten = vec![false; file.len()];
    for store in stores.iter().rev() {
        for offset in store.offsets() {
            if !std::mem::replace(&mut is_overwritten[offset], true) && file[offset] != store.value {
                return Err(format!("{store:?} is lost: byte {offset} is {}", file[offset]));
            }
        }
    }
    Ok(())
}

/// A node's disk that holds only a part of the file's snapshots.
#[derive(Debug, Default)]
pub struct SmallDisk([Option<Box<Page>>; PAGES / 3]);

impl Disk for SmallDisk {
    fn write(&mut self, slot: u32, page: &Page) -> bool {
        let slot = self.0.get_mut(slot as usize);
        slot.map(|slot| slot.insert(Box::new(*page))).is_some()
    }

    fn read(&self, slot: u32, page: &mut Page) -> io::Result<()> {
        *page = **self.0[slot as usize].as_ref().expect("a slot that was written");
        Ok(())
    }

    fn clear(&mut self) {
        *self = Self::default();
    }
}
