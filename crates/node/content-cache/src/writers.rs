//! Decides whether guests' writes may have made file data or hashes from home stale. Does no I/O.
//!
//! Home sends no cache invalidation back to the node that made a write. Data and hashes are therefore usable
//! only if they were requested after the last writer on the node had closed the file.

use std::collections::HashMap;
use std::time::Instant;

use afield_link::contents::PRIVATE_BYTES_MAX;

#[derive(Debug, Default)]
struct File {
    /// Number of this file's possible writers that have no file handle. An open for writing counts until home
    /// returns a handle. A truncation counts until the kernel forgets the inode.
    unbound: u32,
    /// The FUSE handles through which the file can be written.
    handles: Vec<u64>,
    closed_at: Option<Instant>,
    /// Whether home has executed all of the guests' changes to this file. Until it has, unsolicited file data
    /// or hashes from home may be stale.
    is_confirmed: bool,
    /// The largest size that the file is known to have had.
    size_max: u64,
    /// Whether only its owner may read the file, or its mode is unknown.
    is_private: bool,
}

/// The files that one home's guests have opened for writing or truncated on this node, by inode.
#[derive(Debug, Default)]
pub struct Writers(HashMap<u64, File>);

impl Writers {
    /// Records that a guest is about to truncate a file or open it for writing.
    ///
    /// After a successful open, call [`opened`](Self::opened). Without that call, the file is assumed to have
    /// a writer until the kernel forgets the inode.
    pub fn begin(&mut self, inode: u64) {
        let file = self.0.entry(inode).or_default();
        file.unbound = file.unbound.saturating_add(1);
        file.is_confirmed = false;
    }

    /// Records that a guest has opened `inode` for writing, as `handle`. The open must first have been
    /// announced with [`begin`](Self::begin).
    pub fn opened(&mut self, inode: u64, handle: u64) {
        let file = self.0.entry(inode).or_default();
        file.unbound = file.unbound.saturating_sub(1);
        file.handles.push(handle);
    }

    /// Raises a file's largest known size to at least `size` bytes. Ignores files that no guest has truncated
    /// or opened for writing.
    pub fn note_size(&mut self, inode: u64, size: u64) {
        if let Some(file) = self.0.get_mut(&inode) {
            file.size_max = file.size_max.max(size);
        }
    }

    /// Returns the largest size passed to [`note_size`](Self::note_size) for a file.
    pub fn size_max(&self, inode: u64) -> u64 {
        self.0.get(&inode).map_or(0, |file| file.size_max)
    }

    /// Records whether only its owner may read a file. Ignores files that no guest has truncated or opened for writing.
    pub fn set_private(&mut self, inode: u64, is_private: bool) {
        if let Some(file) = self.0.get_mut(&inode) {
            file.is_private = is_private;
        }
    }

    /// Returns whether what guests write to a file must stay off the disk.
    pub fn is_small_and_private(&self, inode: u64) -> bool {
        self.0
            .get(&inode)
            .is_some_and(|file| file.is_private && file.size_max <= PRIVATE_BYTES_MAX)
    }

    /// Returns whether `handle` is open for writing.
    pub fn has_handle(&self, inode: u64, handle: u64) -> bool {
        self.0
            .get(&inode)
            .is_some_and(|file| file.handles.contains(&handle))
    }

    /// Records the release of a file handle. Returns true if it was the file's last writable one.
    pub fn closed(&mut self, inode: u64, handle: u64, now: Instant) -> bool {
        let Some(file) = self
            .0
            .get_mut(&inode)
            .filter(|file| file.handles.contains(&handle))
        else {
            return false;
        };
        file.handles.retain(|other| *other != handle);
        file.closed_at = Some(now);
        file.handles.is_empty()
    }

    /// Records that home has executed all of the guests' changes to a file. Call once home has answered a
    /// FUSE request sent after those changes. The file stays marked as unconfirmed if a guest may still be
    /// writing to it.
    pub fn confirm(&mut self, inode: u64) {
        if let Some(file) = self.0.get_mut(&inode) {
            file.is_confirmed = file.unbound == 0 && file.handles.is_empty();
        }
    }

    /// Returns whether file data or hashes from home reflect all local guests' writes to `inode`.
    ///
    /// `requested_at` is when the node requested the data or hashes. It is `None` if home sent them unasked,
    /// in which case their age is unknown.
    pub fn is_current(&self, inode: u64, requested_at: Option<Instant>) -> bool {
        self.0.get(&inode).is_none_or(|file| {
            let is_later = requested_at.map_or(file.is_confirmed, |at| file.closed_at < Some(at));
            file.unbound == 0 && file.handles.is_empty() && is_later
        })
    }

    /// Stops tracking guests' writes to `inode`. Called when the kernel sends `FUSE_FORGET` for it.
    pub fn forget(&mut self, inode: u64) {
        self.0.remove(&inode);
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn only_requests_after_the_last_close_are_current() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        let mut writers = Writers::default();
        assert!(writers.is_current(7, None));
        for handle in [1, 2] {
            writers.begin(7);
            assert!(!writers.is_current(7, Some(at(9))));
            writers.opened(7, handle);
        }
        assert!(!writers.closed(7, 1, at(1)) && !writers.closed(7, 3, at(1)));
        assert!(!writers.is_current(7, Some(at(2))));
        assert!(writers.closed(7, 2, at(3)));
        assert!(!writers.is_current(7, Some(at(2))) && !writers.is_current(7, None));
        assert!(writers.is_current(7, Some(at(4))));
        // A truncation by path has no handle.
        writers.begin(7);
        assert!(!writers.is_current(7, Some(at(5))));
        writers.forget(7);
        assert!(writers.is_current(7, None));
    }
}
