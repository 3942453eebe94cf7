//! Chooses machines for guests that have to leave their node, because it drains or is short of memory.
//!
//! A guest is never sent to a restricted node on which it has not been before.

use std::sync::Arc;
use std::time::Duration;

use afield_coordination::events::Kind;
use afield_link::control::{Availability, Load};
use afield_linux::Pid;
use afield_proto::place::{NamedNode, Place};
use afield_proto::reports::Progress;
use afield_sched::memory::{needed_bytes, reserve_bytes};
use afield_sync::Mutex;
use tracing::debug;

use super::{BeforeResume, Destination, Migrator, MoveError, Purpose, RetryPolicy, ReturnReason};
use crate::session::Session;

/// Maximum time to wait for the other nodes' load reports.
const ASK_TIME_MAX: Duration = Duration::from_secs(2);

/// Maximum number of destination nodes that home tries for a guest that must leave its node.
const ATTEMPTS_MAX: usize = 3;

/// A possible destination for guests that must leave another node. `free_cpus` and `free_bytes` are reduced
/// as guests are assigned to this node.
struct Refuge {
    place: Place,
    name: String,
    free_cpus: f64,
    free_bytes: u64,
}

/// The possible destinations for guests that must leave a node.
pub(super) struct Refuges<'a> {
    migrator: &'a Migrator,
    source: &'a Session,
    nodes: Mutex<Vec<Refuge>>,
}

/// Returns the memory that a node can give to new guests without coming under pressure.
pub(super) fn spare_bytes(load: &Load) -> u64 {
    load.memory_free.saturating_sub(reserve_bytes(load.memory_total))
}

impl<'a> Refuges<'a> {
    /// Finds nodes that can take over the guests of the node `source`, and queries their free capacity.
    /// Considers the nodes in use, and configured nodes that need neither ssh nor a launch command.
    pub(super) fn find(migrator: &'a Migrator, source: &'a Arc<Session>) -> Self {
        let mut nodes = migrator.other_nodes(source);
        nodes.retain(|node| {
            !migrator
                .connections
                .would_restrict(source.export.view(), &node.place)
        });

        let states = migrator
            .connections
            .ask_nodes(nodes.clone(), Vec::new(), ASK_TIME_MAX);
        let nodes = nodes
            .into_iter()
            .zip(states)
            .filter_map(|(NamedNode { place, name }, state)| {
                state
                    .platform
                    .as_ref()
                    .filter(|platform| platform.page_bytes == source.link.page_bytes())?;
                let load = state
                    .load
                    .ok()
                    .filter(|load| load.openness != Availability::Draining)?;
                Some(Refuge {
                    place,
                    name,
                    free_cpus: f64::from(load.cpus) - load.busy - f64::from(load.guests),
                    free_bytes: spare_bytes(&load),
                })
            });

        Self {
            migrator,
            source,
            nodes: Mutex::new(nodes.collect()),
        }
    }

    /// Migrates guest `pid`, which uses `bytes` of memory, to the least busy node with enough free memory.
    /// Returns that node's name.
    pub(super) fn move_to_node(&self, pid: Pid, bytes: u64, retry: fn() -> RetryPolicy) -> Option<String> {
        let mut tried = Vec::new();
        while tried.len() < ATTEMPTS_MAX {
            let (index, place, name) = {
                let mut nodes = self.nodes.lock();
                let (index, best) = (nodes.iter_mut().enumerate())
                    .filter(|(index, node)| !tried.contains(index) && node.free_bytes >= needed_bytes(bytes))
                    .max_by(|(_, one), (_, other)| one.free_cpus.total_cmp(&other.free_cpus))?;
                best.free_cpus -= 1.0;
                best.free_bytes -= bytes;
                (index, best.place.clone(), best.name.clone())
            };
            let text = format!("its node is draining or short of memory; trying {name}, which has capacity");
            self.source.reports.journal().record(Kind::Place, pid, text);

            let to = Destination::Node(&place, &name, &[], Purpose::Balancing);
            match self.migrate(pid, to, retry()) {
                Ok(to) => return Some(to),
                Err(why) => debug!("cannot move process {pid} to {name}: {why}"),
            }
            let node = &mut self.nodes.lock()[index];
            node.free_cpus += 1.0;
            node.free_bytes += bytes;
            tried.push(index);
        }
        None
    }

    /// Migrates a guest home, and returns home's display name. Calls `arrived` once the process no longer
    /// needs its node. The process may then stay paused until home's monotonic clocks catch up with its own.
    pub(super) fn move_home(
        &self,
        pid: Pid,
        retry: RetryPolicy,
        mut arrived: impl FnMut(),
    ) -> Result<String, MoveError> {
        let hook: &mut BeforeResume<'_> = &mut |_| {
            arrived();
            Ok(())
        };
        self.migrate(pid, Destination::Home(ReturnReason::Drained, Some(hook)), retry)
    }

    /// Migrates guest `pid`, which uses `bytes` of memory, off its node. Returns the destination's name.
    ///
    /// Other nodes are tried first. Home is the fallback if it may compute and has enough free memory, or if `force`
    /// is set. `arrived` is passed to [`move_home`](Self::move_home).
    pub(super) fn move_anywhere(
        &self,
        pid: Pid,
        bytes: u64,
        force: bool,
        arrived: impl FnMut(),
    ) -> Result<String, MoveError> {
        if let Some(node) = self.move_to_node(pid, bytes, RetryPolicy::for_each) {
            return Ok(node);
        }
        let options = self.migrator.connections.configuration.current();
        if !force && !options.computes_at_home {
            return Err(MoveError::NoNode);
        }

        match force || options.has_memory_for(bytes) {
            true => self.move_home(pid, RetryPolicy::for_each(), arrived),
            false => Err(MoveError::NoMemory),
        }
    }

    fn migrate(&self, pid: Pid, to: Destination<'_, '_>, retry: RetryPolicy) -> Result<String, MoveError> {
        let mut is_copied = false;
        let mut watcher = |progress| {
            if let (true, Progress::Waiting(why)) = (is_copied, &progress) {
                self.migrator.notify_job(pid, &format!("process {pid}: {why}"));
            }
            is_copied = matches!(progress, Progress::Copying(_));
            // It may have moved with a process that shares its memory, and must not be moved on from there.
            self.source.guests.deputy(pid).map(drop).ok_or(MoveError::Left)
        };

        Ok(self
            .migrator
            .migrate(pid, to, false, retry.without_precopy(), &mut watcher)?
            .to)
    }
}
