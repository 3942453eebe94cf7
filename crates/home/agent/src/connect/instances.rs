//! Manages the nodes that home launches with a configured command, such as `srun`. One command can provide
//! several nodes. This module assigns jobs to those nodes and shuts down idle nodes.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use afield_proto::messages::RunRequest;
use afield_proto::place::{Place, Shell};
use afield_sync::{Mutex, rank};

use crate::session::SessionError;
use crate::session::table::Sessions;

/// Maximum interval at which home checks for idle nodes among those that it started with a command such as
/// `srun`.
const IDLE_CHECK_INTERVAL_MAX: Duration = Duration::from_secs(10);

/// Tracks which nodes are still needed, so that home can shut down idle ones. Covers only the nodes that home
/// starts with a configured command, such as `srun`.
#[derive(Debug, Default)]
pub struct Instances {
    /// For each node, the number of reservations that keep it from being shut down as idle. Jobs hold one
    /// while they start, and `--spread` jobs while they run.
    reservations: Mutex<HashMap<Shell, usize>, rank::StartingInstances>,
    /// The time at which each idle node became idle.
    idle: Mutex<HashMap<Shell, Instant>, rank::IdleInstances>,
    /// The node of each starting job that needs devices, such as GPUs.
    ///
    /// Home closes its idle connections to these nodes. An idle connection can hold an allocation in a batch
    /// system such as Slurm, which could keep the job from getting its own.
    allocating: Mutex<Vec<Shell>>,
    /// The environment with which each node was last launched, for its successor.
    pub(super) environments: Mutex<HashMap<Place, Vec<Vec<u8>>>>,
}

/// A guard that prevents a node's idle shutdown. A job holds one while it starts on the node, or while it may
/// need the node at any time.
#[derive(Debug)]
pub struct Reservation<'a> {
    instances: &'a Instances,
    shell: Shell,
    /// Whether the job that holds this guard is starting and needs devices, such as GPUs. If so, dropping the
    /// guard removes the job's entry from [`Instances::allocating`].
    is_allocating: bool,
}

impl Reservation<'_> {
    /// Ends the reservation of a node that has already been idle for its time. It stops in a second, unless a
    /// program that was on its way there has arrived by then.
    pub fn expire(self) {
        let passed = Duration::from_secs(self.shell.idle_seconds.saturating_sub(1).into());
        let (instances, shell) = (self.instances, self.shell.clone());
        drop(self);
        if let Some(since) = Instant::now().checked_sub(passed) {
            instances.idle.lock().insert(shell, since);
        }
    }
}

impl Drop for Reservation<'_> {
    fn drop(&mut self) {
        if self.is_allocating {
            let mut allocating = self.instances.allocating.lock();
            if let Some(index) = allocating.iter().position(|shell| *shell == self.shell) {
                allocating.swap_remove(index);
            }
        }
        let mut starting = self.instances.reservations.lock();
        if let Some(count) = starting.get_mut(&self.shell) {
            *count -= 1;
            if *count == 0 {
                starting.remove(&self.shell);
            }
        }
    }
}

impl Instances {
    /// Reserves a starting job's node, to prevent an idle shutdown. This applies only to nodes that home
    /// launches with a command such as `srun`. If the command provides several nodes, picks the least loaded
    /// one and updates `request`.
    pub fn choose(&self, request: &mut RunRequest, sessions: &Sessions) -> Option<Reservation<'_>> {
        let Place::Shell(shell) = &mut request.place else {
            return None;
        };

        if request.instances > 1 {
            // In this order, a job that has just been registered is in one of them.
            let (starting, busy) = (self.reservations.lock(), processes(sessions));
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

        let mut reservation = self.hold(&request.place)?;
        if request.view.devices.is_required() {
            reservation.is_allocating = true;
            self.allocating.lock().push(reservation.shell.clone());
            self.release_allocations(sessions);
        }
        Some(reservation)
    }

    /// Closes idle sessions that could delay a job that needs devices.
    ///
    /// When nodes come from a batch system such as Slurm, each connection holds a resource allocation. The
    /// job needs a new allocation, which the batch system may not grant until the idle ones are released.
    fn release_allocations(&self, sessions: &Sessions) {
        let allocating = self.allocating.lock().clone();
        let unused: Vec<_> = sessions
            .slots
            .lock()
            .iter()
            .filter(|(key, _)| matches!(&key.place, Place::Shell(shell) if allocating.contains(shell)))
            .filter_map(|(_, slot)| {
                let _connecting = slot.connecting.try_lock()?;
                slot.session.lock().take_if(|session| {
                    !session.export.confinement().is_borrowed(session) && session.deaths.guest_count() == 0
                })
            })
            .collect();
        for session in unused {
            tracing::info!(
                node = session.link.name(),
                "closing idle session for a job with devices"
            );
            session.guests.ending().end(&SessionError::Idle);
        }
    }

    /// Prevents a node's idle shutdown until the returned guard is dropped. Returns `None` unless home
    /// launches the node with a configured command, such as `srun`.
    pub fn hold(&self, place: &Place) -> Option<Reservation<'_>> {
        let Place::Shell(shell) = place else {
            return None;
        };
        *self.reservations.lock().entry(shell.clone()).or_default() += 1;
        Some(Reservation {
            instances: self,
            shell: shell.clone(),
            is_allocating: false,
        })
    }

    /// Returns whether a job is starting on the node, or a spread job relies on it.
    pub fn is_held(&self, place: &Place) -> bool {
        matches!(place, Place::Shell(shell) if self.reservations.lock().contains_key(shell))
    }

    /// Returns the environment with which the node was last launched.
    pub fn environment(&self, place: &Place) -> Vec<Vec<u8>> {
        self.environments.lock().get(place).cloned().unwrap_or_default()
    }

    /// Disconnects from nodes that have reached their idle timeout. This applies only to nodes that home
    /// launched with a command such as `srun`. Returns the time until the next check, or `None` if no such
    /// nodes remain.
    pub fn end_idle(&self, sessions: &Sessions) -> Option<Duration> {
        self.release_allocations(sessions);
        let (starting, mut idle) = (self.reservations.lock(), self.idle.lock());
        let now = Instant::now();
        let busy = processes(sessions);
        idle.retain(|shell, _| busy.contains_key(shell));

        let mut next = None;
        for (shell, count) in busy {
            let idle_max = Duration::from_secs(shell.idle_seconds.into());
            let left = if count > 0 || starting.contains_key(&shell) {
                idle.remove(&shell);
                idle_max.clamp(Duration::from_secs(1), IDLE_CHECK_INTERVAL_MAX)
            } else {
                let since = *idle.entry(shell.clone()).or_insert(now);
                idle_max.saturating_sub(now.duration_since(since))
            };
            if left.is_zero() {
                end(sessions, &shell);
            } else {
                next = Some(next.map_or(left, |next: Duration| next.min(left)));
            }
        }
        next
    }
}

/// Returns the number of guests on each connected node that home started with a command such as `srun`.
fn processes(sessions: &Sessions) -> HashMap<Shell, usize> {
    let mut counts = HashMap::new();
    // A session still being set up is covered by its job's reservation.
    for (place, session) in sessions.connected() {
        if let Place::Shell(shell) = place {
            *counts.entry(shell).or_default() += session.deaths.guest_count();
        }
    }
    counts
}

fn end(sessions: &Sessions, shell: &Shell) {
    let is_its = |place: &Place| matches!(place, Place::Shell(other) if other == shell);
    for (_, session) in sessions.connected().iter().filter(|(place, _)| is_its(place)) {
        tracing::info!(node = session.link.name(), "closing idle session");
        session.guests.ending().end(&SessionError::Idle);
    }
}
