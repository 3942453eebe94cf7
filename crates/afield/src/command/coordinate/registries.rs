//! Service registration on several nodes, so that no node is a single point of failure.
//!
//! No consensus is needed. While its command runs, a service is registered on every node under the same id,
//! and is registered again when a lost node returns. Lookups query all nodes.

use std::sync::mpsc::{self, Receiver};
use std::time::Duration;

use afield_client::{Error, Hub, Service, Wanted};

use super::hub::Authority;
use crate::config::Settings;
use crate::failure::Failure;

/// Interval between attempts to register a service name with an unreachable node.
const RETRY_PERIOD: Duration = Duration::from_secs(2);

/// The servers on which a command registers or looks up service names. These are either the agent or a set of
/// nodes.
#[derive(Debug)]
pub struct Registries<'a> {
    pub settings: &'a Settings,
    /// Names of the nodes that act as service registries. If the list is empty, the agent is the registry.
    pub nodes: Vec<String>,
}

impl Registries<'_> {
    fn all(&self) -> Vec<Option<String>> {
        match self.nodes.as_slice() {
            [] => vec![None],
            nodes => nodes.iter().cloned().map(Some).collect(),
        }
    }

    /// Returns the first reachable service registry. The last registry is the fallback, and is returned
    /// without a connection test.
    pub fn any(&self) -> Result<Authority<'_>, Failure> {
        let mut all = self.all();
        let last = all.pop().flatten();
        let reached = all.into_iter().find(|node| {
            let authority = Authority::new(self.settings, node.clone());
            authority.connect().is_ok()
        });
        Ok(Authority::new(self.settings, reached.unwrap_or(last)))
    }

    /// Registers a service with each name registry in `self` until the calling process exits. Returns the
    /// service's id.
    ///
    /// If there is only one registry, also returns the connection to it. Closing that connection unregisters
    /// the service.
    pub fn publish(
        &self,
        homes: &[String],
        key: &str,
        version: &str,
        address: &str,
    ) -> Result<(String, Option<Hub>), Failure> {
        if self.nodes.len() < 2 {
            let mut hub = self.any()?.connect()?;
            let id = hub.publish_for(homes, key, version, address, None)?;
            return Ok((id, Some(hub)));
        }
        let mut id = [0; 8];
        rustix::rand::getrandom(&mut id, rustix::rand::GetRandomFlags::empty())
            .map_err(|errno| Failure::internal(std::io::Error::from(errno)))?;
        let id = format!("{:016x}", u64::from_ne_bytes(id));
        let (homes, key, version, address) = (
            homes.to_vec(),
            key.to_owned(),
            version.to_owned(),
            address.to_owned(),
        );
        let own = id.clone();
        let registered = self.ask_all(move |authority, tell| {
            loop {
                match authority.connect() {
                    Ok(mut hub) => {
                        let published = hub.publish_for(&homes, &key, &version, &address, Some(&own));
                        tell(published.map(drop).map_err(Failure::from));
                        // The hub sends nothing more, so this blocks until the connection ends.
                        let _ = hub.receive();
                    }
                    Err(failure) => tell(Err(failure)),
                }
                std::thread::sleep(RETRY_PERIOD);
            }
        });
        first(&registered, self.nodes.len())?;
        Ok((id, None))
    }

    /// Returns the matching services from the first registry that reports any, waiting up to `wait` for one
    /// to appear.
    pub fn find(&self, wanted: &Wanted, wait: Duration) -> Result<Vec<Service>, Failure> {
        if self.nodes.len() < 2 {
            return Ok(self.any()?.connect()?.find(wanted, Some(wait))?);
        }
        let wanted = wanted.clone();
        let found = self.ask_all(move |authority, tell| {
            let found = authority
                .connect()
                .and_then(|mut hub| Ok(hub.find(&wanted, Some(wait))?));
            tell(found);
        });
        first(&found, self.nodes.len())
    }

    /// Calls `ask` for each service registry in parallel, and returns a channel that receives the results.
    /// The threads are detached and may live until the process exits.
    fn ask_all<T: Send + 'static>(
        &self,
        ask: impl Fn(&Authority<'_>, &dyn Fn(Result<T, Failure>)) + Clone + Send + 'static,
    ) -> Receiver<Result<T, Failure>> {
        let (sender, answers) = mpsc::channel();
        for node in self.all() {
            let (sender, ask, settings) = (sender.clone(), ask.clone(), self.settings.clone());
            std::thread::spawn(move || {
                let tell = |answer| drop(sender.send(answer));
                ask(&Authority::new(&settings, node), &tell);
            });
        }
        answers
    }
}

/// Waits for the first successful reply from any of `count` service registries. If all fail, prefers the
/// error from a reachable registry.
fn first<T>(answers: &Receiver<Result<T, Failure>>, count: usize) -> Result<T, Failure> {
    let mut trouble = Failure::from(Error::Closed);
    for answer in answers.iter().take(count) {
        match answer {
            Ok(answer) => return Ok(answer),
            Err(failure) if trouble.code == super::hub::EXIT_UNAVAILABLE => drop(failure),
            Err(failure) => trouble = failure,
        }
    }
    Err(trouble)
}
