//! Caches the contents of small files that guests have created.
//!
//! The node's kernel reads partially written pages back through FUSE. Without this cache, a guest would wait
//! for home to return data that was just written on this node.
//!
//! A file can be cached only if:
//!
//! * it was empty when the guest opened it,
//! * home reports changes by other writers, and
//! * home executes the node's writes in the order sent.
//!
//! Linkers extend a new file and then map it. Such a file holds only zeros until it is written, whatever its size.
//!
//! The limits are 1 MiB per file and 32 MiB in total. The cache is disabled if guests use `inotify`, because
//! they would miss read events.

use std::collections::{HashMap, VecDeque};

/// Maximum size of a newly written file whose contents are cached on the node.
const FILE_BYTES_MAX: usize = 1 << 20;

/// Maximum total size of the newly written files that are cached on the node. The oldest are evicted first.
const BYTES_MAX: usize = 32 << 20;

/// Maximum number of newly written files whose contents are cached on the node.
const FILES_MAX: usize = 4096;

/// The cached contents of newly written files, by inode.
#[derive(Debug, Default)]
pub struct NewFileCache {
    of: HashMap<u64, NewFile>,
    /// The inode and sequence number of each cached file, oldest first, for eviction. May list files that
    /// have since been removed from the cache or cached again.
    order: VecDeque<(u64, u64)>,
    /// The sequence number of the file most recently added to this cache. The numbers distinguish successive
    /// cached copies of the same inode.
    last_sequence: u64,
    bytes: usize,
    /// True once caching of newly written files has been permanently disabled for this sandbox.
    is_disabled: bool,
}

#[derive(Debug)]
struct NewFile {
    /// A sequence number that distinguishes this cached copy of a file from earlier copies of the same inode.
    number: u64,
    bytes: Vec<u8>,
    /// Whether the file may have been extended before its first write. `bytes` is then empty.
    is_blank: bool,
}

impl NewFileCache {
    /// Starts keeping a copy on the node of the data that guests write to `inode`. The file must be
    /// empty.
    pub fn begin(&mut self, inode: u64) {
        self.forget(inode);
        if self.is_disabled {
            return;
        }
        self.last_sequence += 1;
        let number = self.last_sequence;
        self.of.insert(
            inode,
            NewFile {
                number,
                bytes: Vec::new(),
                is_blank: false,
            },
        );
        self.order.push_back((inode, number));
        self.limit();
    }

    /// Applies a guest's write to the node's cached copy of a new file.
    ///
    /// The write must be one that home executes in order with other FUSE requests. Otherwise the copy could
    /// differ from home's file.
    pub fn write(&mut self, inode: u64, offset: u64, data: &[u8]) {
        let Some(draft) = self.of.get_mut(&inode) else {
            return;
        };
        let start = usize::try_from(offset).unwrap_or(usize::MAX);
        let end = start.saturating_add(data.len());
        if end > FILE_BYTES_MAX || draft.is_blank {
            return self.forget(inode);
        }
        let before = draft.bytes.len();
        if before < end {
            // Any gap before the write is a hole.
            draft.bytes.resize(end, 0);
        }
        draft.bytes[start..end].copy_from_slice(data);
        self.bytes += draft.bytes.len() - before;
        self.limit();
    }

    /// Returns whether the contents of the newly written file with `inode` are cached.
    pub fn has(&self, inode: u64) -> bool {
        self.of.get(&inode).is_some_and(|draft| !draft.is_blank)
    }

    /// Applies a change that may alter a file's size, but adds only zeros.
    pub fn resize(&mut self, inode: u64) {
        match self.of.get_mut(&inode).filter(|draft| draft.bytes.is_empty()) {
            Some(draft) => draft.is_blank = true,
            None => self.forget(inode),
        }
    }

    /// Returns whether a file of unknown size is known to hold only zeros.
    pub fn is_blank(&self, inode: u64) -> bool {
        self.of.get(&inode).is_some_and(|draft| draft.is_blank)
    }

    /// Reads up to `size` bytes at `offset` from a newly written file's cached contents. Returns `None` if
    /// the file is not cached.
    pub fn read(&self, inode: u64, offset: u64, size: usize) -> Option<&[u8]> {
        let bytes = &self.of.get(&inode).filter(|draft| !draft.is_blank)?.bytes[..];
        let start = usize::try_from(offset).unwrap_or(usize::MAX).min(bytes.len());
        let end = start.saturating_add(size).min(bytes.len());
        Some(&bytes[start..end])
    }

    /// Drops a file's cached contents.
    pub fn forget(&mut self, inode: u64) {
        if let Some(draft) = self.of.remove(&inode) {
            self.bytes -= draft.bytes.len();
        }
    }

    /// Drops the cached contents of all files.
    pub fn forget_all(&mut self) {
        *self = Self {
            last_sequence: self.last_sequence,
            is_disabled: self.is_disabled,
            ..Self::default()
        };
    }

    /// Permanently disables the caching of newly written files, so that opens and reads reach home and
    /// generate `inotify` events.
    pub fn disable(&mut self) {
        self.is_disabled = true;
        self.forget_all();
    }

    fn limit(&mut self) {
        while self.bytes > BYTES_MAX || self.of.len() > FILES_MAX || self.order.len() > 2 * FILES_MAX {
            let Some((inode, number)) = self.order.pop_front() else {
                return;
            };
            if self.of.get(&inode).is_some_and(|draft| draft.number == number) {
                self.forget(inode);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn buffered_writes_read_back() {
        let mut drafts = NewFileCache::default();
        assert_eq!(drafts.read(7, 0, 10), None);
        drafts.write(7, 0, b"unknown");
        assert_eq!(drafts.read(7, 0, 10), None);
        drafts.begin(7);
        assert_eq!(drafts.read(7, 0, 10), Some(&b""[..]));
        drafts.write(7, 2, b"cd");
        drafts.write(7, 1, b"b");
        assert_eq!(drafts.read(7, 0, 10), Some(&b"\0bcd"[..]));
        assert_eq!(drafts.read(7, 1, 2), Some(&b"bc"[..]));
        assert_eq!(drafts.read(7, 9, 2), Some(&b""[..]));
        assert_eq!(drafts.read(7, u64::MAX, usize::MAX), Some(&b""[..]));
        drafts.begin(7);
        assert_eq!(drafts.read(7, 0, 10), Some(&b""[..]));
        drafts.forget(7);
        assert_eq!((drafts.read(7, 0, 10), drafts.bytes), (None, 0));
    }

    #[test]
    fn retained_state_is_bounded() {
        let mut drafts = NewFileCache::default();
        drafts.begin(1);
        drafts.write(1, FILE_BYTES_MAX as u64 - 1, b"ab");
        assert_eq!(drafts.read(1, 0, 1), None);
        drafts.begin(1);
        drafts.write(1, u64::MAX, b"a");
        assert_eq!(drafts.read(1, 0, 1), None);
        for inode in 0..2 * FILES_MAX as u64 {
            drafts.begin(inode);
            // Small files reach the file count limit; then large ones reach the byte limit.
            let is_large = inode >= (2 * FILES_MAX - 4 * BYTES_MAX / FILE_BYTES_MAX) as u64;
            let length = if is_large { FILE_BYTES_MAX / 2 } else { 8 };
            drafts.write(inode, 0, &vec![1; length]);
            drafts.write(inode, 0, &vec![2; length]);
            assert!(drafts.bytes <= BYTES_MAX && drafts.of.len() <= FILES_MAX);
        }
        assert!(drafts.order.len() <= 2 * FILES_MAX);
        assert_eq!(drafts.read(0, 0, 1), None);
        let last = 2 * FILES_MAX as u64 - 1;
        assert_eq!(drafts.read(last, 5, 2), Some(&[2, 2][..]));
        let sum: usize = drafts.of.values().map(|draft| draft.bytes.len()).sum();
        assert_eq!(drafts.bytes, sum);
        drafts.disable();
        drafts.begin(1);
        assert_eq!((drafts.bytes, drafts.read(1, 0, 1)), (0, None));
    }
}
