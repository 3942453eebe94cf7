//! Tells home which contained jobs have no work that could outlast it.
//!
//! Home must know that beforehand, since a shutdown takes the link down first, and a new connection would end such work.
//!
//! A job is idle if it uses little CPU time, and each of its processes is one of these:
//!
//! * an interactive shell at its prompt, which would wait for its terminal for ever;
//! * a daemon, which no later job could reach. That is a process in a session without a terminal, other than the job's own, that
//!   handles `SIGTERM` or descends from such a one. A process without a handler has nothing to save, and may be a detached script.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use afield_context::Context;
use afield_guests::sys::signals::bit;
use afield_link::undelivered::LISTED_MAX;
use afield_linux::Pid;
use afield_linux::proc::{self, Stat, Status};
use tracing::debug;

/// The pause between surveys is this many times as long as one of them, and at least [`PAUSE_MIN`].
const PAUSE_RATIO: u32 = 200;
const PAUSE_MIN: Duration = Duration::from_millis(250);

/// A job that uses a tenth of a CPU is at work, whatever its processes are.
const IDLE_TICKS_PER_SECOND_MAX: f64 = 10.0;

/// Fields of `/proc/PID/stat`. The times are the process's own, and those of its reaped children.
const SESSION_FIELD: usize = 6;
const TERMINAL_FIELD: usize = 7;
const FOREGROUND_FIELD: usize = 8;
const TIME_FIELDS: [usize; 4] = [14, 15, 16, 17];

/// Reports each change, for as long as the session lasts. A survey can wait for a member's `execve`, and so for home.
pub fn report(context: &Context) {
    let (mut ticks, mut reported, mut pause) = (HashMap::new(), Vec::new(), PAUSE_MIN);
    loop {
        let earlier = std::mem::take(&mut ticks);
        std::thread::sleep(pause);

        let began = Instant::now();
        let relays = context.guests.leaders().into_iter().map(|leader| leader.pid);
        ticks.extend(
            relays.filter_map(|relay| Some((relay, ticks_if_waiting(context.guests.job(relay)?.init)?))),
        );

        let allowed = (pause.as_secs_f64() * IDLE_TICKS_PER_SECOND_MAX) as u64;
        let is_idle = |relay: &Pid| {
            earlier
                .get(relay)
                .is_some_and(|before: &u64| ticks[relay] <= before + allowed)
        };
        let mut idle = Vec::from_iter(ticks.keys().copied().filter(is_idle));
        idle.sort_unstable();
        idle.truncate(LISTED_MAX);
        pause = (began.elapsed() * PAUSE_RATIO).clamp(PAUSE_MIN, 20 * PAUSE_MIN);

        if idle != reported {
            reported.clone_from(&idle);
            if let Err(error) = context.home.idle_jobs(idle) {
                return debug!("notifying home: {error}");
            }
        }
    }
}

/// Returns the CPU time of the descendants of a job's `init`, if all of them are daemons or shells at their prompt.
fn ticks_if_waiting(init: Pid) -> Option<u64> {
    let mut pending = Vec::from_iter(proc::children(init).into_iter().map(|pid| (pid, false)));
    let mut ticks = 0;
    while let Some((pid, has_daemon_above)) = pending.pop() {
        let Some(stat) = Stat::of(pid).ok().filter(|stat| !stat.is_in("X")) else {
            continue;
        };
        // The other threads of a zombie may still run.
        if stat.is_in("Z") && proc::threads(pid).map_or(0, |threads| threads.len()) <= 1 {
            continue;
        }

        let is_detached = stat.field(TERMINAL_FIELD) == Some(0) && stat.field(SESSION_FIELD) != Some(init);
        let is_daemon = is_detached && (has_daemon_above || handles_termination(pid));
        let is_at_prompt = || {
            stat.field(FOREGROUND_FIELD) == Some(pid)
                && stat.is_in("S")
                && afield_contain::is_shell(pid) == Some(true)
        };
        if !is_daemon && !is_at_prompt() {
            return None;
        }

        ticks += TIME_FIELDS
            .iter()
            .filter_map(|&field| stat.field::<u64>(field))
            .sum::<u64>();
        pending.extend(proc::children(pid).into_iter().map(|child| (child, is_daemon)));
    }
    Some(ticks)
}

fn handles_termination(pid: Pid) -> bool {
    let handled = Status::of(pid).ok().and_then(|status| status.mask("SigCgt"));
    handled.is_some_and(|signals| signals & bit(libc::SIGTERM) != 0)
}
