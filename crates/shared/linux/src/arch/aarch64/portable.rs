//! Chooses the CPU features that `afield run --portable` hides.
//!
//! Programs learn of features from their auxiliary vector. A variable asks their tracer to edit that at each `execve`.

use super::cpu::Features;

const HIDDEN: &str = "AFIELD_HIDDEN_CPU_FEATURES";

/// Follows the advice to use `--portable`.
pub const CONDITION: &str = " on a node or the embedded node";

/// Prefixes of the features that are hidden even if all machines have them. Their vector lengths or signatures may differ, or
/// their state cannot move. With `cpuid`, libraries would ask the CPU itself.
const ALWAYS_HIDDEN: [&str; 6] = ["sve", "sme", "pac", "mte", "gcs", "cpuid"];

/// The features assumed for a machine whose CPU is unknown.
const BASELINE: &[&str] = &["fp", "asimd", "crc32"];

fn listed(names: &str) -> Features {
    Features::matching(|name| names.split(',').any(|other| other == name))
}

/// Returns the features that may differ between a job's machines. `None` is a node whose CPU is unknown.
pub fn uncommon(home: Features, nodes: &[Option<Features>]) -> Features {
    let nodes = nodes
        .iter()
        .map(|node| node.unwrap_or_else(|| Features::named(BASELINE)));
    let (any, all) = nodes.fold((home, home), |(any, all), node| (any | node, all & node));
    any - (all - Features::matching(|name| ALWAYS_HIDDEN.iter().any(|prefix| name.starts_with(prefix))))
}

/// Returns the variables that hide `features`, in addition to those that are hidden already. `current` looks up a variable.
pub fn hide(features: Features, current: impl Fn(&str) -> Option<String>) -> Vec<(&'static str, String)> {
    let all = features | listed(&current(HIDDEN).unwrap_or_default());
    vec![(HIDDEN, all.names().collect::<Vec<_>>().join(","))]
}

/// Returns the features to hide from a program, given the contents of its `/proc/PID/environ`.
pub fn requested(environ: &[u8]) -> Features {
    let text = String::from_utf8_lossy(environ);
    let value = text
        .split('\0')
        .find_map(|entry| entry.strip_prefix(HIDDEN)?.strip_prefix('='));
    value.map(listed).unwrap_or_default()
}

/// Returns whether the programs that this process starts need a tracer to hide features from them.
pub fn needs_tracer() -> bool {
    std::env::var_os(HIDDEN).is_some()
}
