//! Several nodes that one command gives: which of them a job gets, and when they go.

use std::collections::HashMap;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use super::session::SessionError;
use super::{Slots, lock};
use crate::messages::RunRequest;
use crate::place::{Place, Shell};

/// Longest time between two looks at a node that may become idle.
const LOOK_TIME_MAX: Duration = Duration::from_secs(10);

/// What is known of nodes that commands give.
#[derive(Debug, Default)]
pub struct Instances {
    /// Those that hold a node: jobs that are being started, and those that are spread.
    starting: Mutex<HashMap<Shell, usize>>,
    /// Since when nodes have had no job.
    idle: Mutex<HashMap<Shell, Instant>>,
}

/// A job that is being started on a node, or one that may need it at any time.
#[derive(Debug)]
pub struct Starting<'a> {
    instances: &'a Instances,
    shell: Shell,
}

impl Drop for Starting<'_> {
    fn drop(&mut self) {
        let mut starting = lock(&self.instances.starting);
        if let Some(count) = starting.get_mut(&self.shell) {
            *count -= 1;
            if *count == 0 {
                starting.remove(&self.shell);
            }
        }
    }
}

impl Instances {
    /// Gives a job that may go to any of a command's nodes the one with the fewest processes.
    pub fn choose(&self, request: &mut RunRequest, slots: &Slots) -> Option<Starting<'_>> {
        let Place::Shell(shell) = &mut request.place else {
            return None;
        };
        if request.instances > 1 {
            let (busy, starting) = (processes(slots), lock(&self.starting));
            let load = |instance: &u32| {
                let candidate = Shell {
                    instance: *instance,
                    ..shell.clone()
                };
                let of = |counts: &HashMap<Shell, usize>| counts.get(&candidate).copied().unwrap_or(0);
                of(&busy) + of(&starting)
            };
            shell.instance = (1..=request.instances).min_by_key(load).unwrap_or(1);
            request.place_name = format!("{}.{}", request.place_name, shell.instance);
        }
        self.hold(&request.place)
    }

    /// Keeps a node that a command gives from becoming idle.
    pub fn hold(&self, place: &Place) -> Option<Starting<'_>> {
        let Place::Shell(shell) = place else {
            return None;
        };
        *lock(&self.starting).entry(shell.clone()).or_default() += 1;
        Some(Starting {
            instances: self,
            shell: shell.clone(),
        })
    }

    /// Ends the sessions of nodes that have been idle for as long as they may. When to look again, if there are such nodes.
    pub fn end_idle(&self, slots: &Slots) -> Option<Duration> {
        let (starting, mut idle) = (lock(&self.starting), lock(&self.idle));
        let now = Instant::now();
        let busy = processes(slots);
        idle.retain(|shell, _| busy.contains_key(shell));
        let mut next = None;
        for (shell, count) in busy {
            let idle_max = Duration::from_secs(shell.idle_seconds.into());
            let left = if count > 0 || starting.contains_key(&shell) {
                idle.remove(&shell);
                idle_max.clamp(Duration::from_secs(1), LOOK_TIME_MAX)
            } else {
                let since = *idle.entry(shell.clone()).or_insert(now);
                idle_max.saturating_sub(now.duration_since(since))
            };
            if left.is_zero() {
                end(slots, &shell);
            } else {
                next = Some(next.map_or(left, |next: Duration| next.min(left)));
            }
        }
        next
    }
}

/// How many processes each node has that a command has given, and that is still there.
fn processes(slots: &Slots) -> HashMap<Shell, usize> {
    let mut counts = HashMap::new();
    for ((place, _), slot) in &*lock(slots) {
        let Place::Shell(shell) = place else { continue };
        // One that is being made has a job that is being started.
        if let Ok(slot) = slot.try_lock()
            && let Some(session) = &*slot
            && !session.is_over()
        {
            *counts.entry(shell.clone()).or_default() += session.deputies.count();
        }
    }
    counts
}

fn end(slots: &Slots, shell: &Shell) {
    let is_its = |place: &Place| matches!(place, Place::Shell(other) if other == shell);
    let sessions: Vec<_> = lock(slots)
        .iter()
        .filter(|((place, _), _)| is_its(place))
        .filter_map(|(_, slot)| slot.try_lock().ok()?.clone())
        .collect();
    for session in sessions {
        tracing::info!(node = session.name, "closing idle session");
        session.end(&SessionError::Idle);
    }
}
