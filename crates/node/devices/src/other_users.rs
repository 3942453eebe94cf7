//! Finds the GPUs on which other users' processes compute.
//!
//! An ordinary user cannot see those processes' descriptors, so the drivers are asked. A GPU about which they say nothing counts as
//! free, since a queued job would otherwise wait for ever.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::{Duration, Instant};

use afield_sync::Mutex;

use crate::catalog::Definition;
use crate::discovery::{kfd_nodes, text_of};
use crate::{entries, name_of, tools};

/// The queue asks several times a second, and `nvidia-smi` may have to wake every GPU.
pub(crate) const ANSWER_LIFETIME: Duration = Duration::from_secs(1);
const FAILURE_LIFETIME: Duration = Duration::from_mins(1);

/// When `nvidia-smi` has last been run, and its output unless it failed.
static LISTING: Mutex<Option<(Instant, Option<String>)>> = Mutex::new(None);

/// Returns the [units](Definition::units) that are in use. `known` has every name of every GPU.
pub(crate) fn busy_units(known: &[Definition], age_max: Duration) -> Vec<String> {
    let mut units = amd_units();
    if known
        .iter()
        .any(|gpu| gpu.name.starts_with("nvidia.com/gpu=GPU-"))
    {
        for (_, uuid) in processes(&nvidia_listing(age_max)).filter(|(pid, _)| is_foreign(pid)) {
            let name = format!("nvidia.com/gpu={uuid}");
            let named = known.iter().filter(|gpu| gpu.name == name);
            units.extend(named.flat_map(|gpu| gpu.units.iter().cloned()));
        }
    }
    units
}

/// A process that `/proc` hides is not this user's either.
fn is_foreign(pid: &str) -> bool {
    let owner = fs::metadata(Path::new("/proc").join(pid)).map(|status| status.uid());
    !owner.is_ok_and(|uid| uid == rustix::process::geteuid().as_raw())
}

fn nvidia_listing(age_max: Duration) -> String {
    let mut last = LISTING.lock();
    match &*last {
        Some((time, Some(text))) if time.elapsed() < age_max => return text.clone(),
        Some((time, None)) if time.elapsed() < FAILURE_LIFETIME => return String::new(),
        _ => {}
    }
    let Some(program) = tools::find("nvidia-smi") else {
        return String::new();
    };

    let arguments = ["--query-compute-apps=pid,gpu_uuid", "--format=csv,noheader"].map(String::from);
    let output = tools::run(&program, &arguments).inspect_err(|error| {
        tracing::warn!("nvidia-smi: {error}; GPUs count as free although other users may compute on them");
    });
    let (_, text) = last.insert((Instant::now(), output.ok()));
    text.clone().unwrap_or_default()
}

/// Returns the pid and the GPU's UUID from each line. Other lines are messages.
pub(crate) fn processes(listing: &str) -> impl Iterator<Item = (&str, &str)> {
    let pairs = listing.lines().filter_map(|line| line.split_once(", "));
    pairs.filter(|(pid, uuid)| pid.parse::<u32>().is_ok() && uuid.starts_with("GPU-"))
}

/// AMD's compute driver lists the queues of each process.
fn amd_units() -> Vec<String> {
    let users = entries("/sys/class/kfd/kfd/proc").into_iter();
    let queues = users
        .filter(|process| is_foreign(name_of(process)))
        .flat_map(|process| entries(process.join("queues")));
    let ids = Vec::from_iter(queues.map(|queue| text_of(queue.join("gpuid"))));

    let used = kfd_nodes().filter(|(node, _)| ids.contains(&text_of(node.join("gpu_id"))));
    used.map(|(_, name)| format!("/dev/dri/{name}")).collect()
}
