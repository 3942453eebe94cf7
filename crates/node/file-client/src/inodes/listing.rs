//! The listing of a held directory that the node has made up, in its own order.
//!
//! A name keeps its offset for as long as it is listed, so a stream that is open neither misses nor repeats an entry. Home does not know
//! those offsets. A listing therefore stays until the kernel forgets the directory, whoever holds or changes it by then.

use std::collections::BTreeMap;

use afield_abi::fuse::{DirectoryEntry, EntryReply, ReadRequest, entry_bytes};
use afield_linux::Limit;
use zerocopy::IntoBytes;

use super::{InodeEvent, Inodes};

/// Maximum total number of entries. Beyond it, home lists the directories.
const ENTRIES_MAX: Limit = Limit::new(1 << 18, 12);

/// The upper half of the node's offsets. ext4, whose offsets are hashes, uses it only for [`END`].
const OFFSET_TAG: u64 = 0x7fff_ffff;

/// The offset after the last entry, which means the same at home.
pub const END: u64 = i64::MAX as u64;

/// Returns whether a directory's `offset` is inside a listing that only this node can continue.
pub fn is_own_offset(offset: u64) -> bool {
    offset >> 32 == OFFSET_TAG && offset != END
}

/// What a listing says about a name.
#[derive(Debug, Clone, Copy)]
pub struct Listed {
    pub number: u64,
    /// A `DT_*` value.
    pub kind: u32,
}

#[derive(Debug, Default)]
pub struct OwnListing {
    /// By the lower half of the offset after the entry.
    entries: BTreeMap<u32, (Box<[u8]>, Listed)>,
    last: u32,
}

impl Inodes {
    /// Brings a listing up to date for a stream that begins. Returns `None` if there is no capacity.
    pub fn begin_listing(&mut self, directory: u64, current: BTreeMap<Box<[u8]>, Listed>) -> Option<()> {
        let (before, last) = self
            .get(directory)
            .listing()
            .map_or((0, 0), |it| (it.len(), it.last));
        let fits = self.usage.listed - before + current.len() <= ENTRIES_MAX.get()
            && u64::from(last) + (current.len() as u64) < u32::MAX.into();
        fits.then(|| self.apply(directory, InodeEvent::Listed(current)))
    }
}

impl OwnListing {
    pub(super) fn len(&self) -> usize {
        self.entries.len()
    }

    pub(super) fn begin(&mut self, mut current: BTreeMap<Box<[u8]>, Listed>) {
        self.entries
            .retain(|_, (name, listed)| current.remove(name).map(|now| *listed = now).is_some());

        // Some programs skip the first two entries.
        let (dots, others): (Vec<_>, Vec<_>) = current
            .into_iter()
            .partition(|(name, _)| matches!(&**name, b"." | b".."));
        for (name, listed) in dots.into_iter().chain(others) {
            self.last += 1;
            self.entries.insert(self.last, (name, listed));
        }
    }

    /// Builds the body of the reply to `read`, unless its offset is home's. Leaves out each name that `is_gone`.
    pub fn read(
        &self,
        read: &ReadRequest,
        is_plus: bool,
        is_gone: impl Fn(&[u8]) -> bool,
    ) -> Option<Vec<u8>> {
        (read.offset == 0 || read.offset >> 32 == OFFSET_TAG).then_some(())?;
        let (start, prefix_bytes) = (read.offset as u32, usize::from(is_plus) * size_of::<EntryReply>());
        let mut rest = (self.entries.range(start.saturating_add(1)..))
            .filter(|(_, (name, _))| !is_gone(name))
            .peekable();

        let mut body = Vec::new();
        while let Some((serial, (name, listed))) = rest.next() {
            let end = body.len() + entry_bytes(prefix_bytes + size_of::<DirectoryEntry>(), name.len());
            if end > read.size as usize {
                // An empty reply would signal the end of the directory.
                return (!body.is_empty()).then_some(body);
            }

            let entry = DirectoryEntry {
                inode: listed.number,
                offset: rest.peek().map_or(END, |_| OFFSET_TAG << 32 | u64::from(*serial)),
                name_length: name.len() as u32,
                kind: listed.kind,
            };
            body.resize(body.len() + prefix_bytes, 0);
            body.extend_from_slice(entry.as_bytes());
            body.extend_from_slice(name);
            body.resize(end, 0);
        }
        Some(body)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use afield_abi::fuse::Entries;

    use super::*;

    #[test]
    fn a_stream_gets_each_unchanged_name_once() {
        for seed in 0..200 {
            let (mut random, mut listing) = (fastrand::Rng::with_seed(seed), OwnListing::default());
            let mut names = BTreeSet::from_iter((0..40).map(|_| random.u8(..60).to_string()));
            let (mut unchanged, mut seen, mut offset) = (names.clone(), Vec::new(), 0);
            loop {
                // Another stream begins.
                let listed = Listed { number: 1, kind: 8 };
                let current = names.iter().map(|name| (name.as_bytes().into(), listed));
                listing.begin(current.collect());

                let (size, is_plus) = (random.u32(160..600), random.bool());
                let read = ReadRequest {
                    offset,
                    size,
                    ..ReadRequest::default()
                };
                let body = listing.read(&read, is_plus, |_| false).unwrap();
                for entry in Entries::new(&body, is_plus) {
                    seen.push(String::from_utf8(entry.name.to_vec()).unwrap());
                    offset = entry.record.directory.offset;
                }
                if body.is_empty() {
                    break;
                }

                let name = random.u8(..60).to_string();
                unchanged.remove(&name);
                if !names.remove(&name) {
                    names.insert(name);
                }
            }

            seen.retain(|name| unchanged.contains(name));
            seen.sort();
            assert_eq!(seen, Vec::from_iter(unchanged), "seed {seed}");
        }
    }
}
