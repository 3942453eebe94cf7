//! Chooses a node for a job that asks for devices.

use std::time::{Duration, Instant};

use afield_link::control::Availability;
use afield_link::devices::{DeviceRequest, Vendor};
use afield_linux::Timer;
use afield_proto::client;
use afield_proto::place::{NamedNode, Place};
use afield_proto::runtime::RuntimeDir;

use super::plan::Plan;
use super::queue::{self, Assignment, unavailable};
use crate::config::Target;
use crate::contact::Agent;
use crate::contact::choice::is_provided;
use crate::failure::Failure;

/// Timeouts of the two attempts to find a node with the requested devices. The second attempt is made if no
/// node has offered the devices, or if a node that has not yet replied may have a better GPU. A reply can be
/// slow because the first ssh login copies afield to the node.
const FIRST_ASK_TIME: Timer = Timer::new(
    "device-queries",
    Duration::from_secs(3),
    Duration::from_millis(500),
);
const SECOND_ASK_TIME: Duration = Duration::from_secs(30);

/// Chooses a node for a job that needs devices. If the job is queued, first waits for exclusive use of the devices.
pub fn place(plan: &Plan) -> Result<Assignment, Failure> {
    let settings = &plan.settings;

    // Like a default node, the first of a choice is only the first candidate.
    let choice = settings.is_choice().then(|| settings.any_places()).transpose()?;
    let first = choice.iter().flatten().min_by_key(|node| is_provided(node));
    let name = first.map_or(&settings.on.value, |node| &node.name);
    let (target, name) = match settings.target_of(name)? {
        Target::Home => (Target::Node(Place::Embedded), "embedded".to_owned()),
        target => (target, name.clone()),
    };
    let mut candidates = target.clone().places(&name);

    // A launcher does the queueing. A session for our queue's queries would hold the job's allocation.
    let is_launched = candidates.iter().any(is_provided);
    let mut known = match choice {
        _ if is_launched => Vec::new(),
        Some(choice) => choice,
        None if settings.on.is_explicit() => Vec::new(),
        None => settings.places(&[])?,
    };
    known.retain(|node| !is_provided(node));
    known.sort_by_key(|node| node.name != name);
    if is_launched || known.is_empty() && plan.queue.is_none() {
        return Ok(Assignment::new(target, &name, plan.view.devices.clone()));
    }

    if !known.is_empty() {
        candidates = known;
    }
    Agent::of(settings).start_for_job()?;
    choose(plan, &candidates)
}

/// Chooses one of `nodes` for a job that needs devices, such as GPUs. A queued job waits for exclusive use of them.
///
/// The agent must be running. `nodes` must not include a node that is launched by a command such as `srun`,
/// because asking for its devices would launch it.
pub fn choose(plan: &Plan, nodes: &[NamedNode]) -> Result<Assignment, Failure> {
    let balances = plan.queue.is_none() && plan.settings.is_choice();
    let mut candidates = suitable(&plan.settings.runtime(), nodes, &plan.view.devices, balances)?;
    match plan.queue {
        Some(_) => queue::wait(plan, candidates, false),
        None => Ok(Assignment::to_node(
            candidates.swap_remove(0),
            plan.view.devices.clone(),
        )),
    }
}

/// Returns the nodes that can provide the devices in `request`, starting with those whose devices are not in
/// use. If it `balances`, the agent picks the first among equals. Fails if no node can.
fn suitable(
    runtime: &RuntimeDir,
    nodes: &[NamedNode],
    request: &DeviceRequest,
    balances: bool,
) -> Result<Vec<NamedNode>, Failure> {
    let mut reasons = Vec::new();
    for time_max in [FIRST_ASK_TIME.get(), SECOND_ASK_TIME] {
        let began = Instant::now();
        let states = client::nodes(runtime, nodes.to_vec(), time_max)?;
        // The agent replies before the deadline unless a node is pending.
        let may_improve = time_max < SECOND_ASK_TIME && began.elapsed() >= time_max;
        let mut offers = Vec::new();
        reasons.clear();
        for (node, state) in nodes.iter().zip(states) {
            let offer = state.load.and_then(|load| {
                if load.openness == Availability::Draining {
                    return Err("it is shutting down".to_owned());
                }
                let inventory = client::devices(runtime, node, &request.names)?;
                let chosen = inventory.select(request)?;
                let vendor = chosen
                    .iter()
                    .filter_map(|device| device.gpu)
                    .min()
                    .filter(|_| request.gpus.is_some());
                let rank = (
                    vendor,
                    chosen.iter().map(|device| device.occupancy).max(),
                    load.openness != Availability::Open,
                );
                Ok((rank, load))
            });
            match offer {
                Ok((rank, load)) => offers.push((rank, node.clone(), load)),
                Err(why) => reasons.push((node.name.clone(), why)),
            }
        }
        offers.sort_by_key(|(rank, ..)| *rank);
        if let Some(&(best_rank, ..)) = offers.first() {
            let (best, ..) = best_rank;
            if may_improve && best.is_some_and(|vendor| vendor != Vendor::Nvidia) {
                continue;
            }
            if balances {
                let equals = offers.iter().filter(|(rank, ..)| *rank == best_rank);
                let equals = Vec::from_iter(equals.map(|(_, node, load)| (node.clone(), *load)));
                let chosen = client::choose(runtime, equals, true)?;
                offers.sort_by_key(|(_, node, _)| Some(node) != chosen.as_ref());
            }
            // Another vendor's GPU is no substitute for a busy one.
            return Ok(offers
                .into_iter()
                .filter(|((vendor, ..), ..)| *vendor == best)
                .map(|(_, node, _)| node)
                .collect());
        }
    }
    Err(unavailable(request, &reasons))
}
