//! Invalidates a node's cached results of `getppid`, `prlimit` and `uname`.
//!
//! A result becomes stale when a guest's parent exits, or when another process changes the guest's limits or
//! the host name. Home checks for such changes before each message to the node. A guest therefore cannot
//! learn of a change and then read the old value.
//!
//! If home cannot monitor a value, it keeps the node from caching that value.

use std::collections::HashMap;
use std::fs::File;
use std::os::fd::OwnedFd;
use std::os::unix::fs::FileExt;
use std::sync::atomic::{AtomicBool, Ordering};

use afield_abi::syscalls::nr;
use afield_home_sys::proc;
use afield_home_sys::process::read_limit;
use afield_link::invalidation;
use afield_linux::{Errno, Pid, pidfd};
use afield_sync::Mutex;
use rustix::event::{PollFd, PollFlags, Timespec, poll};

/// Maximum number of entries in each of home's two watch lists: guests' parent processes and guests' resource
/// limits.
///
/// The node caches `getppid` and `prlimit` results, so home polls these lists for changes. Polling one entry
/// takes a fraction of a microsecond.
const WATCHED_MAX: usize = 64;

/// The number of forks after which the cache is invalidated, so that their records can be dropped.
const FORKS_MAX: usize = 4096;

/// The `/proc` files for the host name and domain name. They report `POLLPRI` after the name is set in any
/// UTS namespace.
const NAMES: [&str; 2] = ["/proc/sys/kernel/hostname", "/proc/sys/kernel/domainname"];

/// Watches for changes to the parent pids, resource limits and host names that a node caches.
#[derive(Debug, Default)]
pub struct Facts {
    any: AtomicBool,
    watched: Mutex<Watched>,
}

#[derive(Debug, Default)]
struct Watched {
    /// Whether home has failed to start watching a value that the node caches. The node caches parent pids,
    /// resource limits and the host name. If this is set, home's next frame invalidates that cache, since a
    /// change could go unnoticed.
    unwatchable: bool,
    /// The open `/proc` files for the host name and domain name. Each is paired with its last contents, to
    /// detect changes. Used only for guests in the same UTS namespace as the agent.
    names: Vec<(File, String)>,
    /// Pidfds of the guests' parent processes, by pid. A parent's exit invalidates the node's cached
    /// `getppid` results.
    parents: HashMap<Pid, OwnedFd>,
    /// The soft and hard resource limits that the node has cached, by pid and `RLIMIT_*`.
    limits: HashMap<(Pid, u32), (u64, u64)>,
    /// The parent of each guest that has been forked since the last invalidation.
    forks: HashMap<Pid, Pid>,
}

impl Facts {
    /// Starts watching for changes to the result of a `getppid`, `prlimit` or `uname` call, which the node
    /// will cache. Called before the deputy executes the call.
    pub fn watch_call(&self, pid: Pid, number: u32, arguments: [u64; 6]) {
        let watch = match number {
            nr::UNAME => Watched::names,
            nr::GETPPID => Watched::parent,
            nr::PRLIMIT64 => Watched::limit,
            _ => return,
        };
        let mut watched = self.watched.lock();
        if watch(&mut watched, pid, arguments[1] as u32).is_none() {
            watched.unwatchable = true;
        }
        self.any.store(true, Ordering::Release);
    }

    /// Starts watching a new child's resource limits, if those of `parent` are watched. The node caches
    /// `prlimit` results, so home must detect changes. Called before the node is notified of the fork.
    pub fn forked(&self, parent: Pid, child: Pid) {
        let mut watched = self.watched.lock();
        watched.forks.insert(child, parent);
        if watched.forks.len() > FORKS_MAX {
            watched.unwatchable = true;
            self.any.store(true, Ordering::Release);
        }

        let of_parent = watched.limits.iter().filter(|((pid, _), _)| *pid == parent);
        let of_child: Vec<_> = of_parent
            .map(|((_, resource), limit)| ((child, *resource), *limit))
            .collect();
        watched.limits.extend(of_child);
        watched.unwatchable |= watched.limits.len() > WATCHED_MAX;
    }

    /// Appends an invalidation to `changes` if the node's cached process information is stale. The node
    /// caches parent pids, resource limits and the host name.
    pub fn piggyback(&self, changes: &mut Vec<u8>) {
        if !self.any.load(Ordering::Acquire) {
            return;
        }
        let mut watched = self.watched.lock();
        // If the invalidation does not fit, it is sent with the next frame.
        if watched.has_changed() && invalidation::append_process_info_stale(changes).is_ok() {
            *watched = Watched::default();
            self.any.store(false, Ordering::Release);
        }
    }
}

impl Watched {
    fn names(&mut self, pid: Pid, _: u32) -> Option<()> {
        let namespace = |process: &str| std::fs::read_link(format!("/proc/{process}/ns/uts")).ok();
        (namespace(&pid.to_string())? == namespace("self")?).then_some(())?;
        if self.names.is_empty() {
            // Open before reading, so that no change is missed.
            let open = |path| File::open(path).and_then(|file| Ok((read(&file)?, file)));
            let names = NAMES
                .iter()
                .map(|path| open(path).map(|(text, file)| (file, text)));
            self.names = names.collect::<Result<_, _>>().ok()?;
        }
        Some(())
    }

    fn parent(&mut self, pid: Pid, _: u32) -> Option<()> {
        let parent = parent_of(pid)?;
        if !self.parents.contains_key(&parent) {
            let process = pidfd::open(parent).ok()?;
            // Check again: the parent may have exited and its pid been reused.
            (parent_of(pid)? == parent && self.parents.len() < WATCHED_MAX).then_some(())?;
            self.parents.insert(parent, process);
        }
        Some(())
    }

    fn limit(&mut self, pid: Pid, resource: u32) -> Option<()> {
        let limit = read_limit(pid, resource).ok()?;

        // The node assumes that the ancestors have the same limit. If one has not, that counts as a change.
        let lineage = std::iter::successors(Some(pid), |child| self.forks.get(child).copied());
        for pid in lineage.take(1 + invalidation::ANCESTORS_MAX) {
            (*self.limits.entry((pid, resource)).or_insert(limit) == limit).then_some(())?;
        }
        (self.limits.len() <= WATCHED_MAX).then_some(())
    }

    fn has_changed(&mut self) -> bool {
        let mut is_same = !self.unwatchable;
        self.limits
            .retain(|(pid, resource), known| match read_limit(*pid, *resource) {
                Ok(limit) => {
                    is_same &= limit == *known;
                    true
                }
                Err(Errno::ESRCH) => false,
                Err(_) => {
                    is_same = false;
                    false
                }
            });

        let names = self
            .names
            .iter()
            .map(|(name, _)| PollFd::new(name, PollFlags::PRI));
        let parents = self
            .parents
            .values()
            .map(|process| PollFd::new(process, PollFlags::IN));
        let mut polled: Vec<_> = names.chain(parents).collect();
        let at_once = Timespec::default();
        if !polled.is_empty() && poll(&mut polled, Some(&at_once)) != Ok(0) {
            let (names, parents) = polled.split_at(self.names.len());
            is_same &= parents.iter().all(|parent| parent.revents().is_empty());
            is_same &= names.iter().zip(&self.names).all(|(polled, (file, known))| {
                polled.revents().is_empty() || read(file).is_ok_and(|text| text == *known)
            });
        }
        !is_same
    }
}

/// Reads the contents of a one-line file.
fn read(file: &File) -> std::io::Result<String> {
    let mut text = [0; 256];
    let length = file.read_at(&mut text, 0)?;
    Ok(String::from_utf8_lossy(&text[..length]).into_owned())
}

/// Returns the parent of process `pid`, if the parent is visible in the caller's pid namespace.
fn parent_of(pid: Pid) -> Option<Pid> {
    proc::parent(pid).filter(|&parent| parent != Pid::NONE)
}

#[cfg(test)]
mod tests {
    use std::process::{Child, Command, Stdio};

    use super::*;

    fn says(facts: &Facts) -> bool {
        let mut changes = Vec::new();
        facts.piggyback(&mut changes);
        invalidation::decode(&changes).unwrap().process_info_stale
    }

    /// Spawns a process that runs until its stdin is closed.
    fn waiting() -> Child {
        let mut command = Command::new("cat");
        command.stdin(Stdio::piped()).stdout(Stdio::null());
        command.spawn().unwrap()
    }

    #[test]
    fn limit_change_is_reported_once() {
        let facts = Facts::default();
        let mut child = waiting();
        let resource = libc::RLIMIT_NPROC;
        let limit = read_limit(Pid::of(&child), resource).unwrap();
        facts.watch_call(Pid::of(&child), nr::PRLIMIT64, [0, resource.into(), 0, 1, 0, 0]);
        assert!(!says(&facts) && !says(&facts));
        let text = format!("--nproc={}:", limit.0.min(1 << 20) - 1);
        let set = Command::new("prlimit")
            .args(["--pid", &child.id().to_string(), &text])
            .status();
        if set.is_ok_and(|status| status.success()) {
            assert!(says(&facts) && !says(&facts));
        }
        drop(child.stdin.take());
        child.wait().unwrap();
    }

    #[test]
    fn parent_exit_is_reported() {
        let facts = Facts::default();
        let mut parent = Command::new("sh")
            .args(["-c", "sleep 60 & echo $!; read x; kill $!"])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let mut line = String::new();
        std::io::BufRead::read_line(
            &mut std::io::BufReader::new(parent.stdout.take().unwrap()),
            &mut line,
        )
        .unwrap();
        facts.watch_call(line.trim().parse().unwrap(), nr::GETPPID, [0; 6]);
        facts.watch_call(Pid::current(), nr::UNAME, [0; 6]);
        assert!(!says(&facts));
        drop(parent.stdin.take());
        parent.wait().unwrap();
        assert!(says(&facts) && !says(&facts));
    }

    #[test]
    fn unwatchable_facts_are_invalidated() {
        let facts = Facts::default();
        facts.watch_call(Pid::new(u32::MAX >> 1), nr::GETPPID, [0; 6]);
        assert!(says(&facts) && !says(&facts));
    }
}
