//! Control groups that limit a node or a job.

use std::fs;
use std::path::{Path, PathBuf};

/// A cgroup with a CPU or memory limit, removed when dropped.
pub struct Limit(PathBuf);

impl Limit {
    /// Creates a cgroup limited to `percent` of one CPU. Returns `None` if this machine does not allow it.
    pub fn cpu(name: &str, percent: u32) -> Option<Self> {
        Self::new(
            name,
            "cpu",
            ["cpu.cfs_quota_us", "cpu.max"],
            u64::from(percent) * 1000,
        )
    }

    pub fn memory(name: &str, bytes: u64) -> Option<Self> {
        Self::new(name, "memory", ["memory.limit_in_bytes", "memory.max"], bytes)
    }

    fn new(name: &str, controller: &str, files: [&str; 2], limit: u64) -> Option<Self> {
        let name = format!("afield-e2e-{}-{name}", std::process::id());
        // Version 1 allows a group below the test's own, whose limits then still apply.
        let groups = fs::read_to_string("/proc/self/cgroup").ok()?;
        let own = groups
            .lines()
            .find_map(|line| line.split_once(&format!(":{controller}:")));
        let parents = [
            format!("{controller}{}", own.map_or("", |(_, path)| path)),
            String::new(),
        ];
        parents.iter().zip(files).find_map(|(parent, file)| {
            let group = Path::new("/sys/fs/cgroup").join(parent).join(&name);
            fs::create_dir_all(group.parent()?.join("cgroup.procs").exists().then_some(&group)?).ok()?;
            let group = Self(group);
            fs::write(group.0.join(file), limit.to_string()).ok()?;
            Some(group)
        })
    }

    pub fn processes(&self) -> PathBuf {
        self.0.join("cgroup.procs")
    }
}

impl Drop for Limit {
    fn drop(&mut self) {
        // The kernel refuses while a process is in it; an empty group does no harm.
        let _ = fs::remove_dir(&self.0);
    }
}
