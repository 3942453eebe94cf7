//! Chooses where `afield run --retry` restarts a job. A restart is needed when the job's node or the agent
//! fails.

use std::time::{Duration, Instant};

use afield_deputy::rerun;
use afield_deputy::run::{self, Job, Stopped};
use afield_proto::place::{NamedNode, Place};
use afield_proto::{client, start};

use super::plan::Plan;
use crate::config::Settings;
use crate::contact::choice::{is_provided, rank};
use crate::failure::Failure;

/// Maximum time to wait for the agent to come up again before a job is restarted.
const AGENT_TIME_MAX: Duration = Duration::from_secs(15);

/// Extra restart attempts that a job gets beyond its `--retry` count. They cover nodes that fail before the
/// program starts, since `--retry` does not count those failures.
const FAILED_STARTS_MAX: u32 = 8;

/// Why a lost job does not run again, if home must not compute.
pub const NO_NODE: &str = "no node is usable, and `scheduling.compute_at_home` is false";

/// Returns the nodes on which `job` may be restarted after a failure. If the job will be sandboxed, also
/// spawns a helper process that restarts the agent when needed.
///
/// Call before the job starts, since a sandboxed deputy can neither read the configuration nor execute
/// programs.
pub fn prepare(job: &Job, settings: &Settings) -> Result<Vec<NamedNode>, Failure> {
    if job.rerun.is_none() {
        return Ok(Vec::new());
    }
    if !job.view.is_plain() || settings.grant(&job.place).is_some() {
        rerun::keep_agent_running(job).map_err(|error| failure!("--retry: {error}"))?;
    }
    let mut nodes = settings.places(&[])?;
    // The job might fail for lack of rights on a restricted node that the user has not chosen.
    nodes.retain(|node| node.place == job.place || settings.grant(&node.place).is_none());
    Ok(nodes)
}

/// Restarts a job after the failure described by `why`, on the node with the most free CPUs or else at home.
/// Returns only if the caller should execute the job's command directly at home.
pub fn run_again(lost: &Job, candidates: &[NamedNode], settings: &Settings, mut why: String) {
    let mut job = Job {
        instances: 1,
        ..lost.clone()
    };
    let name = name_of(&job);
    'lost: for _ in 0..attempts_max(&job) {
        // An agent that this process started would inherit its confinement.
        job.agent_arguments.take_if(|_| afield_deputy::is_confined());
        let may_use_home = settings.scheduling.compute_at_home.value || lost.place == Place::Embedded;
        let home = may_use_home.then(NamedNode::embedded);
        await_agent(&job);
        // The node that failed is included if it is up again, or if a command such as `srun` can launch it again.
        for node in rank(&job.runtime, Some(&job.place), candidates)
            .into_iter()
            .chain(home)
        {
            (job.place, job.place_name) = (node.place, node.name);
            announce(&job, &why);
            if job.place == Place::Embedded && rerun::may_run_natively() && !job.stay && job.view.is_plain() {
                return;
            }
            match run::attempt(&job) {
                Stopped::NotStarted(error) | Stopped::DeviceBusy(error) => why = error,
                Stopped::Lost(again) => {
                    why = again.why;
                    continue 'lost;
                }
            }
        }
        let reason = match may_use_home {
            true => "it needs a node, and none is usable",
            false => NO_NODE,
        };
        rerun::give_up(&why, &name, reason);
    }
    rerun::give_up(&why, &name, "its nodes keep failing");
}

/// Restarts a failed job on a node that provides the devices that the user originally asked for. A queued job first waits
/// in the queue again.
///
/// The job keeps its node if that node runs on the home machine or is launched by a command such as `srun`.
pub fn run_again_with_devices(mut job: Job, candidates: &[NamedNode], plan: &Plan, mut why: String) -> ! {
    let mut candidates = candidates.to_vec();
    candidates.retain(|node| !is_provided(node));
    if matches!(job.place, Place::Embedded | Place::Shell(_)) {
        let (place, name) = (job.place.clone(), job.place_name.clone());
        candidates = vec![NamedNode { place, name }];
    }
    let name = name_of(&job);
    'lost: for _ in 0..attempts_max(&job) {
        let mut nodes = candidates.clone();
        while !nodes.is_empty() {
            job.agent_arguments.take_if(|_| afield_deputy::is_confined());
            await_agent(&job);
            if !matches!(job.place, Place::Shell(_)) {
                let chosen = super::devices::choose(plan, &nodes);
                let chosen = chosen.unwrap_or_else(|failure| rerun::give_up(&why, &name, &failure.message));
                let Some(place) = chosen.target.first_place() else {
                    break;
                };
                (job.place, job.place_name, job.view.devices) = (place, chosen.name, chosen.devices);
            }
            announce(&job, &why);
            match run::attempt(&job) {
                // Another home's job has taken the assigned device.
                Stopped::DeviceBusy(_) if job.view.devices.is_exclusive => {}
                Stopped::NotStarted(error) | Stopped::DeviceBusy(error) => {
                    why = error;
                    nodes.retain(|node| node.place != job.place);
                }
                Stopped::Lost(again) => {
                    why = again.why;
                    continue 'lost;
                }
            }
        }
        rerun::give_up(&why, &name, &format!("no node can lend {}", plan.view.devices));
    }
    rerun::give_up(&why, &name, "its nodes keep failing");
}

fn attempts_max(job: &Job) -> u32 {
    let retries = job.rerun.as_ref().map_or(0, |policy| policy.retries);
    retries.saturating_add(FAILED_STARTS_MAX)
}

fn name_of(job: &Job) -> String {
    let name = job.command.first().map(|name| name.display().to_string());
    name.unwrap_or_default()
}

/// Reports where `job` runs again, and why.
fn announce(job: &Job, why: &str) {
    let place = match job.place {
        Place::Embedded => "at home".to_owned(),
        _ => format!("on {}", job.place_name),
    };
    afield_proto::print_notice(format!("{why}; running {} again {place}", name_of(job)));
}

/// Waits up to `AGENT_TIME_MAX` for the agent to answer a status query. Starts it if needed, unless
/// `job.agent_arguments` is `None`.
fn await_agent(job: &Job) {
    let deadline = Instant::now() + AGENT_TIME_MAX;
    // A killed agent's socket accepts connections for another moment, so wait for an answer.
    while Instant::now() < deadline
        && (start::connect(&job.runtime, job.agent_arguments.as_deref()).is_err()
            || !matches!(client::status(&job.runtime), Ok(Some(_))))
    {
        std::thread::sleep(Duration::from_millis(100));
    }
}
