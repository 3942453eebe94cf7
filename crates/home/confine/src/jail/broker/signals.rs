//! Keeps a job's signals inside its jail where Landlock cannot, which is before Linux 6.12.
//!
//! A pid namespace cannot do that here: the job, its guests, the agent and the user must agree on every pid.

use std::time::Duration;

use afield_home_sys::process;
use afield_linux::arch::nr;
use afield_linux::proc::Status;
use afield_linux::seccomp::{Action, Filter, Notification, Word, call};
use afield_linux::{Pid, pidfd};
use afield_view::Denial;
use landlock::{CompatLevel, Compatible, Ruleset, RulesetAttr, Scope};
use rustix::io::{Errno, Result};
use rustix::process::{Signal, pidfd_send_signal};

use super::caller::Caller;
use super::{Broker, Outcome, defer, errno};
use crate::processes::{JobMembership, Recipients};
use crate::requests::F_SETOWN_EX;

/// Makes afield ignore Landlock's scopes, so that tests can simulate older kernels.
const MASK_VARIABLE: &str = "AFIELD_TEST_NO_LANDLOCK_SCOPES";

/// The calls whose first argument receives a signal, with the index of the signal's number.
pub(super) const SENDERS: [(u32, usize); 5] = [
    (nr::KILL, 1),
    (nr::TKILL, 1),
    (nr::TGKILL, 2),
    (nr::RT_SIGQUEUEINFO, 1),
    (nr::RT_TGSIGQUEUEINFO, 2),
];

/// How long `kill` waits for a child that it terminates.
const EXIT_TIME_MAX: Duration = Duration::from_millis(100);

const FIOSETOWN: u32 = 0x8901;
const SIOCSPGRP: u32 = 0x8902;

/// Returns whether Landlock can confine signals and abstract sockets.
pub(in crate::jail) fn has_scope() -> bool {
    let ruleset = Ruleset::default().set_compatibility(CompatLevel::HardRequirement);
    std::env::var_os(MASK_VARIABLE).is_none() && ruleset.scope(Scope::Signal).is_ok()
}

pub(super) fn intercept(filter: &mut Filter) {
    let second = Word::argument(1);
    for (number, _) in SENDERS {
        filter.rule(&[call(number)], Action::Notify);
    }
    filter.rule(
        &[call(nr::FCNTL), second.is(libc::F_SETOWN as u32)],
        Action::Notify,
    );

    // Another thread could change the recipient of these after a check.
    filter.rule(
        &[call(nr::PIDFD_SEND_SIGNAL)],
        Action::Fail(afield_linux::Errno::ENOSYS),
    );
    for (number, command) in [
        (nr::FCNTL, F_SETOWN_EX as u32),
        (nr::IOCTL, FIOSETOWN),
        (nr::IOCTL, SIOCSPGRP),
    ] {
        filter.rule(
            &[call(number), second.is(command)],
            Action::Fail(afield_linux::Errno::EPERM),
        );
    }

    // Once the broker is gone, the kernel would let the job answer its own calls.
    let listens = second.has_any(libc::SECCOMP_FILTER_FLAG_NEW_LISTENER as u32);
    filter.rule(
        &[call(nr::SECCOMP), listens],
        Action::Fail(afield_linux::Errno::EBUSY),
    );
}

/// Returns whether `call` sends a stop signal.
pub(super) fn stops(call: &Notification) -> bool {
    let signals = [libc::SIGSTOP, libc::SIGTSTP, libc::SIGTTIN, libc::SIGTTOU];
    SENDERS.iter().any(|&(number, index)| {
        number == call.number as u32 && signals.contains(&(call.arguments[index] as i32))
    })
}

impl Broker {
    pub(super) fn signal(&self, caller: &Caller<'_>) -> Result<Outcome> {
        let (number, arguments) = (
            caller.call.number as u32,
            caller.call.arguments.map(|value| value as i32),
        );
        let (target, signal) = match SENDERS.iter().find(|sender| sender.0 == number) {
            Some(&(_, index)) => (arguments[0], arguments[index]),
            None => (arguments[2], 0),
        };

        let job = JobMembership {
            caller: caller.process()?,
            has_deputy: &|pid| self.jail.contains(pid),
        };
        if number == nr::KILL && target <= 0 {
            return signal_several(job.recipients(target), signal).map(|()| Outcome::Done);
        }

        // The child's `SIGCHLD` would interrupt the caller's next `kill`, which dash does not repeat.
        if number == nr::KILL
            && let Some(signal @ (Signal::TERM | Signal::KILL)) = Signal::from_named_raw(signal)
            && let Ok(child) = pidfd::open(Pid::from_raw(target))
            && Status::of(target).is_ok_and(|status| status.number("PPid") == Some(job.caller))
        {
            return defer(caller, child, |child| {
                pidfd_send_signal(&child, signal)?;
                process::ends_within(child, EXIT_TIME_MAX);
                Ok(Outcome::Done)
            });
        }

        let is_member = job.contains(Pid::from_raw(target)).map_err(Errno::from)?;
        match is_member || signal != 0 && self.guard.permits(|grant| grant.signals, || Denial::Signal) {
            true => Ok(Outcome::Continue),
            false => Err(Errno::PERM),
        }
    }
}

fn signal_several(recipients: Recipients, signal: i32) -> Result<()> {
    match recipients {
        Recipients::None => Err(Errno::SRCH),
        Recipients::Group(group) => crate::jail::sys::kill_group(group, signal).map_err(errno),
        Recipients::Some(members) => {
            let results = members
                .into_iter()
                .map(|pid| process::kill(pid, signal).map_err(errno));
            results.reduce(Result::or).unwrap_or(Err(Errno::PERM))
        }
    }
}
