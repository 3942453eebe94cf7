//! Connects the process that schedules a job's programs to the agent. Handles the agent's reports about nodes
//! and the programs running on them.

use std::time::{Duration, Instant};

use afield_proto::activity::GuestEvent;
use afield_proto::messages::ToSupervisor;
use afield_proto::print_notice;
use rustix::event::{PollFd, PollFlags, Timespec, poll};

use super::{AGENT, Supervisor};
use crate::agent::AgentConnection;
use crate::placing::Placer;

/// Maximum number of stored resource usage reports from nodes. A program's report is kept until the program's
/// exit is observed at home.
const USED_MAX: usize = 16 << 10;

/// Interval between attempts to connect to the agent.
const AGENT_PAUSE: Duration = Duration::from_secs(2);

impl Supervisor {
    /// Handles the result of an attempt to connect to the agent.
    pub(super) fn connected(&mut self, agent: Result<AgentConnection, String>) {
        self.agent_next = None;
        match agent {
            Ok(agent) => match self.wait_for(agent.as_fd(), AGENT) {
                Ok(()) => {
                    self.agent = Some(agent);
                    self.warned_no_agent = false;
                    // Messages may already have been buffered along with the greeting.
                    self.handle_agent_messages();
                }
                Err(error) => self.without_agent(&error.to_string()),
            },
            Err(why) => self.without_agent(&why),
        }
    }

    /// Waits for nodes that are still connecting, for as long as `time_left` allows.
    pub(crate) fn await_nodes(&mut self, time_left: fn(&Placer) -> Option<Duration>) {
        while let Some(agent) = &self.agent
            && let Some(Ok(left)) = time_left(&self.placing).map(Timespec::try_from)
        {
            // After an error the loop repeats until the time is up.
            let _ = poll(
                &mut [PollFd::from_borrowed_fd(agent.as_fd(), PollFlags::IN)],
                Some(&left),
            );
            self.handle_agent_messages();
        }
    }

    pub(super) fn without_agent(&mut self, why: &str) {
        self.agent = None;
        self.agent_next = Some(Instant::now() + AGENT_PAUSE);
        for node in 0..self.nodes.len() {
            self.placing.node(node, None);
        }
        if !self.nodes.is_empty() && !std::mem::replace(&mut self.warned_no_agent, true) {
            print_notice(match self.running.any_remote() {
                true => "the agent is gone; the programs that were on nodes run again if they can".to_owned(),
                false if self.spread.avoids_home => format!("agent: {why}; programs wait for a node"),
                false => format!("agent: {why}; programs run here meanwhile"),
            });
        }
    }

    /// Handles pending reports from the agent about nodes and the programs running there.
    pub(crate) fn handle_agent_messages(&mut self) {
        while let Some(agent) = &mut self.agent {
            match agent.next() {
                Ok(Some(ToSupervisor::Node { index, state })) => {
                    let index = index as usize;
                    self.placing.node(index, state.as_ref().ok().copied());
                    self.report.set_pending(index, false);
                    match state {
                        Ok(capacity) => {
                            self.report.node(index, &capacity);
                            if let Some(node) = self.nodes.get_mut(index) {
                                node.warned = false;
                            }
                        }
                        Err(why) => self.warn_unusable(index, &why),
                    }
                }
                Ok(Some(ToSupervisor::Unallocated {
                    index,
                    cpus,
                    is_pending,
                })) => {
                    self.placing.unallocated(index, cpus, is_pending);
                    self.report.set_pending(index, is_pending);
                }
                Ok(Some(ToSupervisor::Progress { node, guests })) => {
                    guests.iter().for_each(|guest| self.sample_on_node(node, guest));
                }
                Ok(Some(ToSupervisor::MissingInstruction(process))) => {
                    if let Some(running) = self.running.get(process) {
                        self.placing.missed_instruction(running.ticket);
                    }
                }
                Ok(Some(ToSupervisor::Charge { lineage, usage })) => self.accounting.charge(&lineage, &usage),
                Ok(Some(ToSupervisor::Shares {
                    process,
                    is_semaphore,
                })) => {
                    if let Some(running) = self.running.get(process) {
                        self.placing.shares(running.ticket, is_semaphore);
                    }
                    if !is_semaphore {
                        self.report.shares_memory(process);
                    }
                }
                Ok(Some(ToSupervisor::ExecutesAtHome(process))) => {
                    if let Some(running) = self.running.get(process) {
                        self.placing.executes_at_home(running.ticket);
                    }
                }
                Ok(Some(ToSupervisor::Used(used))) => {
                    if self.used.len() < USED_MAX {
                        self.used.insert(used.pid, used);
                    }
                }
                Ok(Some(ToSupervisor::Guest(process, GuestEvent::Lost, _))) => {
                    if let Some(notice) = self.report.lost(process) {
                        print_notice(notice);
                    }
                }
                Ok(Some(ToSupervisor::Guest(process, event, time))) => {
                    if let GuestEvent::Moved { node, pause, .. } = event {
                        self.follow_move(process, node, pause);
                    }
                    self.report
                        .guest(process, event, time.elapsed().unwrap_or_default());
                }
                Ok(Some(ToSupervisor::Notice(text))) => print_notice(text),
                Ok(Some(ToSupervisor::Traffic(traffic))) => self.report.traffic(traffic),
                Ok(None) => return,
                Err(error) => self.without_agent(&error.to_string()),
            }
        }
    }
}
