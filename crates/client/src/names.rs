//! Service registration and lookup.

use std::time::Duration;

use crate::{Error, Hub, Line, LineWriter, seconds, unexpected};

/// A registered service.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Service {
    /// The service's name.
    pub name: String,
    /// The service's unique id.
    pub id: String,
    /// The service's version, which may be empty.
    pub version: String,
    /// The pid of the process that registered the service.
    pub pid: u32,
    /// The service's address, which may be empty. The service chooses the format.
    pub address: String,
}

impl Service {
    /// Parses a service's registration from one line of the registry's reply.
    pub fn from_line(line: Line<'_>) -> Self {
        let text = |key| line.value(key).unwrap_or_default().into_owned();
        Self {
            name: line.name().unwrap_or_default().into_owned(),
            id: text("service"),
            version: text("version"),
            pid: line.number("pid").ok().flatten().unwrap_or(0),
            address: text("address"),
        }
    }
}

/// A service lookup query.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Wanted {
    /// Matches services by name and version. For example, version `2` matches `2` and `2.1`. An empty version
    /// matches every version.
    Name(String, String),
    /// Matches the service with this id.
    Id(String),
    /// Matches the services registered by this pid.
    Pid(u32),
}

impl Hub {
    /// Registers a service for the lifetime of this connection and returns its unique id.
    pub fn publish(&mut self, name: &str, version: &str, address: &str) -> Result<String, Error> {
        self.publish_for(&[], name, version, address, None)
    }

    /// Registers a service that only certain home machines can see. `homes` identifies those machines by
    /// their authentication keys. An empty list makes the service visible to all.
    ///
    /// To register one service with several registries, pass the same `id` to each registry.
    pub fn publish_for(
        &mut self,
        homes: &[String],
        name: &str,
        version: &str,
        address: &str,
        id: Option<&str>,
    ) -> Result<String, Error> {
        let homes = (!homes.is_empty()).then(|| homes.join(","));
        let line = LineWriter::new("publish")
            .word(name)
            .value("version", version)
            .value("address", address)
            .maybe("homes", homes)
            .maybe("service", id);
        let reply = self.ask(&line.finish(), &[])?;
        match reply.line().value("service") {
            Some(id) => Ok(id.into_owned()),
            None => Err(unexpected(&reply)),
        }
    }

    /// Returns the registered services that match `wanted`, in an order that rotates between lookups. If none
    /// matches, waits up to `wait` for one to register.
    pub fn find(&mut self, wanted: &Wanted, wait: Option<Duration>) -> Result<Vec<Service>, Error> {
        self.find_and(wanted, wait, false)
    }

    /// Finds the services called `name` and subscribes to changes. [`next_change`](Self::next_change) then
    /// reports each service that starts or stops.
    pub fn watch(&mut self, name: &str, wait: Option<Duration>) -> Result<Vec<Service>, Error> {
        self.find_and(&Wanted::Name(name.to_owned(), String::new()), wait, true)
    }

    fn find_and(
        &mut self,
        wanted: &Wanted,
        wait: Option<Duration>,
        watch: bool,
    ) -> Result<Vec<Service>, Error> {
        let line = LineWriter::new("find");
        let line = match wanted {
            Wanted::Name(name, version) => line.word(name).value("version", version),
            Wanted::Id(id) => line.value("service", id),
            Wanted::Pid(pid) => line.value("pid", pid),
        };
        let line = line.maybe("wait", seconds(wait)).flag("watch", watch);
        let reply = self.ask(&line.finish(), &[])?;
        match reply.line().verb() {
            "found" => Ok(reply.lines().map(Service::from_line).collect()),
            "missing" => {
                let text = String::from_utf8_lossy(&reply.body);
                Err(Error::NoService(text.lines().map(str::to_owned).collect()))
            }
            _ => Err(unexpected(&reply)),
        }
    }

    /// Waits for a change to a watched name. Returns the affected service and whether it is now running.
    pub fn next_change(&mut self) -> Result<(Service, bool), Error> {
        let reply = self.receive()?;
        match reply.line().verb() {
            verb @ ("came" | "gone") => Ok((Service::from_line(reply.line()), verb == "came")),
            _ => Err(unexpected(&reply)),
        }
    }
}
