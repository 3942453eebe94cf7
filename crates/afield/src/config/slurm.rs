//! Nodes from Slurm: the machines of the allocation in which afield runs, and the launcher for use outside one.
//!
//! If a machine is in several components of a heterogeneous job, its node is the one that has the most CPUs there.
//!
//! # References
//! srun(1), "OUTPUT ENVIRONMENT VARIABLES"

use std::collections::BTreeMap;

use super::access::NodeAccess;
use super::environment::{number, text};
use super::{ConfigError, Environment, Setting, Source, hosts};

// The arguments of `afield node step`.
#[derive(Debug, clap::Args)]
pub struct Step {
    /// Id of the job, or of its component that has the machine
    #[arg(long, value_name = "ID")]
    pub job: String,
    /// Index of that component in a heterogeneous job
    #[arg(long, value_name = "N")]
    pub group: Option<u64>,
    /// CPUs that the job has on the machine
    #[arg(long, value_name = "N")]
    pub cpus: u32,
    /// The machine's name in Slurm
    pub machine: String,
}

const NODE_LIST: &str = "SLURM_JOB_NODELIST";
const CPU_LIST: &str = "SLURM_JOB_CPUS_PER_NODE";

/// Maximum number of machines that are taken from an allocation.
const MACHINES_MAX: usize = 4096;

/// Slurm's limit on the components of a heterogeneous job.
const COMPONENTS_MAX: u64 = 128;

/// The `options` of a node whose CPUs are allocated, so that no other process competes for them.
pub const OPTIONS: &str = "priority=normal";

/// The start of every launcher. Without `--cpu-bind`, Slurm may bind the node to one of its CPUs.
pub const SRUN: [&str; 5] = [
    "srun",
    "--unbuffered",
    "--ntasks=1",
    "--cpu-bind=none",
    "--job-name=afield",
];

/// Returns a command that requests an allocation with these `options` of `srun`, which override its own.
pub fn launcher(options: &[String]) -> Vec<String> {
    let own = SRUN.into_iter().chain(["--signal=USR1@120"]).map(String::from);
    own.chain(options.iter().cloned())
        .chain(["sh".to_owned()])
        .collect()
}

/// Returns whether `node` is a saved launcher. Inside an allocation, it would start a step instead of a job.
pub(super) fn is_launcher(node: &Setting<NodeAccess>) -> bool {
    let is_srun = |program: &String| program.rsplit('/').next() == Some("srun");
    matches!(node.source, Source::File(_))
        && matches!(&node.value, NodeAccess::Command { words, .. } if words.first().is_some_and(is_srun))
}

/// Returns the `options` of an allocation's machines. They mount what the saved launchers' machines do.
pub(super) fn allocated_options(file: &super::file::File) -> String {
    let launchers = file.nodes.iter().filter(|(_, node)| is_launcher(node));
    let saved = launchers.filter_map(|(name, _)| file.node_options.get(name));
    let direct =
        (saved.flat_map(|options| options.split([',', ' ']))).filter(|option| option.starts_with("direct="));
    std::iter::once(OPTIONS)
        .chain(direct)
        .collect::<Vec<_>>()
        .join(",")
}

/// Returns a node for each machine of the current allocation except this one, or `None` outside an allocation.
pub(super) fn allocated_nodes(
    environment: Environment<'_>,
) -> Result<Option<BTreeMap<String, Setting<NodeAccess>>>, ConfigError> {
    // The variables without a suffix describe only one component of a heterogeneous job.
    let mut machines = Vec::new();
    for index in 0..number(environment, "SLURM_HET_SIZE")?
        .unwrap_or(0)
        .min(COMPONENTS_MAX)
    {
        let suffixed = |name: &str| environment(&format!("{name}_HET_GROUP_{index}"));
        machines.extend(component(&suffixed, Some(index))?);
    }
    if machines.is_empty() {
        machines = component(environment, None)?;
    }
    if machines.is_empty() {
        return Ok(None);
    }

    // `salloc` usually runs its shell on the login machine, where this is not set.
    let own = text(environment, "SLURMD_NODENAME")?;
    machines.retain(|step| Some(&step.machine) != own.as_ref());
    machines.truncate(MACHINES_MAX);
    // Of several components on one machine, the last one in this order becomes its node.
    machines.sort_by_key(|step| step.cpus);

    let node = |step: Step| {
        // The words identify the node, so they must not depend on where a job's or the agent's program is installed.
        let mut words = Vec::from(["/proc/self/exe", "node", "step", &step.machine].map(String::from));
        words.extend([format!("--job={}", step.job), format!("--cpus={}", step.cpus)]);
        words.extend(step.group.map(|group| format!("--group={group}")));

        let value = NodeAccess::Command {
            words,
            count: 1,
            // Stopping the node would not release its machine.
            idle_seconds: 3600,
        };
        let source = Source::Environment(NODE_LIST);
        (step.machine, Setting { value, source })
    };
    Ok(Some(machines.into_iter().map(node).collect()))
}

/// Returns a step for each machine of the job that `environment` describes.
fn component(environment: Environment<'_>, group: Option<u64>) -> Result<Vec<Step>, ConfigError> {
    let variable = |name| text(environment, name);
    let (Some(job), Some(names), Some(cpus)) = (
        variable("SLURM_JOB_ID")?,
        variable(NODE_LIST)?,
        variable(CPU_LIST)?,
    ) else {
        return Ok(Vec::new());
    };
    let invalid = |name, text: &str| ConfigError::Value {
        name,
        message: format!(
            "`{text}` is not a list as Slurm writes it: unset the variable to use saved nodes only"
        ),
    };
    let names = host_names(&names).ok_or_else(|| invalid(NODE_LIST, &names))?;
    let cpus = cpu_counts(&cpus).ok_or_else(|| invalid(CPU_LIST, &cpus))?;

    let step = |(machine, cpus)| Step {
        job: job.clone(),
        group,
        cpus,
        machine,
    };
    Ok(names.into_iter().zip(cpus).map(step).collect())
}

/// Expands a list such as `a[01-03,07],b[1-2]n[1-2]`.
pub fn host_names(list: &str) -> Option<Vec<String>> {
    let mut all = Vec::new();
    for mut rest in hosts::split(list) {
        let mut names = vec![String::new()];
        while let Some((text, after)) = rest.split_once('[') {
            let (ranges, after) = after.split_once(']')?;
            let ends = Vec::from_iter(numbers(ranges)?.iter().map(|number| format!("{text}{number}")));
            let longer = hosts::product(&names, &ends);
            (names, rest) = (longer.take(MACHINES_MAX).collect(), after);
        }
        let room = MACHINES_MAX - all.len();
        all.extend(names.into_iter().map(|name| name + rest).take(room));
    }
    all.iter().all(|name| !name.is_empty()).then_some(all)
}

/// Expands `08-10,15`, keeping the leading zeros.
fn numbers(ranges: &str) -> Option<Vec<String>> {
    let mut all = Vec::new();
    for range in ranges.split(',') {
        let (first, last) = range.split_once('-').unwrap_or((range, range));
        let values = (first.parse::<u64>().ok()?..=last.parse().ok()?).take(MACHINES_MAX - all.len());
        all.extend(values.map(|value| format!("{value:0width$}", width = first.len().min(20))));
    }
    Some(all)
}

/// Expands `8(x2),4`.
fn cpu_counts(list: &str) -> Option<Vec<u32>> {
    let mut all = Vec::new();
    for entry in list.split(',') {
        let (cpus, times) = match entry.split_once("(x") {
            Some((cpus, times)) => (cpus, times.strip_suffix(')')?.parse().ok()?),
            None => (entry, 1),
        };
        all.extend(std::iter::repeat_n(cpus.parse::<u32>().ok()?, times).take(MACHINES_MAX - all.len()));
    }
    Some(all)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lists_are_expanded() {
        let names = host_names("a[08-10,7],login,b[1-2]n[1-2]x").unwrap();
        assert_eq!(names.join(" "), "a08 a09 a10 a7 login b1n1x b1n2x b2n1x b2n2x");
        assert_eq!(
            host_names("a[1-99999999][1-99999999],b").unwrap().len(),
            MACHINES_MAX
        );
        for list in ["a[1", "a[x]", "a[]", "a,,b"] {
            assert_eq!(host_names(list), None, "{list}");
        }

        assert_eq!(cpu_counts("8(x2),4"), Some(vec![8, 8, 4]));
        assert_eq!(cpu_counts("8(x2"), None);
    }
}
