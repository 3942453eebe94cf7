//! The `afield nodes` command.

use std::collections::HashSet;
use std::time::{Duration, Instant};

use afield_link::control::{Availability, CacheUsage, Load};
use afield_link::devices::Inventory;
use afield_link::outage::format_duration;
use afield_linux::machine;
use afield_proto::agents::{self, Management};
use afield_proto::client::{self, Purpose};
use afield_proto::place::{NamedNode, Place};
use afield_proto::print_notice;
use afield_proto::reports::{NodeState, Platform};
use afield_proto::runtime::RuntimeDir;
use afield_proto::text::{bytes, span};
use afield_sync::mpsc;
use afield_text::printable;
use serde_json::json;

use super::devices;
use crate::cli::Nodes;
use crate::command::storage::{cache, recover};
use crate::config::{Settings, hosts};
use crate::contact::Agent;
use crate::contact::choice::free_cpus;
use crate::failure::Failure;
use crate::output::{align, json_array, output};

/// Default total timeout for querying all nodes.
const TIME_MAX: Duration = Duration::from_secs(5);

/// Lists the named nodes, or all that are known or in use.
pub fn nodes(choice: &Nodes, settings: &Settings) -> Result<(), Failure> {
    let mut places = settings.places(&hosts::expand_list(&choice.nodes.join(","))?)?;
    let seconds = choice.timeout.map(u64::from);
    let time_max = seconds.map_or(TIME_MAX, Duration::from_secs);
    let runtime = settings.runtime();
    if !places.is_empty() {
        Agent::of(settings).start()?;
    }
    let known = places.len();
    let (began, purpose) = (
        Instant::now(),
        if choice.allocate {
            Purpose::Use
        } else {
            Purpose::List
        },
    );
    let mut states = agents::nodes(&runtime, places.clone(), time_max, purpose)?;
    if choice.cpus || choice.jobs || !choice.nodes.is_empty() {
        states.truncate(known);
    }
    places.extend(client::manage(&runtime, Management::List)?);
    let time_left = time_max
        .saturating_sub(began.elapsed())
        .max(agents::LATE_QUERY_TIME);
    let ask_more = || caches_and_devices(&runtime, &places, &states, time_left);
    let declared = |(NamedNode { place, .. }, state): (&NamedNode, &NodeState)| match place {
        Place::Shell(shell) if state.is_on_demand => shell.declared_cpus().unwrap_or(1),
        _ => 0,
    };
    let on_demand = places
        .iter()
        .zip(&states)
        .map(declared)
        .fold(0, u32::saturating_add);

    let text = if choice.cpus {
        format!("{}\n", cpus(&states, on_demand))
    } else if choice.jobs {
        format!("{}\n", jobs(&states, on_demand))
    } else if choice.json {
        let (caches, inventories) = ask_more();
        let objects = states.iter().zip(caches).map(|(it, cache)| object(it, cache));
        json_array(objects.zip(&inventories).map(devices::extend_object))
    } else if states.is_empty() {
        "no node is known: `afield node add NAME ssh://USER@HOST` adds one\n".to_owned()
    } else {
        let (caches, inventories) = ask_more();
        table(&states, &caches, &inventories)
    };
    output(&text)?;
    recover::announce(settings);
    Ok(())
}

/// Asks the reachable nodes in parallel, and does without the answers that take longer than `time_max`.
fn caches_and_devices(
    runtime: &RuntimeDir,
    places: &[NamedNode],
    states: &[NodeState],
    time_max: Duration,
) -> (Vec<Option<CacheUsage>>, Vec<Inventory>) {
    /// Each thread has a connection to the agent.
    const THREADS_MAX: usize = 64;

    let deadline = Instant::now() + time_max;
    let reachable = |(index, state): (usize, &NodeState)| {
        let node = places.iter().find(|node| node.name == state.node)?;
        state.load.is_ok().then(|| (index, node.clone()))
    };
    let nodes = Vec::from_iter(states.iter().enumerate().filter_map(reachable));
    let (sender, answers) = mpsc::channel();
    for some in nodes.chunks(nodes.len().div_ceil(THREADS_MAX).max(1)) {
        let (runtime, some, sender) = (runtime.clone(), some.to_vec(), sender.clone());
        let ask = move |(index, node): (usize, NamedNode)| {
            let devices = client::devices(&runtime, &node, &[]).unwrap_or_default();
            let send = |usage| sender.send((index, usage, devices.clone())).is_ok();
            // The devices are shown even if measuring the cache takes too long.
            send(None) && send(cache::usage(&runtime, &node))
        };
        if let Err(error) = std::thread::Builder::new().spawn(move || some.into_iter().all(ask)) {
            print_notice(format!("cannot ask for caches and devices: {error}"));
        }
    }
    drop(sender);

    let (mut caches, mut inventories) = (vec![None; states.len()], vec![Inventory::default(); states.len()]);
    loop {
        match answers.recv_timeout(deadline.saturating_duration_since(Instant::now())) {
            Ok((index, usage, devices)) => (caches[index], inventories[index]) = (usage, devices),
            Err(mpsc::RecvTimeoutError::Disconnected) => break,
            Err(mpsc::RecvTimeoutError::Timeout) => {
                print_notice("some caches or devices are not shown: no answer within the --timeout");
                break;
            }
        }
    }
    (caches, inventories)
}

/// Returns the CPU count of home and the open nodes.
fn jobs(states: &[NodeState], on_demand: u32) -> u32 {
    let home = machine::Cpus::now().whole().saturating_add(on_demand);
    let nodes = sum_cpus(states, |openness| openness == Availability::Open);
    home.saturating_add(nodes).min(afield_supervisor::Jobs::MAX)
}

/// Returns the total CPU count of the reachable nodes that still accept new programs. Falls back to this
/// machine's count, so that `make -j$(afield nodes --cpus)` always works.
fn cpus(states: &[NodeState], on_demand: u32) -> u32 {
    match sum_cpus(states, |openness| openness != Availability::Draining).saturating_add(on_demand) {
        0 => std::thread::available_parallelism().map_or(1, |count| count.get() as u32),
        sum => sum,
    }
}

fn sum_cpus(states: &[NodeState], counts: fn(Availability) -> bool) -> u32 {
    let loads = states.iter().flat_map(|state| &state.load);
    let counted = loads.filter(|load| counts(load.openness));
    counted.fold(0, |sum, load| sum.saturating_add(load.cpus))
}

/// A node's speed relative to this machine's.
pub fn relative_speed(load: &Load) -> f64 {
    load.speed / machine::speed()
}

/// Returns a short label for a node's state.
pub fn state_of(state: &NodeState) -> &'static str {
    match &state.load {
        Err(_) if state.refused => "refused",
        Err(_) if state.is_on_demand => "on demand",
        Err(_) => "unreachable",
        Ok(load) => match load.openness {
            Availability::Open => "open",
            Availability::OwnerBusy => "owner busy",
            Availability::Draining => "draining",
        },
    }
}

fn object(state: &NodeState, cache: Option<CacheUsage>) -> serde_json::Value {
    let load = state.load.as_ref().ok();
    let used_for = state.commands.iter();
    let platform = state.platform.as_ref();
    json!({
        "node": state.node,
        "reachable": load.is_some(),
        "state": state_of(state).replace(' ', "_"),
        "error": state.load.as_ref().err(),
        "cpus": load.map(|load| load.cpus),
        "cpus_free": load.map(free_cpus),
        "memory_bytes": load.map(|load| load.memory_total),
        "memory_bytes_free": load.map(|load| load.memory_free),
        "cache_bytes": cache.map(|cache| cache.bytes),
        "cache_bytes_max": cache.map(|cache| cache.bytes_max),
        "speed": load.map(relative_speed),
        "rtt_seconds": state.round_trip.map(|time| time.as_secs_f64()),
        "guests": load.map(|load| load.guests),
        "grace_seconds": platform.and_then(|platform| platform.grace).map(|grace| grace.as_secs()),
        "kernel": platform.map(|platform| &platform.kernel),
        "cpu": platform.map(|platform| &platform.cpu),
        "cpu_features_missing": platform.map(|platform| platform.missing.names().collect::<Vec<_>>()),
        "cpu_features_extra": platform.map(|platform| platform.extra.names().collect::<Vec<_>>()),
        "can_move_there": platform.map(|platform| platform.outbound.is_none() && !platform.has_other_page_size()),
        "can_move_home": platform.map(|platform| platform.inbound.is_none() && !platform.has_other_page_size()),
        "used_for": used_for
            .map(|(name, count)| (name.clone(), (*count).into()))
            .collect::<serde_json::Map<_, _>>(),
    })
}

/// Formats the commands running on a node with their counts: `cc1 ×3, make`.
pub fn used_for(state: &NodeState) -> String {
    let shown = |(name, count): &(String, u32)| {
        let name = printable(name);
        match count {
            1 => name,
            count => format!("{name} ×{count}"),
        }
    };
    state.commands.iter().map(shown).collect::<Vec<_>>().join(", ")
}

fn table(states: &[NodeState], caches: &[Option<CacheUsage>], inventories: &[Inventory]) -> String {
    const HEADINGS: [&str; 10] = [
        "NODE",
        "STATE",
        "CPUS",
        "FREE",
        "MEMORY",
        "SPEED",
        "RTT",
        "CACHE",
        "PROCESSES",
        "PROGRAMS",
    ];
    let mut names = HashSet::new();
    let row = |(state, cache): (&NodeState, &Option<CacheUsage>)| {
        let mut row = [const { String::new() }; 10];
        row[0].clone_from(&state.node);
        if !names.insert(state.node.clone()) {
            row[0].push_str(" (old address)");
        }
        state_of(state).clone_into(&mut row[1]);
        match &state.load {
            Ok(load) => {
                row[2] = load.cpus.to_string();
                row[3] = format!("{:.1}", free_cpus(load));
                row[4] = bytes(load.memory_free);
                row[5] = format!("{:.2}", relative_speed(load));
                row[6] = state.round_trip.map_or_else(|| "-".to_owned(), span);
                row[7] = cache.map_or_else(|| "-".to_owned(), |cache| bytes(cache.bytes));
                row[8] = load.guests.to_string();
                row[9] = used_for(state);
            }
            Err(why) => row[9].clone_from(why),
        }
        row
    };
    let aligned = align(HEADINGS, states.iter().zip(caches).map(row), 2);

    let mut devices = inventories.iter().map(devices::table);
    let details = states
        .iter()
        .map(|it| details(it) + &devices.next().unwrap_or_default());
    let lines = aligned.lines().zip([String::new()].into_iter().chain(details));
    lines.map(|(row, details)| format!("{row}\n{details}")).collect()
}

/// Formats the lines that `afield nodes` prints below a node's row: the node's kernel version, its CPU,
/// any limits on migration, and its grace period.
fn details(state: &NodeState) -> String {
    let Some(platform) = &state.platform else {
        return String::new();
    };
    let grace = platform.grace.map(format_duration);
    let grace = grace.map(|time| format!("It keeps jobs for {time} while home is away (grace period)."));

    let system = format!("Linux {}, {}", platform.kernel, platform.cpu);
    let lines = [system].into_iter().chain(limits_of_moves(platform)).chain(grace);
    lines.map(|line| format!("  {}\n", printable(&line))).collect()
}

/// Returns a sentence for each direction in which not every process can move.
fn limits_of_moves(platform: &Platform) -> Vec<String> {
    if platform.has_other_page_size() {
        return vec![format!(
            "Running processes cannot move there or back, because it has {}K pages, unlike home.",
            platform.page_bytes >> 10
        )];
    }

    let outbound = platform.outbound.map(|hazard| match hazard.is_avoidable() {
        true => format!("A process needs --portable to move there, because the node {hazard}."),
        false => format!("A process that started at home cannot move there, because the node {hazard}."),
    });
    let inbound = platform.inbound.map(|hazard| match hazard.is_avoidable() {
        true => format!("A process that started there needs --portable to move home, because home {hazard}."),
        false => format!("A process that started there cannot move home, because home {hazard}."),
    });
    outbound.into_iter().chain(inbound).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn state(node: &str, load: Result<Load, String>) -> NodeState {
        NodeState {
            platform: None,
            refused: false,
            needs_prompt: false,
            is_on_demand: false,
            node: node.to_owned(),
            load,
            round_trip: Some(Duration::from_micros(300)),
            commands: vec![("cc1".to_owned(), 3), ("make".to_owned(), 1)],
            uses: Vec::new(),
        }
    }

    fn load(openness: Availability) -> Load {
        Load {
            cpus: 16,
            busy: 1.5,
            used: 0.5,
            competes: false,
            memory_total: 32 << 30,
            memory_free: 30 << 30,
            guests: 4,
            speed: machine::speed(),
            part: 1.0,
            wall_ms: 0,
            openness,
        }
    }

    #[test]
    fn each_node_is_a_line() {
        let states = [
            state("fast", Ok(load(Availability::Open))),
            NodeState {
                round_trip: None,
                commands: Vec::new(),
                ..state("gone", Err("Connection refused".to_owned()))
            },
            state("old", Ok(load(Availability::Draining))),
        ];
        let cache = Some(CacheUsage {
            bytes: 3 << 29,
            bytes_max: 4 << 30,
        });
        assert_eq!(
            table(&states, &[cache, None, None], &[]),
            "NODE STATE       CPUS FREE   MEMORY SPEED    RTT   CACHE PROCESSES PROGRAMS\n\
             fast open          16 10.5 30.0 GiB  1.00 300 µs 1.5 GiB         4 cc1 ×3, make\n\
             gone unreachable                                                   Connection refused\n\
             old  draining      16 10.5 30.0 GiB  1.00 300 µs       -         4 cc1 ×3, make\n"
        );
        assert_eq!(cpus(&states, 2), 18);
        assert!(cpus(&states[1..], 0) > 0);
        assert_eq!(object(&states[0], cache)["used_for"]["cc1"], 3);
        assert_eq!(object(&states[1], None)["reachable"], false);
        assert_eq!(object(&states[1], None)["cpus"], serde_json::Value::Null);
    }
}
