//! Caching of distributed locks: a home keeps a lock after use, until another home wants it
//! ([`afield_client::keep`]). Each lock in use is managed by its own thread.

use std::collections::HashMap;
use std::path::PathBuf;
use std::sync::Arc;

use afield_client::{Error, Hub};
use afield_coordination::protocol::Line;
use afield_dial::nodes;
use afield_link::secure::{Fingerprint, Identity};
use afield_sync::Mutex;

/// Maximum number of distributed locks that this home caches at a time.
const CACHED_LOCKS_MAX: usize = 256;

/// The distributed locks cached at this home. Each lock has a thread that holds the lock until another home
/// asks for it.
///
/// Maps each lock's name at home to the number of times that programs have requested the lock again. The
/// thread checks this count before exiting, so that it does not miss a new request.
#[derive(Debug, Clone, Default)]
pub(super) struct CachedLocks(Arc<Mutex<HashMap<String, u64>>>);

/// A node that acts as a lock server for several homes.
#[derive(Debug, Clone)]
struct Authority {
    address: String,
    key: Fingerprint,
}

impl CachedLocks {
    /// Starts the thread that caches a distributed lock, unless that thread is already running. The thread
    /// acquires the lock from the nodes that act as lock servers. It then keeps the lock for local programs
    /// until another home wants it.
    ///
    /// `line` is the request from [`afield_client::TokenLock`]: `travel HERE name=THERE
    /// nodes=ADDRESS/KEY,...`. `HERE` is the lock's name at home, and `THERE` is its name on the nodes.
    pub fn start_caching(&self, line: Line<'_>, runtime: PathBuf, identity: Identity) -> Result<(), String> {
        let here = line.name().map_err(|error| error.to_string())?.into_owned();
        let there = line.value("name").unwrap_or_default().into_owned();
        let nodes = line.value("nodes").unwrap_or_default();
        let authorities: Result<Vec<_>, String> = nodes
            .split(',')
            .map(|node| {
                let (address, key) = node.split_once('/').ok_or("`nodes` must be ADDRESS/KEY,...")?;
                let key = key.parse().map_err(|error| format!("{error}"))?;
                let address = address.to_owned();
                Ok(Authority { address, key })
            })
            .collect();
        let authorities = authorities?;
        let mut asked = self.0.lock();
        if let Some(count) = asked.get_mut(&here) {
            *count += 1;
            return Ok(());
        }
        if asked.len() >= CACHED_LOCKS_MAX {
            return Err("too many token locks".to_owned());
        }
        let (travel, name) = (self.clone(), here.clone());
        let keeping = std::thread::Builder::new().spawn(move || {
            let mut connect = || connect(&authorities, &identity);
            if let Err(error) = travel.serve(runtime, &there, &here, &mut connect) {
                tracing::warn!("lock {here}: {error}");
                travel.0.lock().remove(&here);
            }
        });
        keeping.map_err(|error| error.to_string())?;
        // The map is still locked, so the thread cannot miss this entry.
        asked.insert(name, 0);
        Ok(())
    }

    fn serve(
        &self,
        runtime: PathBuf,
        there: &str,
        here: &str,
        connect: &mut dyn FnMut() -> Vec<Result<Hub, Error>>,
    ) -> Result<(), Error> {
        let mut desk = Hub::connect_in(&runtime)?;
        loop {
            let before = self.0.lock().get(here).copied();
            afield_client::keep(&mut desk, there, here, connect)?;
            // A client that requested the lock in the meantime relies on this thread.
            let mut asked = self.0.lock();
            if asked.get(here).copied() == before {
                asked.remove(here);
                return Ok(());
            }
        }
    }
}

/// Connects in parallel to the nodes that act as a distributed lock's servers.
fn connect(authorities: &[Authority], identity: &Identity) -> Vec<Result<Hub, Error>> {
    std::thread::scope(|scope| {
        let connecting: Vec<_> = authorities
            .iter()
            .map(|Authority { address, key }| {
                scope.spawn(move || {
                    let socket = nodes::connect_to_hub(address, address, *key, identity.clone());
                    socket
                        .map(Hub::over)
                        .map_err(|error| Error::Refused(error.to_string()))
                })
            })
            .collect();
        let connected = connecting.into_iter().map(|thread| thread.join());
        connected
            .map(|result| result.unwrap_or(Err(Error::Closed)))
            .collect()
    })
}
