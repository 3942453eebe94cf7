//! Sends the header of an SQLite WAL index after the entries that it publishes.
//!
//! The kernel writes mapped pages back in the order of their addresses, not of the stores. SQLite reads this header without a
//! lock, and corrupts the database if it finds a commit there whose entries are missing. So a changed header is withheld until
//! a later pass has written all other pages back. A writer unlocks the file after each change, which causes such a pass.
//!
//! # References
//! <https://sqlite.org/walformat.html>

use std::collections::VecDeque;
use std::ops::Range;

use afield_linux::Limit;

use super::Client;

/// Both copies of the header begin with this number.
const VERSION: [u8; 4] = 3_007_000u32.to_ne_bytes();
const COPY_BYTES: usize = 48;
const HEADER_BYTES: usize = 2 * COPY_BYTES;

/// Beyond this, a pass is made without waiting for an unlock. SQLite has about one header for each database.
const WITHHELD_MAX: Limit = Limit::new(4096, 1);

#[derive(Debug, Default)]
pub(super) struct WalHeaders {
    /// The serial number, inode and request of each.
    withheld: VecDeque<(u64, u64, Vec<u8>)>,
    count: u64,
}

/// Removes and returns those of the modified `ranges` of `pages` that lie in a header.
pub(super) fn take_header(offset: u64, pages: &[u8], ranges: &mut Vec<Range<usize>>) -> Vec<Range<usize>> {
    let has_copy = |start| {
        pages
            .get(start..)
            .is_some_and(|copy: &[u8]| copy.starts_with(&VERSION))
    };
    if offset != 0 || !has_copy(0) || !has_copy(COPY_BYTES) {
        return Vec::new();
    }

    let header = ranges
        .iter()
        .map(|range| range.start..range.end.min(HEADER_BYTES));
    let header = header.filter(|range| !range.is_empty()).collect();
    ranges.retain_mut(|range| {
        range.start = range.start.max(HEADER_BYTES);
        range.start < range.end
    });
    header
}

impl Client {
    pub(super) fn withhold_header(&mut self, inode: u64, request: Vec<u8>) {
        let headers = &mut self.wal_headers;
        headers.count += 1;
        headers.withheld.push_back((headers.count, inode, request));
    }

    /// Returns whether so many headers are withheld that all mapped pages should be written back now.
    pub fn has_many_headers(&self) -> bool {
        self.wal_headers.withheld.len() > WITHHELD_MAX.get()
    }

    /// Returns whether home would answer a read of `inode` with an older header than the guests have written.
    pub fn withholds_header(&self, inode: u64) -> bool {
        self.wal_headers.withheld.iter().any(|header| header.1 == inode)
    }

    /// Returns the serial number of the newest withheld header.
    pub fn newest_header(&self) -> Option<u64> {
        self.wal_headers.withheld.back().map(|header| header.0)
    }

    /// Sends the headers for whose serial number and inode `is_due` holds.
    pub fn send_headers(&mut self, is_due: impl Fn(u64, u64) -> bool) {
        for (number, inode, request) in std::mem::take(&mut self.wal_headers.withheld) {
            match is_due(number, inode) {
                true => self.send_ranges(request),
                false => self.wal_headers.withheld.push_back((number, inode, request)),
            }
        }
    }
}
