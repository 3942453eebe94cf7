//! Parsing and dispatch of client requests to the coordination server.

use std::sync::Arc;
use std::time::Duration;

use afield_text::counted;

use super::{Hub, Now, OPEN_MAX, PendingRequest, RequestKind};
use crate::events::Kind;
use crate::locks::{self, Mode};
use crate::mailboxes::{Acknowledgement, Message};
use crate::names::{Query, Service};
use crate::protocol::{Line, LineWriter, ProtocolError};
use crate::{Connection, Ticket, Time};

/// The default lease: how long an unreachable holder retains its lock.
pub const LEASE_DEFAULT: Duration = Duration::from_secs(10);

/// The minimum time for which an unreachable client keeps its lock. Guests on a disconnected node can run for
/// about two seconds after home notices the disconnection, and the lock must not pass to another client
/// before they have stopped.
pub const LEASE_MIN: Duration = Duration::from_secs(3);

/// Timeouts of this length or more are treated as infinite.
const TIME_MAX: Duration = Duration::from_hours(10 * 365 * 24);

/// The reason why the coordination server rejects a client's request.
enum Refusal {
    Malformed(ProtocolError),
    Unknown,
    Limit(&'static str),
    Missing(String),
}

impl From<ProtocolError> for Refusal {
    fn from(error: ProtocolError) -> Self {
        Self::Malformed(error)
    }
}

impl Hub {
    /// Handles a message from a client.
    pub fn message(&mut self, now: Now, connection: Connection, text: &str, body: Vec<u8>) {
        let line = Line::new(text);
        let id = line.value("id").map(|id| id.into_owned());
        if let Ok(Some(time)) = line.number("time") {
            self.log.observe(time);
        }
        if let Err(refusal) = self.request(now, connection, line, id.clone(), body) {
            let (code, why) = match refusal {
                Refusal::Malformed(error) => ("malformed", error.to_string()),
                Refusal::Unknown => ("unknown", format!("unknown request `{}`", line.verb())),
                Refusal::Limit(what) => ("limit", format!("too many {what}")),
                Refusal::Missing(what) => ("missing", what),
            };
            let answer = LineWriter::new("error").value("code", code).maybe("id", id);
            self.send(connection, answer, Some(Arc::new(why.into_bytes())));
        }
        self.flush_outcomes(now);
    }

    fn request(
        &mut self,
        now: Now,
        connection: Connection,
        line: Line<'_>,
        id: Option<String>,
        body: Vec<u8>,
    ) -> Result<(), Refusal> {
        let Some(peer) = self.peers.get(&connection) else {
            return Ok(());
        };
        if peer.open.len() >= OPEN_MAX {
            return Err(Refusal::Limit("requests of one connection"));
        }
        match line.verb() {
            "from" => {
                let home = line.name()?.into_owned();
                if let Some(peer) = self.peers.get_mut(&connection) {
                    peer.home.get_or_insert(home);
                }
                Ok(())
            }
            "lock" => self.lock(now, connection, line, id),
            "unlock" => self.unlock(now, connection, line, id),
            "holds" => {
                let (name, token) = (line.name()?, line.number("token")?.unwrap_or(0));
                let answer = if self.locks.is_held(&name, token) {
                    "yes"
                } else {
                    "no"
                };
                self.send(connection, LineWriter::new(answer).maybe("id", id), None);
                Ok(())
            }
            "raise" => self.raise(connection, line, id),
            "send" | "call" => self.post(now, connection, line, id, body),
            "receive" => self.receive(now, connection, line, id, body),
            "done" => {
                let number = line.number("number")?.unwrap_or(0);
                let is_done = self.acknowledge(now, connection, Ticket(number), body);
                let answer = if is_done { "ok" } else { "late" };
                self.send(connection, LineWriter::new(answer).maybe("id", id), None);
                Ok(())
            }
            "publish" => self.publish(now, connection, line, id),
            "find" => self.find(now, connection, line, id),
            "log" => {
                let until = until(now.time, line)?;
                let after = line.number("after")?.unwrap_or(0);
                let ticket = self.add_request(connection, id, RequestKind::Log { after, until });
                self.reading_log.insert(ticket);
                Ok(())
            }
            "locks" | "mailboxes" | "services" => {
                let list = self.list(now, line.verb(), self.home(connection));
                let answer = LineWriter::new(line.verb()).maybe("id", id);
                self.send(connection, answer, Some(Arc::new(list.into_bytes())));
                Ok(())
            }
            "cancel" => {
                self.cancel(now, connection, id);
                Ok(())
            }
            _ => Err(Refusal::Unknown),
        }
    }

    fn lock(
        &mut self,
        now: Now,
        connection: Connection,
        line: Line<'_>,
        id: Option<String>,
    ) -> Result<(), Refusal> {
        let name: Arc<str> = line.name()?.into();
        let lease = seconds(line, "lease")?.unwrap_or(LEASE_DEFAULT).max(LEASE_MIN);
        let until = until(now.time, line)?;
        if !self.locks.has_capacity() {
            return Err(Refusal::Limit("requests for locks"));
        }
        let what = RequestKind::Lock {
            name: Arc::clone(&name),
            token: None,
        };
        let ticket = self.add_request(connection, id, what);
        let request = locks::Request {
            ticket,
            connection,
            name,
            mode: if line.has("shared") {
                Mode::Shared
            } else {
                Mode::Exclusive
            },
            until,
            lease,
            notify: line.has("notify"),
        };
        self.locks.request(now.time, request);
        Ok(())
    }

    fn unlock(
        &mut self,
        now: Now,
        connection: Connection,
        line: Line<'_>,
        id: Option<String>,
    ) -> Result<(), Refusal> {
        let name = line.name()?;
        let Some(ticket) = self.locks.find_request(connection, &name) else {
            return Err(Refusal::Missing(format!("this connection does not hold {name}")));
        };
        self.release(now, connection, ticket);
        self.send(connection, LineWriter::new("ok").maybe("id", id), None);
        Ok(())
    }

    fn raise(&mut self, connection: Connection, line: Line<'_>, id: Option<String>) -> Result<(), Refusal> {
        let (name, token) = (line.name()?, line.number("token")?.unwrap_or(0));
        if let Some(ticket) = self.locks.find_request(connection, &name)
            && let Some(PendingRequest { kind, .. }) = self.pending.get_mut(&ticket)
            && let RequestKind::Lock { token: Some(own), .. } = kind
            && (*own..self.locks.tokens_end()).contains(&token)
        {
            *own = token;
            self.locks.raise(ticket, token);
            self.send(connection, LineWriter::new("ok").maybe("id", id), None);
            return Ok(());
        }
        Err(Refusal::Missing(format!(
            "{name} is not held, or its token cannot be raised to {token}"
        )))
    }

    /// Releases a lock or cancels the wait for it.
    fn release(&mut self, now: Now, connection: Connection, ticket: Ticket) {
        if let Some(asked) = self.finish(ticket)
            && let RequestKind::Lock {
                name,
                token: Some(token),
            } = asked.kind
        {
            let text = format!("{name} released, token {token}");
            let pid = self.pid(connection);
            self.log.record(now.wall_ms, Kind::Lock, pid, text);
        }
        self.locks.release(now.time, connection, ticket);
    }

    fn post(
        &mut self,
        now: Now,
        connection: Connection,
        line: Line<'_>,
        id: Option<String>,
        body: Vec<u8>,
    ) -> Result<(), Refusal> {
        let mailbox = self.mailbox(connection, line)?;
        let acknowledgement = match (line.verb(), line.value("ack").as_deref()) {
            ("call", _) => Acknowledgement::Answered,
            (_, Some("none")) => Acknowledgement::None,
            (_, Some("received")) => Acknowledgement::Received,
            _ => Acknowledgement::Kept,
        };
        let until = until(now.time, line)?;
        if !self.mailboxes.has_capacity(body.len()) {
            return Err(Refusal::Limit("messages in all mailboxes"));
        }
        let bytes = body.len();
        let ticket = self.add_request(connection, id, RequestKind::Send(Arc::clone(&mailbox)));
        let text = format!(
            "message {} to {mailbox}, {}",
            ticket.0,
            counted(bytes, "byte", "bytes")
        );
        let pid = self.pid(connection);
        self.log.record(now.wall_ms, Kind::Message, pid, text);
        let message = Message {
            ticket,
            connection,
            pid,
            mailbox,
            body: Arc::new(body),
            acknowledgement,
            keep: !line.has("direct"),
            until,
        };
        self.mailboxes.send(now.time, message);
        if acknowledgement == Acknowledgement::None {
            self.finish(ticket);
        }
        Ok(())
    }

    fn receive(
        &mut self,
        now: Now,
        connection: Connection,
        line: Line<'_>,
        id: Option<String>,
        body: Vec<u8>,
    ) -> Result<(), Refusal> {
        let mailbox = self.mailbox(connection, line)?;
        let until = until(now.time, line)?;
        if let Some(number) = line.number("done")? {
            self.acknowledge(now, connection, Ticket(number), body);
        }
        if !self.mailboxes.has_capacity(0) {
            return Err(Refusal::Limit("receivers"));
        }
        let ticket = self.add_request(connection, id, RequestKind::Receive(Arc::clone(&mailbox)));
        self.mailboxes
            .receive(now.time, ticket, connection, &mailbox, until);
        Ok(())
    }

    fn acknowledge(&mut self, _now: Now, connection: Connection, number: Ticket, answer: Vec<u8>) -> bool {
        self.mailboxes.acknowledge(connection, number, Arc::new(answer))
    }

    fn mailbox(&self, connection: Connection, line: Line<'_>) -> Result<Arc<str>, ProtocolError> {
        let own = self.peers.get(&connection).and_then(|peer| peer.mailbox.clone());
        match own {
            Some(mailbox) => Ok(mailbox),
            None => Ok(line.name()?.into()),
        }
    }

    fn publish(
        &mut self,
        now: Now,
        connection: Connection,
        line: Line<'_>,
        id: Option<String>,
    ) -> Result<(), Refusal> {
        let key: Arc<str> = line.name()?.into();
        if !self.names.has_capacity() {
            return Err(Refusal::Limit("services"));
        }
        let own = match service_id(line)? {
            None => self.random.u64(..),
            Some(own) if self.names.has(own) => return Err(Refusal::Limit("services with this id")),
            Some(own) => own,
        };
        let service = Service {
            id: own,
            key,
            version: line.value("version").unwrap_or_default().into_owned(),
            address: line.value("address").unwrap_or_default().into_owned(),
            pid: self.pid(connection),
            homes: line
                .value("homes")
                .map(|homes| homes.split(',').map(str::to_owned).collect())
                .unwrap_or_default(),
            connection,
            since: now.time,
        };
        let name = format!("{:016x}", service.id);
        let text = format!("{} began, service {name}", service.key);
        self.log.record(now.wall_ms, Kind::Name, service.pid, text);
        self.names.publish(service);
        let answer = LineWriter::new("published").value("service", name);
        self.send(connection, answer.maybe("id", id), None);
        Ok(())
    }

    fn find(
        &mut self,
        now: Now,
        connection: Connection,
        line: Line<'_>,
        id: Option<String>,
    ) -> Result<(), Refusal> {
        let query = if let Some(id) = service_id(line)? {
            Query::Id(id)
        } else if let Some(pid) = line.number("pid")? {
            Query::Pid(pid)
        } else {
            let version = line.value("version").unwrap_or_default();
            Query::Key(line.name()?.into(), version.into_owned())
        };
        let until = until(now.time, line)?;
        if !self.names.has_capacity() {
            return Err(Refusal::Limit("watches"));
        }
        // A query by id or pid has no name, so its flag may stand in the name's place.
        let is_named = matches!(query, Query::Key(..));
        let watch = line.has("watch") || !is_named && line.name().is_ok_and(|word| word == "watch");
        let ticket = self.add_request(connection, id, RequestKind::Find { query, until, watch });
        self.finding.insert(ticket);
        Ok(())
    }

    fn cancel(&mut self, now: Now, connection: Connection, id: Option<String>) {
        let Some(peer) = self.peers.get(&connection) else {
            return;
        };
        let of_id = |ticket: &&Ticket| self.pending.get(ticket).is_some_and(|asked| asked.id == id);
        let tickets: Vec<_> = peer.open.iter().filter(of_id).copied().collect();
        for ticket in tickets {
            self.release(now, connection, ticket);
            self.mailboxes.withdraw(connection, ticket);
            self.names.unwatch(connection, ticket);
        }
    }
}

/// Parses the hexadecimal `service=` id of a request.
fn service_id(line: Line<'_>) -> Result<Option<u64>, ProtocolError> {
    let parse = |text: std::borrow::Cow<'_, str>| u64::from_str_radix(&text, 16);
    let id = line.value("service").map(parse).transpose();
    id.map_err(|_| ProtocolError::Number("service"))
}

fn seconds(line: Line<'_>, key: &'static str) -> Result<Option<Duration>, ProtocolError> {
    let Some(seconds) = line.number::<f64>(key)? else {
        return Ok(None);
    };
    if seconds.is_nan() || seconds < 0.0 {
        return Err(ProtocolError::Number(key));
    }
    Ok(Some(Duration::try_from_secs_f64(seconds).unwrap_or(TIME_MAX)))
}

/// Returns the deadline given by a request's `wait=` value, if any.
fn until(now: Time, line: Line<'_>) -> Result<Option<Time>, ProtocolError> {
    let wait = seconds(line, "wait")?.filter(|wait| *wait < TIME_MAX);
    Ok(wait.map(|wait| now + wait))
}
