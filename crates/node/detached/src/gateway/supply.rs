//! Gets the blobs of a snapshot into the pool: from the content cache, from the node's own files, from public archives, or from home.

use std::collections::HashSet;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use afield_content_cache::installed::Installed;
use afield_downloads::{Downloads, Permission};
use afield_link::downloads::End;
use afield_snapshot::calls::{Download, Put};
use afield_snapshot::{Entry, Hash, Wanted};

use super::Gateway;
use crate::store::Snapshot;
use crate::tree::Tree;
use crate::{About, Error, Result};

/// Maximum number of chunks in one list of missing ones: 16 GiB of them. Home asks again afterwards.
const MISSING_MAX: usize = 1 << 18;

#[derive(Default)]
struct Missing {
    files: Vec<Wanted>,
    chunks: HashSet<Hash>,
}

impl Gateway {
    /// Returns whether the pool has a blob, after looking in the cache.
    fn adopt(&self, blob: &Hash) -> bool {
        let pool = self.store.pool();
        pool.has(blob)
            || self
                .cache
                .as_ref()
                .filter(|cache| cache.has(blob))
                .is_some_and(|cache| {
                    // The cache may be on another file system.
                    pool.add_with(blob, |path| cache.link(blob, path)).is_ok()
                        || cache.read(blob).is_some_and(|data| pool.add(&data).is_ok())
                })
    }

    pub(super) fn lacking(&self, mut blobs: Vec<Hash>) -> Vec<Hash> {
        blobs.retain(|blob| !self.adopt(blob));
        blobs
    }

    /// Removes from `wanted` the chunks that the node can supply by itself. Returns whether the first is among those.
    pub(super) fn supply(&self, wanted: &mut Wanted) -> bool {
        let (first, pool) = (wanted.chunks.first().copied(), self.store.pool());
        // A damaged chunk of the cache would otherwise be linked again and again.
        if let Some(((_, chunk), cache)) = first.zip(self.cache.as_ref()) {
            drop(cache.read(&chunk));
        }
        wanted.chunks.retain(|(_, chunk)| !self.adopt(chunk));

        let installed = Installed::at(wanted.path.as_os_str().as_bytes(), wanted.size);
        if let Some((installed, cache)) = installed.zip(self.cache.as_ref()) {
            let mut copy = None;
            let is_copied = |(index, chunk): &&(u64, Hash)| {
                let data = installed.read(*index, chunk, cache, &mut copy);
                data.is_some_and(|data| pool.add(&data).is_ok())
            };
            let count = wanted.chunks.iter().take_while(is_copied).count();
            wanted.chunks.drain(..count);
        }
        wanted.chunks.first().copied() != first
    }

    pub(super) fn put(&self, call: &Put) -> Result<()> {
        let _blobs = self.store.hold_blobs()?;
        self.store.pool().add_all(&call.blobs)?;
        if let Some(id) = call.snapshot {
            let snapshot = self.store.snapshot(id)?;
            Tree::answers(&snapshot)?.append(&call.answers)?;
            snapshot.ring();
        }
        Ok(())
    }

    /// Returns whether the pool has all listings and lists of chunks at and below `entry`.
    pub(super) fn has_listings(&self, entry: &Entry) -> bool {
        let pool = self.store.pool();
        match entry.blob() {
            None => true,
            Some(blob) if self.whole.lock().contains(&blob) => true,
            Some(_) if !entry.is_directory() => pool.chunks(entry).is_ok(),
            Some(blob) => (pool.listing(&blob))
                .is_ok_and(|it| it.entries.iter().all(|(_, entry)| self.has_listings(entry))),
        }
    }

    pub(super) fn missing(&self, snapshot: &Snapshot) -> Result<Vec<Wanted>> {
        let (_blobs, mut missing) = (self.store.hold_blobs()?, Missing::default());
        for (path, entry) in Tree::of(snapshot)?.tops(false) {
            self.find_missing(&path, &entry, &mut missing)?;
        }
        snapshot.ring();
        Ok(missing.files)
    }

    /// Returns whether nothing at or below `entry` is missing.
    fn find_missing(&self, path: &Path, entry: &Entry, missing: &mut Missing) -> Result<bool> {
        let Some(blob) = entry.blob().filter(|blob| !self.whole.lock().contains(blob)) else {
            return Ok(true);
        };
        if missing.chunks.len() >= MISSING_MAX {
            return Ok(false);
        }

        let (pool, mut is_whole) = (self.store.pool(), true);
        if entry.is_directory() {
            for (name, child) in pool.listing(&blob).at(path)?.entries {
                is_whole &= self.find_missing(&path.join(&*name), &child, missing)?;
            }
        } else {
            let mut wanted = Wanted {
                path: path.into(),
                size: entry.stamp.size,
                chunks: (0..)
                    .zip(pool.chunks(entry).at(path)?)
                    .filter(|(_, it)| !pool.has(it))
                    .collect(),
            };
            self.supply(&mut wanted);
            is_whole = wanted.chunks.is_empty();
            wanted.chunks.retain(|(_, chunk)| missing.chunks.insert(*chunk));
            missing
                .files
                .extend((!wanted.chunks.is_empty()).then_some(wanted));
        }

        self.whole.lock().extend(is_whole.then_some(blob));
        Ok(is_whole)
    }

    pub(super) fn download(&self, call: Download) -> Result<End> {
        let cache = self.cache.as_ref();
        let cache = cache.ok_or_else(|| Error::Refused("the node has no content cache".into()))?;
        let downloads = Downloads::default();
        downloads.permit(Permission::NamedHosts);

        let chunks = call.chunks;
        let named = downloads
            .add()
            .and_then(|id| downloads.name(id, chunks, true).map(|()| id));
        downloads.run(
            named.map_err(|excess| Error::Refused(excess.to_string()))?,
            call.offer,
            cache,
        );
        let mut ends = downloads
            .changes()
            .into_iter()
            .filter_map(|(_, progress)| progress.end);
        Ok(ends.next().unwrap_or(End::Abandoned))
    }
}
