//! Finds another machine for a `--spread` program whose node was lost. Runs in the program's deputy.
//!
//! A supervisor process assigns the job's programs to machines. It intercepts every `execve`, so the deputy
//! asks for a machine by making a dummy `execve`. This works even while the agent is down, and lets the
//! program be scheduled like a new one.
//!
//! The supervisor writes its answer, a [`Dispatch`] for the chosen node, into the deputy's memory.

use std::ffi::{CStr, CString};
use std::time::Duration;

use afield_deputy::rerun;
use afield_deputy::run::{self, Job, Stopped};
use afield_proto::messages::{LossCause, Lost};
use afield_proto::place::NamedNode;

use crate::order::Dispatch;
use crate::sys;

/// Buffer size for the scheduler's reply when a deputy asks where to restart its program after a node
/// failure.
pub(crate) const ANSWER_BYTES: usize = 64 << 10;

/// Maximum number of attempts to restart a program after its node is lost. The attempts must last long enough
/// for the agent to restart, in case it has failed too.
const ROUNDS_MAX: u32 = 60;
const PAUSE: Duration = Duration::from_millis(500);

/// A deputy's request for a machine on which to restart its program after a node failure.
///
/// The job's scheduler intercepts `execve`, so the deputy sends this request as a dummy `execve` with a magic
/// number in the unused fourth argument.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Question {
    /// Asks for the best machine on which to restart the program. That may be a node or home.
    Best = 1,
    /// Asks to restart the program on any suitable node, even a busy one. Used if the program cannot run at
    /// home.
    AnyNode,
}

impl Question {
    /// Returns the number that identifies this question after a loss with the given cause. `is_routine` is set for a
    /// build step, whose restart needs no message of its own.
    pub(crate) fn code(self, cause: LossCause, is_routine: bool) -> u64 {
        (u64::from(is_routine) << 16) | ((cause as u64) << 8) | self as u64
    }
}

/// Returns false if the program has to run again at home, because no node would do better.
pub(crate) fn is_failure_of_node(cause: LossCause) -> bool {
    !matches!(cause, LossCause::NeedsHome | LossCause::FailedWrite)
}

/// Restarts a program whose node was lost, trying other nodes until the program finishes. If it `avoids_home`, the
/// supervisor delays its answer to [`Question::AnyNode`] until a node has a free CPU.
///
/// Returns only if the caller should execute the program at home instead. The result is the error from the
/// last failed start, or the reason for the loss if there was none.
pub(crate) fn run_again(
    mut job: Job,
    program: &CStr,
    arguments: &[CString],
    token: u64,
    avoids_home: bool,
    mut lost: Lost,
) -> String {
    // The supervisor counts and announces a restart when it is given the reason, so it gets that once.
    let ask = |question: Question, lost: &Lost, is_first: bool| {
        let mut answer = vec![0; ANSWER_BYTES];
        let why = CString::new(if is_first { &*lost.why } else { "" }).unwrap_or_default();
        sys::ask_supervisor(
            program,
            arguments,
            token ^ question.code(lost.cause, rerun::is_routine()),
            &why,
            &mut answer,
        );
        let answer = CStr::from_bytes_until_nul(&answer).ok()?.to_bytes();
        let order = Dispatch::decode(answer)?;
        Some(NamedNode {
            place: order.place,
            name: order.place_name,
        })
    };
    let (mut failure, mut is_new) = (lost.why.clone(), true);
    'rounds: for _ in 0..ROUNDS_MAX {
        for question in [Some(Question::Best), None, Some(Question::AnyNode)] {
            let node = match question {
                Some(question) => ask(question, &lost, std::mem::take(&mut is_new)),
                None if avoids_home && is_failure_of_node(lost.cause) => continue,
                None if rerun::may_run_natively() => return failure,
                None => Some(NamedNode::embedded()),
            };
            let Some(node) = node else { continue };
            (job.place, job.place_name) = (node.place, node.name);
            match run::attempt(&job) {
                Stopped::NotStarted(error) | Stopped::DeviceBusy(error) => failure = error,
                Stopped::Lost(again) => {
                    (lost, is_new) = (again, true);
                    continue 'rounds;
                }
            }
        }
        std::thread::sleep(PAUSE);
    }
    rerun::give_up(
        &lost.why,
        &program.to_string_lossy(),
        &format!("it needs a node, and none is usable ({failure})"),
    )
}
