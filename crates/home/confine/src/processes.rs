//! Determines which processes at home belong to a job, so that an untrusted guest can be kept from signalling
//! or changing the user's other processes.

use afield_home_sys::proc::stat_field;
use afield_linux::{Errno, Pid, proc};

/// The field number of the parent's pid in `/proc/PID/stat`.
const PARENT: usize = 4;
const GROUP: usize = 5;

/// Decides which processes belong to the same job as a guest, in order to check its calls that name a pid,
/// such as `kill`.
pub struct JobMembership<'a> {
    /// The pid of the guest that makes the request.
    pub caller: Pid,
    /// Tells whether the job has a deputy with a given pid.
    pub has_deputy: &'a dyn Fn(Pid) -> bool,
}

/// The processes to signal when a guest's `kill` targets a process group or all processes. Processes outside
/// the guest's job are left out.
pub(crate) enum Recipients {
    /// Signal this whole process group, which contains only processes of the job.
    Group(i32),
    /// Signal only these processes of the job, because the requested target also includes processes outside
    /// it.
    Some(Vec<Pid>),
    /// There is no such process group.
    None,
}

fn number(pid: Pid, field: usize) -> Option<Pid> {
    stat_field(pid, field)?.parse().ok()
}

impl JobMembership<'_> {
    /// Returns whether `pid` belongs to the job; 0 stands for the caller. Fails with `ESRCH` for an unused pid.
    pub(crate) fn contains(&self, pid: Pid) -> Result<bool, Errno> {
        if pid.as_raw() < 0 {
            return Ok(false);
        }
        if pid == Pid::NONE || (self.has_deputy)(pid) {
            return Ok(true);
        }
        // A child that has exited is not registered.
        number(pid, PARENT).map(self.has_deputy).ok_or(Errno::ESRCH)
    }

    /// Limits a guest's `kill` of several processes to those in the guest's job. As in `kill`, `target` is 0
    /// (the caller's group), -1 (all processes) or a negated process group id.
    pub(crate) fn recipients(&self, target: i32) -> Recipients {
        let group = match target {
            0 => number(self.caller, GROUP).unwrap_or(self.caller),
            _ => Pid::new(target.unsigned_abs()),
        };
        let pids = proc::processes().into_iter().flatten();
        let (members, others): (Vec<Pid>, Vec<Pid>) = pids
            .filter(|&pid| {
                if target == -1 {
                    pid != self.caller
                } else {
                    number(pid, GROUP) == Some(group)
                }
            })
            .partition(|&pid| self.contains(pid) == Ok(true));
        match (members.is_empty(), others.is_empty()) {
            (true, true) => Recipients::None,
            (false, true) if group > Pid::INIT => Recipients::Group(group.as_raw()),
            _ => Recipients::Some(members),
        }
    }
}
