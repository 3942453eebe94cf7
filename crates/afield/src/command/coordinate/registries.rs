//! Service registration on several nodes, so that no node is a single point of failure.
//!
//! No consensus is needed. While its command runs, a service is registered on every node under the same id,
//! and is registered again when a lost node returns. Lookups query all nodes.

use std::sync::mpsc;
use std::time::Duration;

use afield_client::{Error, Hub, Service, Wanted};

use super::hub;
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
    /// Returns the first reachable service registry. The last registry is the fallback, and is returned
    /// without a connection test. `None` stands for the agent.
    pub fn any(&self) -> Option<&str> {
        let (last, others) = self.nodes.split_last()?;
        let is_reached = |node: &&String| hub::connect(self.settings, Some(node)).is_ok();
        Some(others.iter().find(is_reached).unwrap_or(last))
    }

    /// Registers a service with each name registry in `self` until the calling process exits. Returns the
    /// service's id.
    ///
    /// If there is only one registry, also returns the connection to it. Closing that connection unregisters
    /// the service.
    pub fn publish(
        &self,
        homes: Vec<String>,
        key: String,
        version: String,
        address: String,
    ) -> Result<(String, Option<Hub>), Failure> {
        if self.nodes.len() < 2 {
            let mut hub = hub::connect(self.settings, self.any())?;
            let id = hub.publish_for(&homes, &key, &version, &address, None)?;
            return Ok((id, Some(hub)));
        }
        let id = format!("{:016x}", afield_supervisor::random().map_err(Failure::internal)?);
        let own = id.clone();
        self.ask_all(move |settings, node, tell| {
            loop {
                match hub::connect(settings, Some(node)) {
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
        })?;
        Ok((id, None))
    }

    /// Returns the matching services from the first registry that reports any, waiting up to `wait` for one
    /// to appear.
    pub fn find(&self, wanted: &Wanted, wait: Duration) -> Result<Vec<Service>, Failure> {
        if self.nodes.len() < 2 {
            return Ok(hub::connect(self.settings, self.any())?.find(wanted, Some(wait))?);
        }
        let wanted = wanted.clone();
        self.ask_all(move |settings, node, tell| {
            let hub = hub::connect(settings, Some(node));
            tell(hub.and_then(|mut hub| Ok(hub.find(&wanted, Some(wait))?)));
        })
    }

    /// Calls `ask` for each node in parallel, and returns the first success. If all fail, prefers the error from a reachable
    /// registry. The threads are detached and may live until the process exits.
    fn ask_all<T: Send + 'static>(
        &self,
        ask: impl Fn(&Settings, &str, &dyn Fn(Result<T, Failure>)) + Clone + Send + 'static,
    ) -> Result<T, Failure> {
        let (sender, answers) = mpsc::channel();
        for node in self.nodes.clone() {
            let (sender, ask, settings) = (sender.clone(), ask.clone(), self.settings.clone());
            std::thread::spawn(move || ask(&settings, &node, &|answer| drop(sender.send(answer))));
        }
        drop(sender);

        let mut trouble = Failure::from(Error::Closed);
        for answer in answers.iter().take(self.nodes.len()) {
            match answer {
                Ok(answer) => return Ok(answer),
                Err(failure) if trouble.code == hub::EXIT_UNAVAILABLE => drop(failure),
                Err(failure) => trouble = failure,
            }
        }
        Err(trouble)
    }
}
