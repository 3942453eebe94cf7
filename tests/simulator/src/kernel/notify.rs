//! The kernel's side of invalidations, called in the same order as by `afield_fuse_device::notifier`.

use afield_abi::fuse::ReplyHeader;
use afield_fuse_device::kernel_cache::Invalidation;

use super::{Kernel, record};
use crate::tasks::preempt;

impl Kernel {
    /// `fuse_reverse_inval_inode`. Returns false if the inode is not cached.
    async fn invalidate_inode(&self, id: u64, has_pages: bool) -> bool {
        preempt().await;
        let Some(inode) = self.find(id) else {
            return false;
        };
        self.bump(&inode);
        inode.invalidate_attributes();
        if has_pages {
            self.drop_pages(&inode).await;
        }
        true
    }

    /// `fuse_reverse_inval_entry`.
    async fn invalidate_entry(&self, id: u64, name: &str) {
        preempt().await;
        if let Some(directory) = self.find(id) {
            let _lock = directory.lock.exclusive().await;
            if self.drop_dentry(id, name) {
                self.directory_changed(&directory);
            }
        }
    }

    /// Applies anything but [`Invalidation::Revalidate`].
    pub async fn invalidate(&self, invalidation: &Invalidation) {
        let (inode, parents, has_pages) = match invalidation {
            Invalidation::Name { directory, name }
            | Invalidation::Expire { directory, name }
            | Invalidation::Anchor { directory, name } => {
                return self
                    .invalidate_entry(*directory, &String::from_utf8_lossy(name))
                    .await;
            }
            Invalidation::Revalidate { .. } => return,
            Invalidation::Attributes { inode, parents } => (*inode, parents, false),
            Invalidation::Contents { inode, parents } => (*inode, parents, true),
            Invalidation::Listing { inode, parents } => {
                self.invalidate_entry(*inode, "").await;
                (*inode, parents, true)
            }
        };

        if !self.invalidate_inode(inode, has_pages).await {
            for parent in parents {
                self.invalidate_entry(*parent, "").await;
            }
            self.invalidate_inode(inode, has_pages).await;
        }
    }

    /// The revalidation helper's lookup, which `answer` replies to.
    pub async fn refresh(&self, answer: impl FnOnce() -> Option<Vec<u8>>) {
        let version = self.version.get();
        preempt().await;
        if let Some(reply) = answer() {
            preempt().await;
            self.get_inode(&record(&reply[size_of::<ReplyHeader>()..]), version)
                .await;
        }
    }
}
