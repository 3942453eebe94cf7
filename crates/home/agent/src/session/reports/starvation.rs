//! Tells the user why a job makes no progress on a busy node.

use afield_linux::Pid;
use afield_proto::messages::ToSupervisor;
use afield_proto::place::{Place, is_ssh, login_url};

use super::Reports;
use crate::session::error::SessionError;

impl Reports {
    /// Handles a node's report that guest `pid` gets no CPU time. Each job is notified once for each node.
    pub(crate) fn report_starvation(&self, pid: Pid) -> Result<(), SessionError> {
        let Some(guest) = self.guests.deputy(pid) else {
            return Ok(());
        };
        let name = self.link.name();
        let text = format!(
            "node {name} is busy, and this job gets only its idle time, when no other program needs the \
             CPUs; to let new jobs compete for its CPUs, {}",
            remedy(name, self.guests.peers().place_of(self.link.number()).as_ref())
        );

        // The programs of a spread job have a job record each, and their standard error may be parsed.
        match &guest.job_record.supervisor {
            Some(supervisor) => {
                if supervisor.notices.lock().admit_text(&text) {
                    supervisor.send(&ToSupervisor::Notice(text));
                }
                Ok(())
            }
            None => self.guests.notices().notice_once(
                pid,
                format!(
                    "{text}; `afield move --job {} home` moves this job to your machine",
                    guest.job
                ),
            ),
        }
    }
}

fn remedy(name: &str, place: Option<&Place>) -> String {
    // One of several nodes from a command is called `NAME.INSTANCE`.
    let saved = match place {
        Some(Place::Shell(shell)) => name.strip_suffix(&format!(".{}", shell.instance)).unwrap_or(name),
        _ => name,
    };
    match place {
        Some(Place::Tcp { .. }) => {
            "ask its owner to run `afield trust limit HOME priority=normal`".to_owned()
        }
        _ if is_ssh(name) || login_url(name).is_some() => {
            format!("save it with `afield node add NAME {name} --options priority=normal`")
        }
        _ => format!("run `afield node set {saved} priority=normal`"),
    }
}

#[cfg(test)]
mod tests {
    use afield_link::secure::Fingerprint;
    use afield_proto::place::Shell;

    use super::*;

    #[test]
    fn the_remedy_depends_on_who_sets_the_priority() {
        let ssh = Place::Ssh("ssh://box".to_owned(), String::new());
        let tcp = Place::Tcp {
            address: "box:1".to_owned(),
            key: Fingerprint::from_bytes([0; 32]),
        };
        let launched = Place::Shell(Shell {
            words: Vec::new(),
            instance: 2,
            idle_seconds: 1,
            options: String::new(),
        });

        for (name, place, expected) in [
            ("box", &ssh, "node set box priority"),
            ("ssh://box", &ssh, "node add NAME ssh://box --options"),
            ("me@box", &ssh, "node add NAME me@box --options"),
            ("box", &tcp, "its owner"),
            ("pods.2", &launched, "node set pods priority"),
        ] {
            assert!(remedy(name, Some(place)).contains(expected), "{name}");
        }
    }
}
