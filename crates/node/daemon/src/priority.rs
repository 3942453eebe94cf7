//! Makes guests with `priority=idle` yield to programs in other scheduling groups.
//!
//! `SCHED_IDLE` ranks a thread only within its autogroup or CPU cgroup. A sandbox therefore gets groups of its
//! own, with about 1 % of the usual weight. The session stays outside, so that it answers home promptly.
//!
//! A moving guest has normal weight for up to ten seconds. So that it can end, a guest also has normal weight
//! for up to three seconds after a fatal signal from home, or `SIGHUP`, `SIGINT`, `SIGQUIT` or `SIGTERM`. A
//! session gets ten such seconds at once, and at most a tenth of its time.

use std::collections::HashSet;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use afield_context::threads;
use afield_guests::Guests;
use afield_guests::sys::process;
use afield_linux::cgroup::Groups;
use afield_linux::{Pid, proc};
use afield_sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, sync_channel};
use rustix::fs::{Access, access};
use tracing::{debug, info, warn};

/// The start of the name of a sandbox's cgroup. The session's pid follows.
const GROUP_PREFIX: &str = "afield-idle-";

/// The file for a cgroup's weight in versions 2 and 1, with the idle and the normal value.
const WEIGHTS: [(&str, [&str; 2]); 2] = [("cpu.weight", ["1", "100"]), ("cpu.shares", ["10", "1024"])];

/// The files of the limits that guests must not lose by leaving a cgroup.
const LIMITS: &str = "cpu.max cpu.cfs_quota_us cpuset.cpus memory.max memory.high memory.swap.max io.max";

/// Without privileges, the kernel allows one change to any autogroup in this time.
pub(crate) const AUTOGROUP_INTERVAL: Duration = Duration::from_millis(100);

/// How long a move may run at normal weight. A failed move or a frozen guest never ends its boost.
const BOOST_TIME_MAX: Duration = Duration::from_secs(10);
const BOOSTS_QUEUED_MAX: usize = 1024;

/// The files that set the weight of a sandbox, each with the idle and the normal value.
#[derive(Debug)]
pub struct Weights(Vec<(File, [&'static str; 2])>);

/// Raises the weight of a sandbox while guests move, because a move injects system calls into them, and while they
/// [die](crate::dying).
#[derive(Debug, Clone)]
pub struct Booster(SyncSender<(Pid, bool)>);

impl Weights {
    /// Separates a sandbox's first process, which has not forked or changed its ids yet, and will call `setsid`.
    pub fn separate(stage: impl std::fmt::Display) -> Self {
        let open = |path: PathBuf| File::options().write(true).open(path);
        let autogroup = open(format!("/proc/{stage}/autogroup").into()).map(|file| (file, ["19", "0"]));

        remove_unused_groups();
        let cgroup = parent_group(Groups::of("self").directories()).map(|(parent, (name, values))| {
            let group = parent.join(format!("{GROUP_PREFIX}{}", std::process::id()));
            fs::create_dir_all(&group)?;
            let file = open(group.join(name))?;
            fs::write(group.join("cgroup.procs"), stage.to_string()).map(|()| (file, values))
        });

        let mut files = Vec::new();
        for result in cgroup.into_iter().chain([autogroup]) {
            match result {
                Ok(file) => files.push(file),
                Err(error) => info!("guests may not yield to other sessions or cgroups: {error}"),
            }
        }
        Self(files)
    }

    /// Starts the thread that keeps the weights low once `setup` is closed. Home waits only so long for a sandbox.
    pub fn lower(self, setup: Receiver<()>) -> io::Result<Booster> {
        let (sender, boosts) = sync_channel(BOOSTS_QUEUED_MAX);
        threads::start("priority", move || {
            setup.iter().for_each(drop);
            self.follow(&boosts);
        })?;
        Ok(Booster(sender))
    }

    fn follow(&self, boosts: &Receiver<(Pid, bool)>) {
        let mut moving = HashSet::new();
        loop {
            let is_set = self.set(!moving.is_empty());
            let timeout = match (is_set, moving.is_empty()) {
                (false, _) => AUTOGROUP_INTERVAL,
                (true, false) => BOOST_TIME_MAX,
                (true, true) => Duration::MAX,
            };

            match boosts.recv_timeout(timeout) {
                Ok((pid, true)) => _ = moving.insert(pid),
                Ok((pid, false)) => _ = moving.remove(&pid),
                Err(RecvTimeoutError::Timeout) if is_set => moving.clear(),
                Err(RecvTimeoutError::Timeout) => {}
                Err(RecvTimeoutError::Disconnected) => return,
            }
        }
    }

    /// Returns false if the change must be repeated later.
    fn set(&self, is_normal: bool) -> bool {
        for (file, values) in &self.0 {
            match rustix::io::write(file, values[usize::from(is_normal)].as_bytes()) {
                Err(rustix::io::Errno::AGAIN) => return false,
                Err(error) => warn!("cannot set the guests' CPU weight: {error}"),
                Ok(_) => {}
            }
        }
        true
    }
}

impl Booster {
    /// Raises a guest from idle to normal priority if `hurries` is set, and lowers it again otherwise.
    pub fn hurry(&self, guests: &Guests, pid: Pid, hurries: bool) {
        if let Err(error) = self.0.try_send((pid, hurries)) {
            debug!("CPU weight for {pid}: {error}");
        }

        for thread in guests
            .processes_of(pid)
            .into_iter()
            .flat_map(proc::threads)
            .flatten()
        {
            let set = match hurries {
                true => process::set_normal_policy(thread),
                false => process::set_idle_policy(thread),
            };
            if let Err(error) = set {
                debug!("priority of {pid}: {error}");
            }
        }
    }
}

/// Returns the highest cgroup in which this user may create a sandbox's, and its row of `WEIGHTS`. `groups`
/// lists the caller's cgroups, each before its ancestors.
fn parent_group(groups: &[PathBuf]) -> Option<(PathBuf, (&'static str, [&'static str; 2]))> {
    // In version 2, root would also leave the device and network rules of its service.
    let versions = &WEIGHTS[usize::from(rustix::process::geteuid().is_root())..];
    let is_limited = |group: &Path| {
        let mut values = LIMITS
            .split(' ')
            .flat_map(|name| fs::read_to_string(group.join(name)));
        values.any(|value| value.starts_with(|letter: char| letter.is_ascii_digit()))
    };
    let can_leave = |group: &&Path| {
        !is_limited(group) && access(group.with_file_name("cgroup.procs"), Access::WRITE_OK).is_ok()
    };

    let is_own = |group: &&PathBuf| groups.iter().all(|other| other.parent() != Some(group));
    groups.iter().filter(is_own).find_map(|own| {
        let left = own.ancestors().take_while(can_leave).last()?;
        let weight = versions.iter().find(|(name, _)| left.join(name).exists())?;
        Some((left.parent()?.to_owned(), *weight))
    })
}

/// Removes the cgroups of sessions that have ended.
pub fn remove_unused_groups() {
    let parent = parent_group(Groups::of("self").directories());
    for entry in parent
        .iter()
        .flat_map(|(parent, _)| parent.read_dir())
        .flatten()
        .flatten()
    {
        if let Some(session) = entry.file_name().to_string_lossy().strip_prefix(GROUP_PREFIX)
            && !Path::new("/proc").join(session).exists()
            && let Err(error) = fs::remove_dir(entry.path())
        {
            debug!("{}: {error}", entry.path().display());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_sandbox_rises_no_higher_than_the_nearest_limit() {
        let mounts = tempfile::tempdir().unwrap();
        let groups =
            ["cpu/user/apps/node", "cpu/user/apps", "cpu/user", "cpu"].map(|name| mounts.path().join(name));
        for group in &groups {
            fs::create_dir_all(group).unwrap();
            for (name, value) in [
                ("cgroup.procs", ""),
                ("cpu.shares", "1024"),
                ("cpu.max", "max 100000"),
            ] {
                fs::write(group.join(name), value).unwrap();
            }
        }
        let parent = |groups| parent_group(groups).map(|(parent, _)| parent);

        assert_eq!(parent(&groups[3..]), None);
        assert_eq!(parent(&groups).as_ref(), Some(&groups[3]));
        fs::write(groups[1].join("memory.max"), "4096").unwrap();
        assert_eq!(parent(&groups).as_ref(), Some(&groups[1]));
        fs::write(groups[0].join("cpu.max"), "5000 100000").unwrap();
        assert_eq!(parent(&groups), None);
    }
}
