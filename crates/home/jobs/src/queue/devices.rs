//! Starts the queued jobs that wait for devices. They need no free CPU and are never preempted, since a frozen job
//! would still occupy its device.

use std::collections::BTreeSet;
use std::os::fd::OwnedFd;
use std::sync::Arc;

use afield_link::devices::{NAMES_MAX, Occupancy};
use afield_linux::Pid;
use afield_proto::place::{NamedNode, Place};
use afield_proto::queue::QueueStatus;
use rustix::event::PollFlags;

use super::JobQueue;
use super::job::{Job, ready};

/// The devices, such as GPUs, that the job queue has assigned to jobs. The queue cannot rely on nodes'
/// reports, because a device still looks free until the job has connected to the node.
#[derive(Default)]
pub(super) struct Assignments(Vec<Assignment>);

struct Assignment {
    pid: Pid,
    /// A pidfd of the job's first process.
    process: OwnedFd,
    place: Place,
    units: Vec<String>,
}

impl Assignments {
    /// Starts the queued jobs whose requested devices, such as GPUs, are free on `node`. Jobs start in queue
    /// order and are removed from `waiting`. A job fails if none of its candidate nodes can provide the
    /// devices any longer.
    pub(super) fn fill(&mut self, queue: &JobQueue, waiting: &mut Vec<Arc<Job>>, node: &NamedNode) {
        let place = &node.place;
        let waits_here = |job: &&Arc<Job>| {
            job.nodes
                .iter()
                .any(|NamedNode { place: other, .. }| other == place)
        };
        let jobs: Vec<Arc<Job>> = waiting.iter().filter(waits_here).cloned().collect();
        // A job queues again if another home has taken its device first.
        self.0.retain(|held| {
            ready(&held.process, PollFlags::IN).is_empty() && jobs.iter().all(|job| job.pid != held.pid)
        });
        if jobs.is_empty() {
            return;
        }

        let names: BTreeSet<&String> = jobs.iter().flat_map(|job| &job.request.devices.names).collect();
        let names: BTreeSet<String> = names.into_iter().take(NAMES_MAX).cloned().collect();
        let Ok(mut inventory) = queue.cluster.devices(node, names.iter().cloned().collect()) else {
            return;
        };

        for held in self.0.iter().filter(|held| held.place == *place) {
            inventory.reserve(&held.units);
        }
        for job in jobs {
            let chosen = match inventory.select(&job.request.devices) {
                Ok(chosen) => chosen,
                Err(why) => {
                    // The inventory may omit a device that did not fit into the query.
                    if job.request.devices.names.iter().all(|name| names.contains(name)) {
                        record_refusal(queue, &job, place, why);
                    }
                    continue;
                }
            };

            job.refusals.lock().remove(place);
            let is_free = chosen.iter().all(|device| device.occupancy == Occupancy::Free);
            let devices = chosen.iter().map(|device| device.name.clone()).collect();
            let units: Vec<String> = chosen.iter().flat_map(|device| device.units.clone()).collect();
            // Also if the job has to wait, so that later jobs for fewer devices cannot starve it.
            inventory.reserve(&units);
            if is_free && !queue.queues.remove(|other| Arc::ptr_eq(other, &job)).is_empty() {
                waiting.retain(|other| !Arc::ptr_eq(other, &job));
                let node = node.clone();
                if let Some(process) = job.begin(QueueStatus::BeginWithDevices { node, devices }) {
                    self.0.push(Assignment {
                        pid: job.pid,
                        process,
                        place: place.clone(),
                        units,
                    });
                }
            }
        }
    }
}

/// Records why the node at `place` cannot provide the devices, such as GPUs, that `job` needs. The job fails
/// once all of its candidate nodes have refused. An unreachable node does not count as refusing, since it may
/// come back.
fn record_refusal(queue: &JobQueue, job: &Arc<Job>, place: &Place, why: String) {
    let mut refusals = job.refusals.lock();
    refusals.insert(place.clone(), why);
    let reason = |node: &NamedNode| Some((node.name.clone(), refusals.get(&node.place)?.clone()));
    let reasons: Option<Vec<_>> = job.nodes.iter().map(reason).collect();
    drop(refusals);
    if let Some(reasons) = reasons
        && !queue.queues.remove(|other| Arc::ptr_eq(other, job)).is_empty()
    {
        job.finish(QueueStatus::NoDevices(reasons));
    }
}
