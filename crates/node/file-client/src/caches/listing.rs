//! A complete directory listing prefetched from home.

use afield_abi::fuse::{DirectoryEntry, DirectoryEntryPlus, Entries, EntryReply, ListedEntry, entry_bytes};
use afield_fuse_device::tables::HashMap;
use afield_link::invalidation::FOREVER_SECONDS;
use zerocopy::IntoBytes;

use afield_fuse_device::RESERVED_BITS;

use crate::inodes::listing::Listed;
use crate::request::{is_special, lasting_entry};

/// Maximum length of a file name on Linux.
const NAME_BYTES_MAX: usize = 255;

#[derive(Debug)]
struct Entry {
    /// The directory entry in `READDIRPLUS` format. Its inode ID is zero if home sent only the name, or if
    /// the inode has already been passed to the kernel.
    record: DirectoryEntryPlus,
    name: Box<[u8]>,
    /// Whether the name has changed since home sent the listing.
    is_stale: bool,
}

/// A complete prefetched directory listing.
#[derive(Debug)]
pub struct Listing {
    entries: Vec<Entry>,
    names: HashMap<Box<[u8]>, usize>,
    /// The listing is in `READDIRPLUS` format: its entries include inodes and attributes where possible.
    full: bool,
    /// True if a directory entry has changed since home sent this listing. The listing can still answer
    /// lookups of other names, but no longer `readdir`.
    changed: bool,
    /// The offset after the last entry, if the latest `readdir` has returned that entry and no name is new since.
    end: Option<u64>,
    /// Whether a guest has listed the directory.
    was_read: bool,
    bytes: usize,
}

impl Listing {
    /// Creates the listing of an empty directory.
    pub fn empty() -> Self {
        Self {
            entries: Vec::new(),
            names: HashMap::default(),
            full: true,
            // Unusable for `readdir`: home has not sent the `.` and `..` entries.
            changed: true,
            end: None,
            was_read: false,
            bytes: 0,
        }
    }

    /// Parses a directory listing from home, or returns `None` if the listing is invalid. The format is that
    /// of FUSE `READDIRPLUS` if `full` is true, and `READDIR` otherwise.
    pub fn parse(body: &[u8], full: bool) -> Option<Self> {
        let mut listing = Self {
            full,
            changed: false,
            bytes: 2 * body.len(),
            ..Self::empty()
        };

        let mut listed = Entries::new(body, full);
        for ListedEntry { record, name, .. } in &mut listed {
            let name: Box<[u8]> = name.into();
            let EntryReply {
                inode,
                entry_valid,
                attributes_valid,
                attributes,
                ..
            } = record.entry;
            let is_name = (1..=NAME_BYTES_MAX).contains(&name.len())
                && !name.iter().any(|byte| matches!(byte, 0 | b'/'));
            let lasts = entry_valid == FOREVER_SECONDS && attributes_valid == FOREVER_SECONDS;
            let is_own = matches!(&*name, b"." | b"..");
            if !is_name
                || inode != 0
                    && (!lasts || is_own || inode & RESERVED_BITS != 0 || is_special(attributes.mode))
            {
                return None;
            }

            listing.names.insert(name.clone(), listing.entries.len());
            listing.entries.push(Entry {
                record,
                name,
                is_stale: false,
            });
        }
        listed.is_finished().then_some(listing)
    }

    /// Returns the listing's approximate memory use in bytes.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns the listing's inodes that have not been passed to the kernel yet. An inode appears once for
    /// each lookup reference that the listing holds.
    pub fn inodes(&self) -> impl Iterator<Item = u64> {
        let inodes = self.entries.iter().map(|entry| entry.record.entry.inode);
        inodes.filter(|inode| *inode != 0)
    }

    /// Answers a FUSE lookup of `name` from this directory listing. Returns `None` if home must be asked.
    ///
    /// An unlisted name yields a negative entry. A positive entry is returned only once, because the caller
    /// takes over its lookup reference.
    pub fn take(&mut self, name: &[u8]) -> Option<EntryReply> {
        // An overlong name fails with a different error than a missing one, and the limit depends on home's
        // file system.
        const SURE_BYTES_MAX: usize = 143;
        if matches!(name, b"." | b"..") || name.len() > SURE_BYTES_MAX {
            return None;
        }
        let Some(at) = self.names.get(name) else {
            return Some(lasting_entry(0, Default::default()));
        };
        let entry = &mut self.entries[*at].record.entry;
        (entry.inode != 0).then(|| std::mem::take(entry))
    }

    /// Discards the inode ID and attributes from this listing's entries for `inode`. The names stay
    /// listed. Returns the number of FUSE lookup references that the caller must release at home.
    pub fn invalidate(&mut self, inode: u64) -> usize {
        let mut count = 0;
        for entry in &mut self.entries {
            if entry.record.entry.inode == inode {
                entry.record.entry = EntryReply::default();
                count += 1;
            }
        }
        count
    }

    /// Returns the names without their inodes, if guests may list them again. The kernel's copy is in its page cache, from
    /// which it can be evicted at any time.
    pub fn into_names(mut self) -> Option<Self> {
        self.entries
            .iter_mut()
            .for_each(|entry| entry.record.entry = EntryReply::default());
        (self.was_read && !self.changed).then_some(Self { full: true, ..self })
    }

    /// Marks the entry `name` as stale in this cached directory listing. A name that is not listed is added,
    /// because it may exist now.
    ///
    /// If the entry held a FUSE lookup reference, returns the inode so that the caller can release the
    /// reference.
    pub fn invalidate_name(&mut self, name: &[u8]) -> Option<u64> {
        self.changed = true;
        let Some(at) = self.names.get(name) else {
            let record = DirectoryEntryPlus::default();
            self.end = None;
            self.bytes += 2 * (size_of::<Entry>() + name.len());
            self.names.insert(name.into(), self.entries.len());
            let name = name.into();
            self.entries.push(Entry {
                record,
                name,
                is_stale: true,
            });
            return None;
        };
        self.entries[*at].is_stale = true;
        let entry = std::mem::take(&mut self.entries[*at].record.entry);
        (entry.inode != 0).then_some(entry.inode)
    }

    /// Returns what home has listed for `name`, unless that has changed since. Returns nothing from a listing without attributes,
    /// since `ls -l` would then have to look up each entry.
    pub fn listed(&self, name: &[u8]) -> Option<Listed> {
        let entry = &self.entries[*self.names.get(name)?];
        let DirectoryEntry {
            inode: number, kind, ..
        } = entry.record.directory;
        (self.full && !entry.is_stale).then_some(Listed { number, kind })
    }

    /// Builds a FUSE `READDIR` reply from this listing. If `plus` is true, the format is `READDIRPLUS`. The
    /// reply starts at directory offset `offset` and has at most `size` bytes.
    ///
    /// Also returns the inodes whose lookup references the caller takes over. Returns `None` if the listing
    /// is stale or otherwise cannot answer the request.
    pub fn read_entries(&mut self, offset: u64, size: usize, plus: bool) -> Option<(Vec<u8>, Vec<u64>)> {
        self.was_read = true;

        // A program that removes each entry as it reads it has changed the listing by now.
        if self.end.take() == Some(offset) {
            return Some((Vec::new(), Vec::new()));
        }
        if plus && !self.full || self.changed {
            return None;
        }

        let start = match offset {
            0 => 0,
            _ => {
                let mut entries = self.entries.iter();
                entries.position(|entry| entry.record.directory.offset == offset)? + 1
            }
        };
        let head = match plus {
            true => size_of::<DirectoryEntryPlus>(),
            false => size_of::<DirectoryEntry>(),
        };

        let (mut body, mut given) = (Vec::new(), Vec::new());
        for entry in &mut self.entries[start..] {
            let bytes = entry_bytes(head, entry.name.len());
            if body.len() + bytes > size {
                // An empty reply would signal the end of the directory.
                return (!body.is_empty()).then_some((body, given));
            }
            let end = body.len() + bytes;
            if plus {
                let entry = std::mem::take(&mut entry.record.entry);
                given.extend((entry.inode != 0).then_some(entry.inode));
                body.extend_from_slice(entry.as_bytes());
            }
            body.extend_from_slice(entry.record.directory.as_bytes());
            body.extend_from_slice(&entry.name);
            body.resize(end, 0);
        }

        self.end = self.entries[start..]
            .last()
            .map(|entry| entry.record.directory.offset);
        Some((body, given))
    }
}

#[cfg(test)]
pub mod tests {
    use super::*;

    /// Encodes pairs of name and inode as home would send them.
    pub fn encode_entries(entries: &[(&str, u64)]) -> Vec<u8> {
        let mut body = Vec::new();
        for (number, (name, inode)) in entries.iter().enumerate() {
            let valid = if *inode == 0 { 0 } else { FOREVER_SECONDS };
            let record = DirectoryEntryPlus {
                entry: EntryReply {
                    inode: *inode,
                    entry_valid: valid,
                    attributes_valid: valid,
                    ..EntryReply::default()
                },
                directory: DirectoryEntry {
                    inode: 7,
                    offset: 100 + number as u64,
                    name_length: name.len() as u32,
                    kind: 8,
                },
            };
            let end = body.len() + entry_bytes(size_of::<DirectoryEntryPlus>(), name.len());
            body.extend_from_slice(record.as_bytes());
            body.extend_from_slice(name.as_bytes());
            body.resize(end, 0);
        }
        body
    }

    #[test]
    fn a_change_leaves_the_other_names_listed() {
        let mut listing = Listing::parse(&encode_entries(&[(".", 0), ("a", 7), ("b", 8)]), true).unwrap();
        listing.take(b"a");
        listing.invalidate_name(b"b");
        listing.invalidate_name(b"c");
        let is_listed = [".", "a", "b", "c"].map(|name| listing.listed(name.as_bytes()).is_some());
        assert_eq!(is_listed, [true, true, false, false]);
    }

    #[test]
    fn lookups_are_served_from_the_listing() {
        let body = encode_entries(&[(".", 0), ("a", 7), ("fifo", 0), ("b", 8)]);
        let mut listing = Listing::parse(&body, true).unwrap();
        assert_eq!(listing.take(b"a").map(|entry| entry.inode), Some(7));
        // `a` has already been taken, and `fifo` never had attributes.
        assert_eq!((listing.take(b"a"), listing.take(b"fifo")), (None, None));
        assert_eq!((listing.take(b"."), listing.take(b"..")), (None, None));
        let nothing = listing.take(b"c").unwrap();
        assert_eq!((nothing.inode, nothing.entry_valid), (0, FOREVER_SECONDS));
        assert_eq!(listing.invalidate(8), 1);
        assert_eq!(listing.inodes().count(), 0);
    }

    #[test]
    fn only_changed_names_become_unknown() {
        let mut listing = Listing::parse(&encode_entries(&[("a", 7), ("b", 8)]), true).unwrap();
        let before = listing.bytes();
        assert_eq!(listing.invalidate_name(b"new"), None);
        assert!(listing.bytes() > before);
        assert_eq!(listing.take(b"new"), None);
        assert_eq!(listing.take(b"other").map(|entry| entry.inode), Some(0));
        assert_eq!(listing.invalidate_name(b"a"), Some(7));
        assert_eq!((listing.invalidate_name(b"a"), listing.take(b"a")), (None, None));
        assert_eq!(listing.take(b"b").map(|entry| entry.inode), Some(8));
        assert_eq!(
            (
                listing.read_entries(0, 4096, false),
                listing.read_entries(0, 4096, true)
            ),
            (None, None)
        );
    }

    #[test]
    fn a_finished_reader_needs_no_current_listing() {
        let after = |name: &[u8], offsets: &[u64]| {
            let mut listing = Listing::parse(&encode_entries(&[("a", 7), ("b", 8)]), true).unwrap();
            listing.read_entries(0, 4096, true).unwrap();
            listing.invalidate_name(name);
            let replies = offsets
                .iter()
                .map(|offset| listing.read_entries(*offset, 4096, true));
            replies.collect::<Vec<_>>()
        };
        assert_eq!(after(b"a", &[101]), [Some((vec![], vec![]))]);
        assert_eq!(after(b"new", &[101]), [None]);
        assert_eq!(after(b"a", &[0, 101]), [None, None]);
    }

    #[test]
    fn new_directory_is_empty() {
        let mut listing = Listing::empty();
        assert_eq!(listing.take(b"a").map(|entry| entry.inode), Some(0));
        assert_eq!(
            (listing.take(b"."), listing.read_entries(0, 4096, true)),
            (None, None)
        );
        assert_eq!((listing.invalidate_name(b"a"), listing.take(b"a")), (None, None));
        assert!(listing.take(b"b").is_some());
    }

    #[test]
    fn a_listing_is_given_in_parts() {
        let body = encode_entries(&[("a", 7), ("bb", 8), ("c", 9)]);
        let mut listing = Listing::parse(&body, true).unwrap();
        let each = entry_bytes(size_of::<DirectoryEntryPlus>(), 2);
        let (first, given) = listing.read_entries(0, 2 * each, true).unwrap();
        assert_eq!((&first[..], &given[..]), (&body[..2 * each], &[7, 8][..]));
        let (last, given) = listing.read_entries(101, 4096, true).unwrap();
        assert_eq!((&last[..], &given[..]), (&body[2 * each..], &[9][..]));
        assert_eq!(listing.read_entries(102, 4096, true).unwrap(), (vec![], vec![]));
        assert_eq!(listing.read_entries(0, 10, true), None);
        assert_eq!(listing.read_entries(55, 4096, true), None);
        let (plain, given) = listing.read_entries(0, 4096, false).unwrap();
        assert!(given.is_empty());
        let mut names = Listing::parse(&plain, false).unwrap();
        assert_eq!(names.read_entries(0, 4096, false).unwrap().0, plain);
        assert_eq!(names.read_entries(0, 4096, true), None);
        assert_eq!(names.take(b"a"), None);
        assert!(names.take(b"x").is_some());
    }

    #[test]
    fn malformed_input_is_rejected() {
        for entries in [
            &[("a/b", 0)][..],
            &[("", 0)],
            &[(".", 7)],
            &[("a", RESERVED_BITS)],
        ] {
            assert!(Listing::parse(&encode_entries(entries), true).is_none());
        }
        let good = encode_entries(&[("a", 7)]);
        for length in 1..good.len() {
            assert!(Listing::parse(&good[..length], true).is_none(), "{length}");
        }
    }
}
