//! The thread that keeps one job frozen.
//!
//! A program that afield was starting or migrating at the time of the freeze can begin running afterwards. To
//! stop such programs too, the thread rescans the job's process tree at growing intervals.

use std::collections::{HashMap, HashSet};
use std::time::{Duration, Instant};

use afield_home_sys::proc::{self, ProcessTree};
use afield_linux::{Pid, ptrace};
use afield_proto::freeze::Frozen;
use afield_sync::mpsc::Receiver;

use super::native::{self, Native};
use super::{Command, FreezeError, Freezer, Holder};

/// Interval at which a frozen job is checked for exits and signals. It is also the minimum interval between
/// periodic scans for new processes in the job.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
const SCAN_INTERVAL_MAX: Duration = Duration::from_secs(5);

/// Maximum number of attempts to stop all of a job's processes when freezing it. An attempt can fail because
/// afield is briefly tracing a process, for example to migrate it.
const ATTEMPTS_MAX: u32 = 10;

struct Job<'a> {
    freezer: &'a Freezer,
    root: Pid,
    /// The ID sent to nodes with the request to pause this job's guests, and again to resume them.
    id: u64,
    holders: HashSet<Holder>,
    is_on_disk: bool,
    natives: HashMap<Pid, Native>,
    guests: Vec<Pid>,
}

/// Runs the thread that keeps process `root` and its descendants frozen. Handles freeze and thaw commands
/// until the processes are thawed or have exited.
pub(super) fn serve(freezer: &Freezer, root: Pid, id: u64, commands: &Receiver<Command>) {
    let mut job = Job {
        freezer,
        root,
        id,
        holders: HashSet::new(),
        is_on_disk: false,
        natives: HashMap::new(),
        guests: Vec::new(),
    };

    let (started, mut scanned, mut interval) = (proc::start_time(root), Instant::now(), POLL_INTERVAL);
    let mut command = commands.recv().ok();
    loop {
        let mut answer = None;
        match command {
            Some(Command::Freeze {
                holder,
                to_disk,
                reply,
            }) => answer = Some((reply, job.freeze(holder, to_disk))),
            Some(Command::Thaw(holder, reply)) => {
                job.holders
                    .retain(|other| holder.is_some_and(|holder| holder != *other));
                answer = Some((reply, Ok(job.summary())));
            }
            Some(Command::Refresh) => interval = Duration::ZERO,
            None => {}
        }

        // The parent of a killed process is notified only after its tracer has collected the status.
        while let Ok(Some(ptrace::WaitEvent { tid, status, .. })) = ptrace::poll_any() {
            if !libc::WIFSTOPPED(status) {
                job.natives.remove(&(tid));
            }
        }

        let is_over = job.holders.is_empty()
            || native::has_ended(root)
            || proc::start_time(root) != started
            || job.natives.values().any(Native::is_interrupted);
        let thawed = if is_over { job.thaw() } else { Ok(()) };
        if let Some(entry) = freezer.frozen.jobs.lock().get_mut(&root).filter(|_| !is_over) {
            entry.holders.clone_from(&job.holders);
        }

        match (answer, thawed) {
            (Some((reply, result)), thawed) => drop(reply.send(thawed.and(result))),
            (None, Err(why)) => freezer.cluster.notify(root, &why.to_string()),
            (None, Ok(())) => {}
        }
        if is_over {
            return;
        }

        if scanned.elapsed() >= interval {
            let natives = job.natives.len();
            // Whatever fails is tried again by the next scan.
            let _ = job.scan();
            if job.is_on_disk && (interval.is_zero() || job.natives.len() > natives) {
                job.swap_out();
            }
            (scanned, interval) = (
                Instant::now(),
                (2 * interval).clamp(POLL_INTERVAL, SCAN_INTERVAL_MAX),
            );
        }
        command = commands.recv_timeout(POLL_INTERVAL).ok();
    }
}

impl Job<'_> {
    fn freeze(&mut self, holder: Holder, to_disk: bool) -> Result<Frozen, FreezeError> {
        if native::has_ended(self.root) {
            return Err(FreezeError::NoProcess);
        }

        for attempt in 1.. {
            match self.scan() {
                // The queue may preempt a job that has not executed its program yet.
                Ok(()) if holder == Holder::Queue || self.summary().processes > 0 => break,
                _ if attempt < ATTEMPTS_MAX => std::thread::sleep(POLL_INTERVAL),
                Ok(()) => return Err(FreezeError::NoProgram),
                Err(why) => return Err(why),
            }
        }

        self.holders.insert(holder);
        self.is_on_disk |= to_disk;
        Ok(if to_disk { self.swap_out() } else { self.summary() })
    }

    /// Stops the job's processes that are still running. Parents are stopped first, because a parent in
    /// `vfork` cannot stop while its child is stopped.
    fn scan(&mut self) -> Result<(), FreezeError> {
        let guests = self.freezer.cluster.guests();
        let mut roots = vec![self.root];
        // The job's orphans are no longer descendants.
        roots.extend(
            guests
                .iter()
                .filter(|guest| guest.job == self.root)
                .map(|guest| guest.pid),
        );
        roots.extend(self.natives.keys());
        roots.extend(
            self.guests
                .drain(..)
                .filter(|pid| guests.iter().any(|guest| guest.pid == *pid)),
        );

        let (mut members, mut result) = (HashSet::new(), Ok(()));
        ProcessTree::LIVE.walk(&roots, |pid, _| {
            let is_foreign = self
                .freezer
                .frozen
                .job_of(pid)
                .is_some_and(|root| root != self.root);
            if is_foreign || pid == Pid::current() || native::has_ended(pid) {
                return false;
            }

            members.insert(pid);
            if guests.iter().any(|guest| guest.pid == pid) {
                self.guests.push(pid);
            } else if !self.natives.contains_key(&pid) && !native::is_afield(pid) {
                match Native::stop(pid) {
                    // It has just become a deputy.
                    Ok(process) if native::is_afield(pid) => drop(process.resume()),
                    Ok(process) => drop(self.natives.insert(pid, process)),
                    Err(why) => {
                        result = Err(self.blame(pid, why));
                        return false;
                    }
                }
            }
            true
        });

        if let Some(entry) = self.freezer.frozen.jobs.lock().get_mut(&self.root) {
            entry.members = members;
        }
        self.freezer.cluster.pause(self.id, &self.guests);
        result
    }

    fn swap_out(&mut self) -> Frozen {
        let (
            Freezer {
                cluster, directory, ..
            },
            mut frozen,
        ) = (self.freezer, self.summary());
        let natives = self
            .natives
            .iter_mut()
            .map(|(&pid, process)| (pid, process.swap_out(&**cluster, directory)));
        for (pid, result) in natives.chain(
            self.guests
                .iter()
                .map(|&pid| (pid, cluster.swap_out(pid).map_err(FreezeError::Cluster))),
        ) {
            match result {
                Ok(bytes) => frozen.bytes += bytes,
                Err(why) => frozen.resident.push((pid, why.to_string())),
            }
        }
        frozen
    }

    fn thaw(&mut self) -> Result<(), FreezeError> {
        let (cluster, mut result) = (&self.freezer.cluster, Ok(()));
        for &pid in self.guests.iter().filter(|_| self.is_on_disk) {
            result = result.and(
                cluster
                    .swap_in(pid)
                    .map_err(|why| self.blame(pid, FreezeError::Cluster(why))),
            );
        }
        for (pid, process) in std::mem::take(&mut self.natives) {
            result = result.and(process.resume().map_err(|why| self.blame(pid, why)));
        }
        cluster.unpause(self.id);
        self.freezer.frozen.jobs.lock().remove(&self.root);
        result
    }

    fn summary(&self) -> Frozen {
        Frozen {
            processes: self.natives.len() + self.guests.len(),
            ..Frozen::default()
        }
    }

    fn blame(&self, pid: Pid, why: FreezeError) -> FreezeError {
        match pid == self.root {
            true => why,
            false => FreezeError::Descendant(pid, Box::new(why)),
        }
    }
}
