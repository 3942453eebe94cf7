//! Describes a session and its guests for `afield ps`.

use std::collections::HashMap;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};

use afield_linux::Pid;
use afield_proto::reports::{Container, Link, Process, State, Transport};

use super::Session;

impl Session {
    /// Lists the guests on this node for `afield ps`.
    pub fn processes(&self) -> Vec<Process> {
        self.guests
            .all_deputies()
            .iter()
            .filter_map(|entry| {
                let status = entry.status.lock();
                (!entry.phase().is_hidden()).then(|| Process {
                    pid: entry.pid,
                    job: entry.job,
                    command: status.program.command.clone(),
                    node: self.link.name().to_owned(),
                    state: match self.outages.contact().is_lost() {
                        true => State::WithoutContact,
                        false => entry.state(),
                    },
                    trips: entry.tally.lock().by_cause(),
                    started_ms: entry.started_ms(),
                    transfer: self.reports.transfers().of(entry),
                    is_contained: self.export.view().resources.is_contained,
                    container: entry.job_record.project.get().map(|project| Container {
                        directory: project.directory.clone(),
                        id: BuildHasherDefault::<DefaultHasher>::new().hash_one((
                            project.digest,
                            Pid::current(),
                            self.link.number(),
                        )),
                    }),
                    started_in: entry.job_record.started_in.get().cloned(),
                    members: None,
                })
            })
            .collect()
    }

    /// Like [`processes`](Self::processes), but also asks the node for the processes of contained jobs.
    pub fn processes_with_members(&self) -> Vec<Process> {
        let mut processes = self.processes();
        if !processes.iter().any(|process| process.is_contained) || !self.outages.contact().is_connected() {
            return processes;
        }

        let listed = self.link.node().members();
        let listed = listed
            .inspect_err(|error| tracing::debug!("{}: listing contained jobs: {error}", self.link.name()));
        let mut members: HashMap<_, _> = listed.into_iter().flatten().collect();
        for process in &mut processes {
            process.members = members.remove(&process.pid);
        }
        processes
    }

    /// Returns the state and traffic statistics of this session, for `afield ps --links`.
    pub fn link_report(&self) -> Link {
        Link {
            node: self.link.name().to_owned(),
            processes: self.guests.deputies().count() as u32,
            transport: self.link.writer().status().map(|status| {
                let traffic = status.traffic;
                Transport {
                    down: status.down,
                    round_trip: status.round_trip,
                    bytes: (traffic.bytes_out, traffic.bytes_in),
                    frames: (traffic.frames_out, traffic.frames_in),
                    unacknowledged_bytes: (traffic.unacknowledged_bytes + traffic.waiting_bytes) as u64,
                    resumes: traffic.resumes,
                }
            }),
        }
    }
}
