//! The service registry.
//!
//! A service stays registered for the lifetime of its connection. Clients look a name up and may watch it to
//! be notified when its services start or stop. If several services share a name, a lookup lists the least
//! recently chosen one first.
//!
//! Feed input with [`publish`](Names::publish), [`find`](Names::find), [`watch`](Names::watch),
//! [`disconnect`](Names::disconnect), [`mark_unreachable`](Names::mark_unreachable) and
//! [`mark_reachable`](Names::mark_reachable). Then call [`poll`](Names::poll) until it returns `None`.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use crate::{Connection, Notice, Ticket, Time};

/// Maximum number of registered services. The same limit applies separately to clients' subscriptions to
/// service names.
pub const SERVICES_MAX: usize = 16_384;

/// A registered service.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Service {
    /// The service's unique id, which is never reused.
    pub id: u64,
    /// The service's name.
    pub key: Arc<str>,
    /// The service's version, which may be empty.
    pub version: String,
    /// The service's address, in any format that its clients understand. The address may be empty.
    pub address: String,
    /// The pid of the process that registered the service.
    pub pid: u32,
    /// The home machines allowed to look up this service, identified by their keys. An empty list allows
    /// every home.
    pub homes: Vec<String>,
    /// The connection that registered the service.
    pub connection: Connection,
    /// The time of registration.
    pub since: Time,
}

impl Service {
    /// Returns whether the service is visible to a client from the machine `home`. `None` denotes a client on
    /// the registry's own machine.
    pub fn is_visible_to(&self, home: Option<&str>) -> bool {
        self.homes.is_empty() || home.is_none_or(|home| self.homes.iter().any(|other| other == home))
    }
}

/// A client's subscription to changes of a service name.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Watch {
    key: Arc<str>,
    connection: Connection,
    ticket: Ticket,
    home: Option<String>,
}

/// A service lookup query.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Query {
    /// Matches services by name and version prefix. Version `2` matches any `2.x`, and an empty version
    /// matches all versions.
    Key(Arc<str>, String),
    /// Matches the service with this id.
    Id(u64),
    /// Matches the services registered by this pid.
    Pid(u32),
}

/// The reason why a lookup found no service.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Missing {
    /// There is no such service.
    Service,
    /// Services with the requested name exist, but none has the requested version. The value lists the
    /// available versions.
    Version(Vec<String>),
}

/// A notification to the watchers of a service name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Change {
    /// A service was registered or became reachable again.
    Added(Service),
    /// A service ended or became unreachable.
    Removed(Service),
}

#[derive(Debug)]
struct Registered {
    service: Service,
    is_cut_off: bool,
    /// When this service last came first in a lookup result, as a sequence number. Lookups sort by this
    /// value, so that services with the same name take turns.
    last_lookup: u64,
}

/// The registry of services and their watchers.
#[derive(Debug, Default)]
pub struct Names {
    services: BTreeMap<u64, Registered>,
    watches: BTreeSet<Watch>,
    changes: VecDeque<Notice<Change>>,
    last_lookup: u64,
}

impl Names {
    /// Returns whether the service registry is below its limits on services and on subscriptions.
    pub fn has_capacity(&self) -> bool {
        self.services.len().max(self.watches.len()) < SERVICES_MAX
    }

    /// Returns the number of registered services.
    pub fn count(&self) -> usize {
        self.services.len()
    }

    /// Returns whether a service with this id is registered.
    pub fn has(&self, id: u64) -> bool {
        self.services.contains_key(&id)
    }

    /// Registers a service, whose id must be new.
    pub fn publish(&mut self, service: Service) {
        self.notify_watchers(&service, Change::Added);
        let registered = Registered {
            is_cut_off: false,
            last_lookup: 0,
            service,
        };
        self.services.insert(registered.service.id, registered);
    }

    /// Returns the reachable services that match `query` and are visible to clients on the machine `home`. To
    /// balance load, the services take turns at being listed first.
    pub fn find(&mut self, query: &Query, home: Option<&str>) -> Result<Vec<Service>, Missing> {
        let reachable = self.services.values().filter(|registered| !registered.is_cut_off);
        let (mut found, mut others) = (Vec::new(), Vec::new());
        for registered in reachable.filter(|one| one.service.is_visible_to(home)) {
            let service = &registered.service;
            let fits = match query {
                Query::Id(id) => service.id == *id,
                Query::Pid(pid) => service.pid == *pid,
                Query::Key(key, version) if service.key == *key => {
                    let fits = version_fits(version, &service.version);
                    if !fits {
                        others.push(service.version.clone());
                    }
                    fits
                }
                Query::Key(..) => false,
            };
            if fits {
                found.push((registered.last_lookup, service.clone()));
            }
        }
        found.sort_by_key(|(given, _)| *given);
        let Some((_, first)) = found.first() else {
            others.sort_unstable();
            others.dedup();
            return Err(match others.is_empty() {
                true => Missing::Service,
                false => Missing::Version(others),
            });
        };
        self.last_lookup += 1;
        if let Some(registered) = self.services.get_mut(&first.id) {
            registered.last_lookup = self.last_lookup;
        }
        Ok(found.into_iter().map(|(_, service)| service).collect())
    }

    /// Returns all services sorted by name, each with a flag that is set if it is unreachable.
    pub fn all(&self) -> Vec<(Service, bool)> {
        let mut all: Vec<_> = self
            .services
            .values()
            .map(|registered| (registered.service.clone(), registered.is_cut_off))
            .collect();
        all.sort_by(|(one, _), (other, _)| (&one.key, one.id).cmp(&(&other.key, other.id)));
        all
    }

    /// Subscribes a client to changes of the service name `key`.
    pub fn watch(&mut self, key: &Arc<str>, connection: Connection, ticket: Ticket, home: Option<String>) {
        self.watches.insert(Watch {
            key: Arc::clone(key),
            connection,
            ticket,
            home,
        });
    }

    /// Cancels a client's watch on a service name.
    pub fn unwatch(&mut self, connection: Connection, ticket: Ticket) {
        self.watches
            .retain(|watch| (watch.connection, watch.ticket) != (connection, ticket));
    }

    /// Unregisters and returns the services that were published on the closed `connection`. Also cancels that
    /// connection's subscriptions to service changes.
    pub fn disconnect(&mut self, connection: Connection) -> Vec<Service> {
        self.watches.retain(|watch| watch.connection != connection);
        let of_it = |registered: &&Registered| registered.service.connection == connection;
        let ids: Vec<_> = self
            .services
            .values()
            .filter(of_it)
            .map(|one| one.service.id)
            .collect();
        let mut gone = Vec::new();
        for id in ids {
            let Some(registered) = self.services.remove(&id) else {
                continue;
            };
            if !registered.is_cut_off {
                self.notify_watchers(&registered.service, Change::Removed);
            }
            gone.push(registered.service);
        }
        gone
    }

    /// Marks a connection's services as unreachable, which hides them from lookups.
    pub fn mark_unreachable(&mut self, connection: Connection) {
        self.set_cut_off(connection, true);
    }

    /// Marks a connection's services as reachable again.
    pub fn mark_reachable(&mut self, connection: Connection) {
        self.set_cut_off(connection, false);
    }

    /// Returns the next pending notification for a watcher.
    pub fn poll(&mut self) -> Option<Notice<Change>> {
        self.changes.pop_front()
    }

    fn set_cut_off(&mut self, connection: Connection, is_cut_off: bool) {
        let mut changed = Vec::new();
        for registered in self.services.values_mut() {
            if registered.service.connection == connection && registered.is_cut_off != is_cut_off {
                registered.is_cut_off = is_cut_off;
                changed.push(registered.service.clone());
            }
        }
        let change = if is_cut_off {
            Change::Removed
        } else {
            Change::Added
        };
        changed
            .iter()
            .for_each(|service| self.notify_watchers(service, change));
    }

    fn notify_watchers(&mut self, service: &Service, change: fn(Service) -> Change) {
        let hears = |watch: &&Watch| watch.key == service.key && service.is_visible_to(watch.home.as_deref());
        let watching = self.watches.iter().filter(hears);
        self.changes.extend(watching.map(|watch| Notice {
            ticket: watch.ticket,
            connection: watch.connection,
            outcome: change(service.clone()),
        }));
    }
}

/// Returns whether a service's version `has` matches the version prefix `wanted`. For example, `2` matches
/// `2` and `2.1`, and an empty prefix matches every version.
fn version_fits(wanted: &str, has: &str) -> bool {
    let rest = has.strip_prefix(wanted);
    wanted.is_empty() || rest.is_some_and(|rest| rest.is_empty() || rest.starts_with('.'))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn service(id: u64, key: &str, version: &str) -> Service {
        Service {
            id,
            key: key.into(),
            version: version.to_owned(),
            address: String::new(),
            pid: 100 + id as u32,
            homes: Vec::new(),
            connection: Connection(id),
            since: Time::ZERO,
        }
    }

    fn first(names: &mut Names, version: &str) -> Result<u64, Missing> {
        let query = Query::Key("db".into(), version.to_owned());
        names.find(&query, None).map(|found| found[0].id)
    }

    #[test]
    fn services_with_one_name_take_turns() {
        let mut names = Names::default();
        for (id, version) in [(1, "2.1"), (2, "2.4"), (3, "21")] {
            names.publish(service(id, "db", version));
        }
        let turns: Vec<_> = (0..6).map(|_| first(&mut names, "2").unwrap()).collect();
        assert_eq!(turns, [1, 2, 1, 2, 1, 2]);
        assert_eq!(first(&mut names, "").unwrap(), 3);
        assert_eq!(
            first(&mut names, "3"),
            Err(Missing::Version(vec!["2.1".into(), "2.4".into(), "21".into()]))
        );
        assert_eq!(names.find(&Query::Pid(102), None).unwrap()[0].id, 2);
        assert_eq!(names.find(&Query::Id(9), None), Err(Missing::Service));
    }

    #[test]
    fn a_service_may_be_for_some_homes_only() {
        let mut names = Names::default();
        names.publish(Service {
            homes: vec!["a".to_owned()],
            ..service(1, "db", "")
        });
        let query = Query::Key("db".into(), String::new());
        assert!(names.find(&query, Some("a")).is_ok() && names.find(&query, None).is_ok());
        assert_eq!(names.find(&query, Some("b")), Err(Missing::Service));
    }

    #[test]
    fn watchers_see_exits_and_lost_machines() {
        let mut names = Names::default();
        names.watch(&"db".into(), Connection(9), Ticket(1), None);
        let reported = |names: &mut Names| match names.poll().map(|it| (it.connection, it.ticket, it.outcome))
        {
            Some((Connection(9), Ticket(1), Change::Added(service))) => service.id as i64,
            Some((Connection(9), Ticket(1), Change::Removed(service))) => -(service.id as i64),
            other => panic!("{other:?}"),
        };
        names.publish(service(1, "db", ""));
        names.publish(service(2, "web", ""));
        assert_eq!(reported(&mut names), 1);
        names.mark_unreachable(Connection(1));
        names.mark_unreachable(Connection(1));
        assert_eq!(reported(&mut names), -1);
        assert_eq!(first(&mut names, ""), Err(Missing::Service));
        names.mark_reachable(Connection(1));
        assert_eq!(reported(&mut names), 1);
        assert_eq!(names.disconnect(Connection(1)).len(), 1);
        assert_eq!(reported(&mut names), -1);
        assert!(names.poll().is_none());
    }
}
