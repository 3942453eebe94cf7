//! A home's part of the node's content cache, as the home sees and manages it.

use afield_content_cache::{Policy, Store, StoreError};
use afield_link::control::CacheUsage;
use afield_link::secure::Fingerprint;
use tracing::warn;

/// Identifies one home's part of the cache.
#[derive(Debug, Clone)]
pub struct HomeCache {
    pub policy: Policy,
    pub home: Fingerprint,
    /// The home's `cache=` limit.
    pub most_bytes: Option<u64>,
}

impl HomeCache {
    fn open(&self) -> Result<Store, StoreError> {
        Store::open(&self.policy, &crate::stored::directory_name(Some(self.home)))
    }

    /// Returns whether the cache is disabled, and has not been used before either.
    fn is_absent(&self) -> bool {
        self.policy.most_bytes == 0 && !self.policy.directory.exists()
    }

    /// Opens the store for a session. Returns `None` if caching is disabled or unavailable.
    pub fn for_session(&self) -> Option<Store> {
        if self.policy.most_bytes == 0 {
            return None;
        }

        let limited = |mut store: Store| {
            self.most_bytes
                .map_or(Ok(()), |most| store.limit(most))
                .map(|()| store)
        };
        let store = self.open().and_then(limited);
        let store = store.inspect_err(|error| warn!("content caching is disabled: {error}"));
        store.ok().filter(|_| self.most_bytes != Some(0))
    }

    /// Measures the home's part, and then empties it if `clears` is set.
    pub(crate) fn usage(&self, clears: bool) -> Result<CacheUsage, StoreError> {
        if self.is_absent() {
            return Ok(CacheUsage::default());
        }

        let store = self.open()?;
        let bytes = store.bytes()?;
        if clears {
            store.clear()?;
        }
        Ok(CacheUsage {
            bytes,
            bytes_max: store.bytes_max().min(self.most_bytes.unwrap_or(u64::MAX)),
        })
    }

    /// Removes the home's part with its directory.
    pub(crate) fn remove(&self) -> Result<(), StoreError> {
        match self.policy.directory.exists() {
            true => self.open()?.remove(),
            false => Ok(()),
        }
    }
}
