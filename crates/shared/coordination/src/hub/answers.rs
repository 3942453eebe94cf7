//! The coordination server's replies and notifications to clients.

use std::fmt::Write as _;
use std::sync::Arc;

use super::{Hub, Now, PendingRequest, RequestKind};
use crate::events::{Event, Kind};
use crate::locks::{self, Mode};
use crate::mailboxes;
use crate::names::{Change, Missing, Service};
use crate::protocol::LineWriter;
use crate::{Connection, Notice, Ticket};

/// Approximate limit on the size of the events in one `log` reply. Clients send another request for more.
const LOG_BYTES_MAX: usize = 512 << 10;

impl Hub {
    /// Turns the results of clients' requests into reply messages. Covers requests for locks, mailboxes
    /// (message queues), service names and the event log.
    pub(super) fn flush_outcomes(&mut self, now: Now) {
        while let Some(Notice {
            ticket,
            connection,
            outcome,
        }) = self.locks.poll()
        {
            self.send_lock_outcome(now, ticket, connection, outcome);
        }
        while let Some(Notice {
            ticket,
            connection,
            outcome,
        }) = self.mailboxes.poll()
        {
            self.send_mail_outcome(now, ticket, connection, outcome);
        }
        if !self.finding.is_empty() {
            self.answer_finding(now);
        }
        while let Some(Notice {
            ticket,
            connection,
            outcome: change,
        }) = self.names.poll()
        {
            let (verb, service) = match change {
                Change::Added(service) => ("came", service),
                Change::Removed(service) => ("gone", service),
            };
            let id = self.pending.get(&ticket).and_then(|asked| asked.id.clone());
            let line = service_line(verb, &service).maybe("id", id);
            self.send(connection, line, None);
        }
        if !self.reading_log.is_empty() {
            self.answer_log(now);
        }
    }

    fn send_lock_outcome(
        &mut self,
        now: Now,
        ticket: Ticket,
        connection: Connection,
        outcome: locks::Outcome,
    ) {
        let pid = self.pid(connection);
        let (line, id) = match outcome {
            locks::Outcome::Wanted => {
                let id = self.pending.get(&ticket).and_then(|asked| asked.id.clone());
                (LineWriter::new("wanted"), id)
            }
            locks::Outcome::Granted(granted) => {
                let Some(PendingRequest {
                    id,
                    kind: RequestKind::Lock { name, token },
                    ..
                }) = self.pending.get_mut(&ticket)
                else {
                    return;
                };
                *token = Some(granted);
                let text = format!("{name} taken, token {granted}");
                let line = LineWriter::new("granted").value("token", granted);
                let time = self.log.record(now.wall_ms, Kind::Lock, pid, text);
                (line.value("time", time), id.clone())
            }
            outcome => {
                let Some(PendingRequest {
                    id,
                    kind: RequestKind::Lock { name, token },
                    ..
                }) = self.finish(ticket)
                else {
                    return;
                };
                let verb = match outcome {
                    locks::Outcome::Lost => "lost",
                    _ => "timeout",
                };
                if let Some(token) = token {
                    let text = format!("{name} lost, token {token}: its holder is cut off");
                    self.log.record(now.wall_ms, Kind::Lock, pid, text);
                }
                (LineWriter::new(verb).maybe("token", token), id)
            }
        };
        self.send(connection, line.maybe("id", id), None);
    }

    fn send_mail_outcome(
        &mut self,
        now: Now,
        ticket: Ticket,
        connection: Connection,
        outcome: mailboxes::Outcome,
    ) {
        use mailboxes::Outcome;
        let Some(PendingRequest { id, kind: what, .. }) = self.finish(ticket) else {
            return;
        };
        let (line, body) = match outcome {
            Outcome::Sent => ("sent", None),
            Outcome::Answer(body) => ("answer", Some(body)),
            Outcome::Full => ("full", None),
            Outcome::NoReceiver => ("nobody", None),
            Outcome::Unanswered => ("timeout", None),
            Outcome::ReceiverGone => ("gone", None),
            Outcome::Nothing => ("nothing", None),
            Outcome::Received {
                message,
                from,
                body,
                is_call,
                is_repeated,
            } => {
                let (RequestKind::Send(mailbox) | RequestKind::Receive(mailbox)) = &what else {
                    return;
                };
                let text = format!("message {} from {mailbox}", message.0);
                let pid = self.pid(connection);
                let time = self.log.record(now.wall_ms, Kind::Message, pid, text);
                let line = LineWriter::new("message")
                    .value("number", message.0)
                    .value("from", from)
                    .value("time", time)
                    .flag("call", is_call)
                    .flag("again", is_repeated)
                    .maybe("id", id);
                self.send(connection, line, Some(body));
                return;
            }
        };
        self.send(connection, LineWriter::new(line).maybe("id", id), body);
    }

    fn answer_finding(&mut self, now: Now) {
        let tickets: Vec<_> = self.finding.iter().copied().collect();
        for ticket in tickets {
            let Some(PendingRequest {
                kind: RequestKind::Find { query, until, watch },
                connection,
                id,
            }) = self.pending.get(&ticket)
            else {
                continue;
            };
            let (connection, id, watch) = (*connection, id.clone(), *watch);
            let home = self.peers.get(&connection).and_then(|peer| peer.home.clone());
            let found = self.names.find(query, home.as_deref());
            let is_due = until.is_some_and(|until| until <= now.time);
            let (line, text) = match found {
                Ok(services) => {
                    let text = services.iter().fold(String::new(), |mut text, service| {
                        text.push_str(&service_line("service", service).finish());
                        text.push('\n');
                        text
                    });
                    ("found", text)
                }
                Err(_) if !is_due => continue,
                Err(Missing::Service) => ("missing", String::new()),
                Err(Missing::Version(versions)) => ("missing", versions.join("\n")),
            };
            let key = match query {
                crate::names::Query::Key(key, _) if watch => Some(Arc::clone(key)),
                _ => None,
            };
            self.finding.remove(&ticket);
            match key {
                Some(key) => {
                    self.names.watch(&key, connection, ticket, home);
                    if let Some(asked) = self.pending.get_mut(&ticket) {
                        asked.kind = RequestKind::Watch;
                    }
                }
                None => drop(self.finish(ticket)),
            }
            let line = LineWriter::new(line).maybe("id", id);
            self.send(connection, line, Some(Arc::new(text.into_bytes())));
        }
    }

    fn answer_log(&mut self, now: Now) {
        let tickets: Vec<_> = self.reading_log.iter().copied().collect();
        for ticket in tickets {
            let Some(PendingRequest {
                kind: RequestKind::Log { after, until },
                connection,
                ..
            }) = self.pending.get(&ticket)
            else {
                continue;
            };
            let (connection, mut last) = (*connection, *after);
            let is_due = until.is_some_and(|until| until <= now.time);
            let mut text = String::new();
            for event in self.log.after(last) {
                if text.len() > LOG_BYTES_MAX {
                    break;
                }
                last = event.time;
                text.push_str(&event_line(event));
                text.push('\n');
            }
            if text.is_empty() && !is_due {
                continue;
            }
            let id = self.finish(ticket).and_then(|asked| asked.id);
            let line = LineWriter::new("log").value("last", last).maybe("id", id);
            self.send(connection, line, Some(Arc::new(text.into_bytes())));
        }
    }

    /// Lists the lock requests, mailboxes (message queues) or registered services, one per line. `what`
    /// selects which of the three to list.
    pub(super) fn list(&self, now: Now, what: &str, home: Option<&str>) -> String {
        let mut text = String::new();
        let mut add = |line: LineWriter| {
            let _ = writeln!(text, "{}", line.finish());
        };
        let age = |since| format!("{:.3}", now.time.saturating_sub(since).as_secs_f64());
        match what {
            "locks" => {
                for entry in self.locks.entries() {
                    let verb = if entry.token.is_some() { "holds" } else { "waits" };
                    let line = LineWriter::new(verb)
                        .word(&entry.name)
                        .value("pid", self.pid(entry.connection))
                        .maybe("home", self.home(entry.connection))
                        .flag("shared", entry.mode == Mode::Shared)
                        .flag("unreachable", entry.is_unreachable)
                        .maybe("token", entry.token)
                        .value("seconds", age(entry.since));
                    add(line);
                }
            }
            "mailboxes" => {
                for entry in self.mailboxes.entries() {
                    let line = LineWriter::new("mailbox")
                        .word(&entry.name)
                        .value("messages", entry.kept)
                        .value("bytes", entry.kept_bytes)
                        .value("receivers", entry.receivers);
                    add(line);
                }
            }
            _ => {
                let all = self.names.all().into_iter();
                for (service, is_cut_off) in all.filter(|(service, _)| service.is_visible_to(home)) {
                    let line = service_line("service", &service)
                        .flag("unreachable", is_cut_off)
                        .value("seconds", age(service.since));
                    add(line);
                }
            }
        }
        text
    }
}

fn service_line(verb: &str, service: &Service) -> LineWriter {
    LineWriter::new(verb)
        .word(&service.key)
        .value("service", format_args!("{:016x}", service.id))
        .value("version", &service.version)
        .value("pid", service.pid)
        .value("address", &service.address)
}

fn event_line(event: &Event) -> String {
    LineWriter::new(event.kind.name())
        .value("time", event.time)
        .value("wall_ms", event.wall_ms)
        .value("pid", event.pid)
        .value("text", &event.text)
        .finish()
}
