//! `afield node step`: the launcher of nodes inside an allocation of Slurm. It becomes an `srun` that has all of the
//! allocation's resources on one machine.
//!
//! The allocation's options describe the user's own tasks, and would reach the step in two ways: `srun` reads them from
//! the environment, and the controller gives a step that names no GPUs the request of its whole job.
//!
//! If the machines have different numbers of GPUs, Slurm 22.05 may give a step only some of those on its machine.
//!
//! # References
//! srun(1), "INPUT ENVIRONMENT VARIABLES"

use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};

use crate::config::slurm::{self, Step};
use crate::contact::test_job;
use crate::failure::{Failure, error_text};

/// Prefixes of the variables of Slurm that a step keeps: they identify the cluster, the user or the job, or belong to the
/// site. All others go, because each release of `srun` reads more of them.
const KEPT_VARIABLES: [&str; 11] = [
    "SLURM_CONF",
    "SLURM_CLUSTERS",
    "SLURM_WORKING_CLUSTER",
    "SLURM_JWT",
    "SLURM_SACK_",
    "SLURM_JOB_ID",
    "SLURM_ARRAY_",
    "SLURM_HET_SIZE",
    "SLURM_NETWORK",
    "SLURM_SPANK_",
    "SLURM_TMPDIR",
];

/// A step whose request the controller cannot meet would wait for ever.
const PROBE_TIMEOUT: &str = "--immediate=5";

/// Connects the standard streams to a shell in a new step. Returns only on failure.
pub fn shell(step: &Step) -> Failure {
    let gpus = choose_gpus(step).unwrap_or_else(|why| {
        afield_proto::print_notice(format!("{why}; the step repeats its job's request for GPUs"));
        None
    });

    let error = srun(step, gpus.as_deref()).arg("sh").exec();
    failure!("cannot run `srun`: {}; add it to PATH", error_text(&error))
}

/// Returns the option that gets the job's GPUs on the step's machine, if one is needed.
fn choose_gpus(step: &Step) -> Result<Option<String>, Failure> {
    let description = describe(&step.job).map_err(|why| failure!("scontrol: {why}"))?;
    let mut options = gpu_options(&description, step).unwrap_or_default();
    if options.len() < 2 {
        return Ok(options.pop());
    }

    let starts = |option: &String| {
        let mut probe = srun(step, Some(option));
        let result = probe.args([PROBE_TIMEOUT, "true"]).stdin(Stdio::null()).output();
        result.is_ok_and(|result| result.status.success())
    };
    let working = options.into_iter().find(starts).map(Some);
    working.ok_or_else(|| failure!("Slurm does not give a step all of the machine's GPUs"))
}

/// Returns the step's command, without the program to run.
fn srun(step: &Step, gpus: Option<&str>) -> Command {
    let [program, options @ ..] = slurm::SRUN;
    let mut srun = Command::new(program);
    for (name, _) in std::env::vars_os() {
        if name.to_str().is_some_and(is_option) {
            srun.env_remove(name);
        }
    }

    // `srun` finds a component through the first one.
    let leader = step.group.and(std::env::var("SLURM_JOB_ID_HET_GROUP_0").ok());
    srun.args(options)
        .args(["--overlap", "--nodes=1", "--mpi=none", "--export=ALL"])
        .args(gpus)
        .args(step.group.map(|group| format!("--het-group={group}")))
        .arg(format!("--jobid={}", leader.as_ref().unwrap_or(&step.job)))
        .arg(format!("--nodelist={}", step.machine))
        .arg(format!("--cpus-per-task={}", step.cpus));
    srun
}

fn is_option(variable: &str) -> bool {
    let has = |prefix: &&str| variable.starts_with(prefix);
    ["SLURM_", "SRUN_", "SLURMD_DEBUG"].iter().any(has) && !KEPT_VARIABLES.iter().any(has)
}

/// Returns the controller's record of `job`. Slurm's `MessageTimeout` bounds the wait.
fn describe(job: &str) -> Result<String, Failure> {
    let result = Command::new("scontrol")
        .args(["--details", "show", "job", job])
        .stdin(Stdio::null())
        .output()
        .map_err(Failure::io)?;

    match result.status.success() {
        true => Ok(String::from_utf8_lossy(&result.stdout).into_owned()),
        false => Err(Failure::internal(test_job::reason(&result.stderr, result.status))),
    }
}

/// Returns the ways to ask for the job's GPUs on the step's machine, unless the job's own request does that.
fn gpu_options(description: &str, step: &Step) -> Option<Vec<String>> {
    let (mut is_own, mut share) = (true, None);
    let (mut requests, mut shares) = (Vec::new(), Vec::new());
    for line in description.lines() {
        let mut fields = line.split_whitespace().filter_map(|field| field.split_once('='));
        match fields.next() {
            // The id of an array or a heterogeneous job also selects its other members.
            Some(("JobId", id)) => is_own = id == step.job,
            Some((kind, request)) if is_own && kind.starts_with("TresPer") && request.contains("gpu") => {
                requests.push(kind)
            }
            Some(("Nodes", machines)) if is_own => {
                let resources = fields.find(|(name, _)| *name == "GRES");
                let count = resources.map_or(0, |(_, resources)| gpu_count(resources));
                shares.extend((count > 0).then_some(count));
                if slurm::host_names(machines)?.contains(&step.machine) {
                    share = Some(count);
                }
            }
            _ => {}
        }
    }

    // Naming GPUs would drop the other generic resources of `--gres`, and clusters without `cons_tres` lack `--gpus`.
    let is_exact = requests == ["TresPerNode"];
    share
        .filter(|_| !shares.is_empty() && !is_exact)
        .map(|count| match count {
            0 => vec!["--gres=none".to_owned()],
            _ if shares.iter().all(|&other| other == count) => vec![format!("--gpus={count}")],
            // Which of these works for unequal shares depends on Slurm's release.
            _ => vec![format!("--gpus={count}"), format!("--gres=gpu:{count}")],
        })
}

/// Counts the GPUs in a list such as `gpu:a100:2(IDX:0,3),gpu(CNT:1),nvme:1(IDX:0)`.
fn gpu_count(resources: &str) -> u32 {
    let count = |entry: &str| {
        let rest = entry
            .strip_prefix("gpu")
            .filter(|it| it.starts_with([':', '(']))?;
        let counted = rest.split("(IDX").next()?.trim_end_matches(')');
        counted.rsplit(':').next()?.parse().ok()
    };
    resources
        .split(',')
        .filter_map(count)
        .fold(0, u32::saturating_add)
}
