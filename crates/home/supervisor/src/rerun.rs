//! Finds another machine for a `--spread` program whose node was lost. Runs in the program's deputy.
//!
//! The deputy asks for a machine by making a dummy `execve`, which the job's supervisor process intercepts.
//! This works even while home's afield daemon is down, and lets the program be scheduled like a new one. The
//! supervisor writes its answer into the deputy's memory: a [`Dispatch`] for the chosen node, or the path of
//! the output of a [duplicate of the program](crate::second_copy) that has already finished.

use std::ffi::{CStr, CString, OsStr};
use std::os::unix::ffi::OsStrExt;
use std::time::Duration;

use afield_deputy::rerun;
use afield_deputy::run::{self, Job, Stopped};
use afield_proto::place::Place;

use crate::order::Dispatch;
use crate::sys;

/// Size of a deputy's buffer for the reply from the job's supervisor. The reply says where to rerun a program
/// whose node was lost.
pub(crate) const ANSWER_BYTES: usize = 64 << 10;

/// Maximum number of attempts to find a new node after a program's node is lost. Retries are needed if the
/// program cannot run directly at home. Including pauses, they last long enough for home's afield daemon to
/// restart.
const ROUNDS_MAX: u32 = 60;
const PAUSE: Duration = Duration::from_millis(500);

/// A deputy's request for a machine on which to rerun its program. The deputy sends it after losing its node.
///
/// The request is a dummy `execve`, which the job's supervisor intercepts. The unused fourth argument holds
/// this value, XORed with a token that identifies such calls.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Question {
    /// Asks for the machine best suited to rerun the program, whether a node or home.
    Best = 1,
    /// The deputy asks to rerun its program on any node that can run it, even a busy node.
    AnyNode,
}

/// Restarts a program whose node was lost, trying other nodes until the program finishes. Returns only if the
/// caller should execute the program at home instead. The result is the last node's refusal, or `why` if no
/// node refused.
pub(crate) fn run_again(
    mut job: Job,
    program: &CStr,
    arguments: &[CString],
    token: u64,
    mut why: String,
) -> String {
    let ask = |question: Question, why: &str| {
        let mut answer = vec![0; ANSWER_BYTES];
        let why = CString::new(why).unwrap_or_default();
        sys::ask_supervisor(program, arguments, token ^ question as u64, &why, &mut answer);
        let answer = CStr::from_bytes_until_nul(&answer).ok()?.to_bytes();
        if answer.starts_with(b"/") {
            // If the result cannot be applied, the program runs again at home and meets the error itself.
            let _ = crate::second_copy::adopt(OsStr::from_bytes(answer).as_ref());
        }
        let order = Dispatch::decode(answer)?;
        Some((order.place, order.place_name))
    };
    let mut failure = why.clone();
    'rounds: for _ in 0..ROUNDS_MAX {
        for question in [Some(Question::Best), None, Some(Question::AnyNode)] {
            let node = match question {
                Some(question) => ask(question, &why),
                None if rerun::may_run_natively() => return failure,
                None => Some((Place::Embedded, "embedded".to_owned())),
            };
            let Some(node) = node else { continue };
            (job.place, job.place_name) = node;
            match run::attempt(&job) {
                Stopped::NotStarted(error) => failure = error,
                Stopped::Lost(again) => {
                    why = again;
                    continue 'rounds;
                }
            }
        }
        std::thread::sleep(PAUSE);
    }
    rerun::give_up(
        &why,
        &program.to_string_lossy(),
        &format!("it needs a node, and none is usable ({failure})"),
    )
}
