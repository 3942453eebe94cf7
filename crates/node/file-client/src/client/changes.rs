//! Applies the changes that home reports.

use afield_abi::fuse::{ATTRIBUTES_ATIME_STABLE, Attributes, RequestHeader};
use afield_fuse_device::kernel_cache::Invalidation;
use afield_link::deferred::Delegation;
use afield_link::invalidation::{Change, FreshAttributes, Invalidations};

use super::Client;
use crate::inodes::InodeEvent;
use crate::request::lasting_entry;

impl Client {
    /// Handles an [`Invalidate`](afield_link::frame::Kind::Invalidate) frame.
    pub fn handle_changes(&mut self, news: Invalidations<'_>) {
        let mut current = news.fresh_attributes;
        for FreshAttributes { inode, attributes } in &mut current {
            if self.inode(*inode).own_size() > 0 && self.has_executed_all(*inode) {
                self.apply(*inode, InodeEvent::Resized(0));
            }
            attributes.flags &= !ATTRIBUTES_ATIME_STABLE;
            self.owners.hide_in(attributes);
        }

        let (mut invalidations, mut resources) = (Vec::new(), Vec::new());
        for change in news.changes {
            match (change, &mut self.contents) {
                (Change::Everything, Some(contents)) => contents.all_changed(),
                (Change::Contents { inode }, Some(contents)) => contents.changed(inode),
                _ => {}
            }
            if let Change::Name { directory, name } = change {
                let holder = self.caches.job_of(directory);
                self.caches
                    .contests
                    .note_rival((directory, name), holder, self.now);
            }
            self.table.note_change(change);
            self.note_change_for_leases(change);
            resources.extend(self.caches.report(change));
            self.caches.kernel_cache.changed(change, &mut invalidations);
        }
        self.release(resources);

        let revalidations = self.caches.kernel_cache.revalidations(current);
        if self.can_revalidate {
            invalidations.splice(..0, revalidations.before);
            invalidations.extend(revalidations.after);
        }
        self.gate.invalidate(invalidations);

        for recall in news.recalls {
            match recall {
                // No delegation is used until the kernel has applied these invalidations.
                Delegation::View(view) => {
                    self.view = view;
                    self.give_back(recall);
                }
                Delegation::Clock(time) => self.clock.observe(time, self.now),
                _ => {}
            }
        }
    }

    /// Returns whether the current frame reflects all that guests have done to `inode`.
    fn has_executed_all(&self, inode: u64) -> bool {
        !self.gate.is_behind()
            && self.write_behind.is_confirmed(inode)
            && !self.table.has_deferred(inode)
            && self.table.in_flight().all(|request| request.inode != inode)
    }

    /// Builds the reply to the `lookup` that applies an [`Invalidation::Revalidate`]. Returns `None` if the kernel has
    /// forgotten the inode.
    pub fn revalidate(
        &mut self,
        lookup: &RequestHeader,
        inode: u64,
        mut attributes: Attributes,
    ) -> Option<Vec<u8>> {
        attributes.size = attributes.size.max(self.inode(inode).own_size());
        self.repeat_lookup(lookup, &lasting_entry(inode, attributes))
    }

    /// Makes the kernel drop its pages of the given files before the next frame is handled.
    pub fn invalidate_pages(&mut self, inodes: impl IntoIterator<Item = u64>) {
        let parents = Vec::new;
        self.gate
            .invalidate(inodes.into_iter().map(|inode| Invalidation::Contents {
                inode,
                parents: parents(),
            }));
    }
}
