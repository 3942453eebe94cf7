//! Chooses new machines for the programs of a lost node ([`crate::rerun`]), or else makes the job fail.

use std::os::fd::OwnedFd;
use std::time::Duration;

use afield_home_sys::process::EXIT_OWN_FAILURE;
use afield_linux::seccomp::Notification;
use afield_linux::{Pid, memory, pidfd};
use afield_proto::messages::LossCause;
use afield_proto::print_notice;
use afield_sched::Program;

use super::Supervisor;
use crate::agent::AgentConnection;
use crate::caller;
use crate::placing::Choice;
use crate::report::Reason;
use crate::rerun::{ANSWER_BYTES, Question, is_failure_of_node};

/// A deputy's request for a machine to replace its lost node.
pub(super) struct RerunRequest {
    pub question: Question,
    pub cause: LossCause,
    /// Whether the user is not told of the loss.
    pub is_routine: bool,
}

impl Supervisor {
    /// Returns the wait status to report for the job. Its first process may have ignored lost or terminated ones.
    pub(super) fn correct(&self, status: i32) -> i32 {
        let is_incomplete = self.has_lost_worker && !self.spread.allows_lost_workers;
        if status != 0 || !is_incomplete && !self.abandoned.has_terminated {
            return status;
        }

        if is_incomplete {
            print_notice(afield_proto::text::lost_workers("a node"));
        }
        libc::W_EXITCODE(EXIT_OWN_FAILURE.into(), 0)
    }

    /// Decodes `call` as a deputy's request for a machine to replace its lost node. The deputy sends this
    /// request as a dummy `execve` with a magic number as the fourth argument. Returns `None` for a real
    /// `execve`.
    pub(super) fn question_in(&self, call: &Notification) -> Option<RerunRequest> {
        LossCause::ALL
            .into_iter()
            .flat_map(|cause| [(Question::Best, cause), (Question::AnyNode, cause)])
            .flat_map(|(question, cause)| [(question, cause, false), (question, cause, true)])
            .find(|&(question, cause, is_routine)| {
                call.arguments[3] == !self.bypass_token ^ question.code(cause, is_routine)
            })
            .map(|(question, cause, is_routine)| RerunRequest {
                question,
                cause,
                is_routine,
            })
    }

    /// Chooses where to restart a program whose node was lost.
    ///
    /// The program's deputy asks for this choice by calling `execve` with special arguments; `call` is the
    /// resulting seccomp notification. The chosen node, if any, is written to a buffer in the deputy's
    /// memory.
    pub(super) fn place_again(
        &mut self,
        call: &Notification,
        request: RerunRequest,
        program: Program,
        pidfd: OwnedFd,
    ) {
        let RerunRequest {
            question,
            cause,
            is_routine,
        } = request;
        self.handle_agent_messages();
        let lost = self.running.get(call.tid).and_then(|running| running.node);
        let why = caller::read_string(call.tid, call.arguments[4]).unwrap_or_default();
        let why = String::from_utf8_lossy(&why);
        if !why.is_empty() {
            self.report.count_rerun();
            if !is_routine {
                print_notice(format!("{why}; running process {} again", call.tid));
            }
        }

        if cause == LossCause::AgentDied {
            // The kernel closes a killed process's sockets one by one, so the deputy may have noticed first.
            if lost.is_some()
                && self
                    .agent
                    .as_ref()
                    .and_then(AgentConnection::agent)
                    .is_some_and(is_exiting)
            {
                self.without_agent("the agent died");
            }
        } else if let (Some(node), Some(_)) = (lost, &self.agent)
            && is_failure_of_node(cause)
        {
            self.placing.refused(node);
            if let Some(node) = self.nodes.get_mut(node)
                && !std::mem::replace(&mut node.warned, true)
                && is_routine
            {
                let place = match self.spread.avoids_home {
                    true => "when a node has a free CPU",
                    false => "elsewhere",
                };
                print_notice(format!("{why}; running its build steps again {place}"));
            }
        }

        if let Some(running) = self.running.take(call.tid) {
            self.placing.forget(running.ticket);
        }
        let Choice { ticket, mut node, .. } = self.placing.place(program, None);
        // At home, the step gets the error itself.
        if cause == LossCause::FailedWrite && node.take().is_some() {
            self.placing.stayed(ticket);
        }
        if question == Question::AnyNode && node.is_none() {
            node = self.placing.send_anywhere(ticket);
        }
        let reason = match cause {
            LossCause::NeedsHome => Reason::ExecutesAtHome,
            LossCause::FailedWrite => Reason::FailedWrite,
            _ => Reason::Rerun,
        };
        self.report.runs_again(call.tid, node, reason);
        if let Some(node) = node.and_then(|node| self.nodes.get(node))
            && node.order.count_bytes() < ANSWER_BYTES
        {
            // Without an answer, the program runs at home and reports that.
            let _ = memory::write(call.tid, call.arguments[5], node.order.as_bytes());
        }
        if self
            .running
            .begin(call.tid, ticket, node, Duration::ZERO, pidfd)
            .is_err()
        {
            self.placing.forget(ticket);
        }
    }
}

/// Returns whether a process has been killed or has exited, even if the kernel is still tearing it down.
fn is_exiting(pid: Pid) -> bool {
    let end = pidfd::open(pid).ok();
    end.is_none_or(|end| afield_home_sys::process::ends_within(end, Duration::from_millis(500)))
}
