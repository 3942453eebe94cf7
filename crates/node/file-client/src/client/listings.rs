//! Lists a held directory whose changes may still be on their way home.
//!
//! Home gives a holder only the names. Their inode numbers and types come from home's first listing, or from a prefetched one, which
//! also brings the attributes that `ls -l` needs. For a name that guests have changed since, they come from its cached entry.
//!
//! The order may differ from home's, so a process cannot move in the middle of such a listing.

use std::collections::BTreeMap;

use afield_abi::fuse::{Opcode, OpenReply, ReadRequest};
use afield_fuse_device::kernel_cache::Contents;
use afield_link::deferred::ASSIGNED;
use afield_link::shortcuts::Shortcut;
use zerocopy::FromBytes;

use super::Client;
use super::stages::{Exchange, Step};
use crate::caches::opens::OpenKey;
use crate::caches::prefetch::PrefetchKey;
use crate::inodes::holding::{Holder, HoldingEvent};
use crate::inodes::listing::{END, Listed};

impl Client {
    /// Moves the prefetched handle of a directory that a job is about to change and hold among the cached ones, which outlast
    /// that change. Many tools make their cache directory before they list its parent.
    pub(super) fn keep_prefetched_directory(&mut self, exchange: &mut Exchange<'_, '_>) -> Option<Step> {
        self.holding_job(exchange).filter(|_| !self.gate.is_behind())?;
        let key = OpenKey::plain(exchange.inode(), true);
        let body = self.caches.prefetched.take(&PrefetchKey::Open(key))?.ok()?;
        let (open, _) = OpenReply::read_from_prefix(&body).ok()?;

        self.caches.kernel_cache.opened(key.inode, Contents::Listing);
        self.keep_unused(key, &open, true);
        None
    }

    /// Begins a listing of the node's own, or continues one.
    pub(super) fn list_held(&mut self, exchange: &mut Exchange<'_, '_>) -> Option<Step> {
        let (directory, read) = (exchange.inode(), exchange.request.record::<ReadRequest>().ok()?);
        // This also ends a listing by home, if that has ext4.
        if read.offset == END {
            return exchange.answer(&[]);
        }
        if read.offset == 0 {
            let holder = Holder::Job(self.holding_job(exchange)?);
            if self.begin_listing(directory, holder).is_none() {
                self.caches
                    .update_holding(directory, HoldingEvent::ListingExpected);
                return None;
            }
        }

        let record = self.caches.recent(directory, self.now);
        let is_gone = |name: &[u8]| !matches!(name, b"." | b"..") && record.is_some_and(|it| it.lacks(name));
        let is_plus = exchange.request.opcode == Opcode::ReadDirectoryPlus;
        let body = self.inode(directory).listing()?.read(&read, is_plus, is_gone)?;
        self.count(Shortcut::Delegation);
        exchange.answer(&body)
    }

    fn begin_listing(&mut self, directory: u64, holder: Holder) -> Option<()> {
        let record = self.caches.own(directory, holder, self.now)?;
        if self.table.in_flight().any(|other| other.may_disturb(directory)) {
            return None;
        }

        let prefetched = self
            .caches
            .prefetched
            .peek_listing(directory)
            .filter(|_| !self.gate.is_behind());
        let mut entries = BTreeMap::new();
        for (name, listed) in record.entries() {
            if let Some(listed) = listed.or_else(|| prefetched?.listed(name)) {
                entries.insert(name.into(), listed);
                continue;
            }

            let entry = self.caches.kernel_cache.lasting_entry(directory, name);
            let inode = match entry.filter(|_| !matches!(name, b"." | b".."))? {
                0 => continue,
                inode => inode,
            };
            let attributes = self.known_or_held(inode)?;
            let (number, kind) = (attributes.inode, attributes.mode & libc::S_IFMT);
            if number & ASSIGNED != 0 {
                (kind == libc::S_IFREG).then(|| self.spares.missed());
                return None;
            }
            let kind = kind >> 12;
            entries.insert(name.into(), Listed { number, kind });
        }
        self.caches.inodes.begin_listing(directory, entries)
    }
}
