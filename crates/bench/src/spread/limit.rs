//! CPU limits through cgroups, used to simulate several small machines on one host.

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::thread::sleep;
use std::time::Duration;
use std::{fs, io};

use crate::Failure;

/// The cgroup CPU bandwidth period. It is short so that no process is throttled for long.
const PERIOD_US: f64 = 10_000.0;

/// Number of attempts to remove a cgroup while its last processes exit, and the interval between them.
const REMOVE_RETRIES: (u32, Duration) = (200, Duration::from_millis(10));

/// Candidate cgroup hierarchies: mount point, quota file, and weight file with its value. The weight is ten
/// times the default, so that a group gets its quota even on a busy machine.
const HIERARCHIES: [(&str, &str, [&str; 2]); 3] = [
    ("/sys/fs/cgroup/cpu", "cpu.cfs_quota_us", ["cpu.shares", "10240"]),
    (
        "/sys/fs/cgroup/cpu,cpuacct",
        "cpu.cfs_quota_us",
        ["cpu.shares", "10240"],
    ),
    ("/sys/fs/cgroup", "cpu.max", ["cpu.weight", "1000"]),
];

/// A CPU-limited cgroup that is removed on drop.
pub struct Limit(PathBuf);

impl Limit {
    /// Creates a cgroup limited to `cpus` CPUs, which may be fractional.
    pub fn new(name: &str, cpus: f64) -> Result<Self, Failure> {
        let why = |error: io::Error| {
            Failure::workload_command(format!(
                "nodes are limited to a part of a CPU by cgroups, which needs root and a writable /sys/fs/cgroup: {error}"
            ))
        };
        let found = HIERARCHIES.into_iter().find(|(place, file, _)| match *file {
            "cpu.max" => fs::read_to_string(Path::new(place).join("cgroup.controllers"))
                .is_ok_and(|all| all.split_whitespace().any(|name| name == "cpu")),
            file => Path::new(place).join(file).exists(),
        });
        let (place, file, [weight, most]) = found.ok_or_else(|| why(io::ErrorKind::NotFound.into()))?;
        let place = Path::new(place);
        let group = place.join(format!("afield-bench-{}-{name}", std::process::id()));
        let quota = (cpus * PERIOD_US) as u64;
        let make = || {
            if file == "cpu.max" {
                fs::write(place.join("cgroup.subtree_control"), "+cpu")?;
            }
            fs::create_dir(&group)
        };
        make().map_err(why)?;
        let limit = Self(group);
        let write = |file: &str, text: String| fs::write(limit.0.join(file), text);
        match file {
            "cpu.max" => write(file, format!("{quota} {PERIOD_US}")),
            _ => write("cpu.cfs_period_us", PERIOD_US.to_string())
                .and_then(|()| write(file, quota.to_string())),
        }
        .and_then(|()| write(weight, most.to_owned()))
        .map_err(why)?;
        Ok(limit)
    }

    /// Wraps a command line so that the command and its descendants run in this cgroup.
    pub fn wrap_command(&self, words: &[OsString]) -> Vec<OsString> {
        let enter = "echo $$ > \"$0\" && exec \"$@\"";
        let mut all: Vec<OsString> = ["sh", "-c", enter].map(Into::into).into();
        all.push(self.0.join("cgroup.procs").into());
        all.extend_from_slice(words);
        all
    }
}

impl Drop for Limit {
    fn drop(&mut self) {
        // A leftover empty cgroup is harmless.
        for _ in 0..REMOVE_RETRIES.0 {
            if fs::remove_dir(&self.0).is_ok() {
                return;
            }
            sleep(REMOVE_RETRIES.1);
        }
    }
}
