//! A home's part of the node's content cache, as the home sees and manages it.

use afield_link::control::CacheUsage;
use afield_link::secure::Fingerprint;
use afield_store::{Policy, Store, StoreError};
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
        let name: String = self
            .home
            .bytes()
            .iter()
            .map(|byte| format!("{byte:02x}"))
            .collect();
        Store::open(&self.policy, &name)
    }

    /// Returns whether the cache is disabled, and has not been used before either.
    fn is_absent(&self) -> bool {
        self.policy.most_bytes == 0 && !self.policy.directory.exists()
    }

    /// Opens the store for a session. Returns `None` if caching is disabled or unavailable.
    pub(crate) fn for_session(&self) -> Option<Store> {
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

    /// Measures the home's part, after emptying it if `clears` is set.
    pub(crate) fn usage(&self, clears: bool) -> Result<CacheUsage, StoreError> {
        if self.is_absent() {
            return Ok(CacheUsage::default());
        }

        let store = self.open()?;
        if clears {
            store.clear()?;
        }
        Ok(CacheUsage {
            bytes: store.bytes()?,
            bytes_max: self.policy.most_bytes.min(self.most_bytes.unwrap_or(u64::MAX)),
        })
    }

    /// Removes the home's part with its directory.
    ///
    /// # Errors
    /// Fails on an I/O error.
    pub fn remove(&self) -> Result<(), StoreError> {
        match self.policy.directory.exists() {
            true => self.open()?.remove(),
            false => Ok(()),
        }
    }
}
