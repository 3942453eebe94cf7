//! Tracks a job's running programs and schedules the sampling of their resource usage.
//!
//! Most programs exit within milliseconds, so sampling begins only once a program has run for
//! [`SAMPLE_INTERVAL_MIN`].

use std::collections::{BTreeSet, HashMap};
use std::io;
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::time::{Duration, Instant};

use afield_linux::Pid;
use afield_sched::Ticket;
use rustix::event::{Timespec, epoll};

use crate::caller::{self, Usage};
use crate::workers::Counters;

/// Maximum number of a job's running programs that afield tracks. Further programs run at home, and their
/// resource usage is not recorded.
const PROGRAMS_MAX: usize = 16 << 10;

/// Delay before a program's resource usage is first sampled. The interval then doubles with each sample.
const SAMPLE_INTERVAL_MIN: Duration = Duration::from_millis(25);

/// Maximum interval between samples of a program's resource usage.
const SAMPLE_INTERVAL_MAX: Duration = Duration::from_secs(2);

/// Maximum interval between samples of a worker.
const WORKER_INTERVAL_MAX: Duration = Duration::from_millis(500);

/// Maximum number of program exits collected by one `epoll_wait` call.
const EXIT_BATCH: usize = 64;

/// Maximum number of ancestors to examine when looking for the program that started a process. Checking only
/// the parent is not enough, because the parent may be a subshell.
const ANCESTORS_MAX: usize = 4;

/// How the supervisor came to track a process.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Tracking {
    /// It has executed a program at home.
    Program,
    /// It was [found](crate::workers), and has hardly computed.
    Child,
    /// It was found, and has computed.
    Worker,
}

/// A record of one of a job's running programs, including its machine and resource usage.
#[derive(Debug)]
pub struct Running {
    pub role: Tracking,
    pub counters: Counters,
    /// The id by which the job's scheduler knows this program.
    pub ticket: Ticket,
    /// The index of the program's node, or `None` for home.
    pub node: Option<usize>,
    /// CPU time that the process used before executing this program.
    pub before: Duration,
    /// The program's resource usage at the last sample.
    pub used: Usage,
    /// Whether the program's resource usage has been sampled at least once.
    pub is_sampled: bool,
    pub started: Instant,
    /// The process's CPU time when it first asked at the [gate](crate::surplus::GATE).
    pub cpu_at_gate: Option<Duration>,
    next_sample: Instant,
    /// A pidfd that reports the process's exit.
    pub pidfd: OwnedFd,
}

/// The job's running programs, by pid.
#[derive(Debug)]
pub struct RunningPrograms {
    running: HashMap<Pid, Running>,
    schedule: BTreeSet<(Instant, Pid)>,
    /// An epoll instance that holds each program's pidfd until the program's resource usage is first sampled.
    /// The event loop normally does not block on this instance, so short programs cause no wakeup when they
    /// exit.
    unsampled_epoll: OwnedFd,
}

impl RunningPrograms {
    /// Creates an empty table of running programs.
    pub fn new() -> io::Result<Self> {
        Ok(Self {
            running: HashMap::new(),
            schedule: BTreeSet::new(),
            unsampled_epoll: epoll::create(epoll::CreateFlags::CLOEXEC)?,
        })
    }

    /// Returns the epoll descriptor that watches for the exits of recently started programs. The caller must
    /// not close it.
    pub fn descriptor(&self) -> BorrowedFd<'_> {
        self.unsampled_epoll.as_fd()
    }

    /// Returns whether the table of running programs is below its size limit.
    pub fn has_capacity(&self) -> bool {
        self.running.len() < PROGRAMS_MAX
    }

    /// Returns whether another worker leaves enough descriptors and table entries for placing programs.
    pub fn has_room_for_worker(&self) -> bool {
        let (descriptors, _) = afield_home_sys::process::limit(libc::RLIMIT_NOFILE);
        self.running.len() < PROGRAMS_MAX.min(descriptors as usize) / 4 * 3
    }

    pub fn is_empty(&self) -> bool {
        self.running.is_empty()
    }

    pub fn at_home(&self) -> impl Iterator<Item = (Pid, &Running)> {
        let all = self.running.iter().map(|(process, running)| (*process, running));
        all.filter(|(_, running)| running.node.is_none())
    }

    /// Returns the node of each process that is not at home.
    pub fn nodes(&self) -> impl Iterator<Item = usize> {
        self.running.values().filter_map(|running| running.node)
    }

    pub fn workers(&self) -> impl Iterator<Item = &Running> {
        self.running
            .values()
            .filter(|running| running.role == Tracking::Worker)
    }

    /// Returns the processes at home that have lived long enough to be sampled.
    pub fn sampled_here(&self) -> Vec<Pid> {
        let here = self
            .running
            .iter()
            .filter(|(_, running)| running.is_sampled && running.node.is_none());
        here.map(|(process, _)| *process).collect()
    }

    /// Adds the program that `process` executes to the job's table of running programs. `end` is the
    /// process's pidfd.
    pub fn begin(
        &mut self,
        process: Pid,
        ticket: Ticket,
        node: Option<usize>,
        before: Duration,
        end: OwnedFd,
    ) -> io::Result<&mut Running> {
        let data = epoll::EventData::new_u64(process.into());
        epoll::add(&self.unsampled_epoll, &end, data, epoll::EventFlags::IN)?;
        let started = Instant::now();
        let next_poll = started + SAMPLE_INTERVAL_MIN;
        self.schedule.insert((next_poll, process));
        let running = Running {
            role: Tracking::Program,
            counters: Counters::default(),
            ticket,
            node,
            before,
            used: Usage::default(),
            is_sampled: false,
            started,
            cpu_at_gate: None,
            next_sample: next_poll,
            pidfd: end,
        };
        Ok(self.running.entry(process).insert_entry(running).into_mut())
    }

    /// Returns the program that `process` is running.
    pub fn get(&self, process: Pid) -> Option<&Running> {
        self.running.get(&process)
    }

    /// Finds the nearest ancestor of `process` among the job's tracked programs, and returns the scheduler's
    /// id for that ancestor.
    pub fn ancestor_of(&self, process: Pid) -> Option<Ticket> {
        let mut ancestor = process;
        for _ in 0..ANCESTORS_MAX {
            ancestor = caller::parent(ancestor)?;
            if let Some(running) = self
                .get(ancestor)
                .filter(|running| running.role != Tracking::Child)
            {
                return Some(running.ticket);
            }
        }
        None
    }

    /// Returns a mutable reference to the program that `process` is running.
    pub fn get_mut(&mut self, process: Pid) -> Option<&mut Running> {
        self.running.get_mut(&process)
    }

    /// Returns the pid of the running program to which the job's scheduler gave the id `ticket`.
    pub fn process_of(&self, ticket: Ticket) -> Option<Pid> {
        let mut all = self.running.iter();
        all.find(|(_, running)| running.ticket == ticket)
            .map(|(process, _)| *process)
    }

    /// Stops tracking the program in `process` and returns its record.
    pub fn take(&mut self, process: Pid) -> Option<Running> {
        let running = self.running.remove(&process)?;
        self.schedule.remove(&(running.next_sample, process));
        Some(running)
    }

    /// Counts the job's programs at home that have used measurable CPU time. The others are left out because
    /// they mostly wait for other processes.
    pub fn computing_here(&self) -> usize {
        let computes = |running: &&Running| running.node.is_none() && !running.used.cpu.is_zero();
        self.running.values().filter(computes).count()
    }

    /// Returns the processes that exited before their resource usage was first sampled.
    pub fn exited_unsampled(&self) -> Vec<Pid> {
        let mut events = [const { MaybeUninit::<epoll::Event>::uninit() }; EXIT_BATCH];
        let now = Timespec {
            tv_sec: 0,
            tv_nsec: 0,
        };
        // Any further exits are collected by the next call.
        match epoll::wait(&self.unsampled_epoll, &mut events[..], Some(&now)) {
            Ok((ended, _)) => ended
                .iter()
                .map(|event| Pid::new(event.data.u64() as u32))
                .collect(),
            Err(_) => Vec::new(),
        }
    }

    /// Returns whether any program is running on a node.
    pub fn any_remote(&self) -> bool {
        self.running.values().any(|running| running.node.is_some())
    }

    /// Returns whether a program runs on the node with this index.
    pub fn any_on(&self, node: usize) -> bool {
        self.running.values().any(|running| running.node == Some(node))
    }

    /// Returns the next time at which a program's resource usage must be sampled.
    pub fn next_sample(&self) -> Option<Instant> {
        self.schedule.first().map(|(at, _)| *at)
    }

    /// Returns a process whose resource usage is due to be sampled, and schedules its next sample.
    pub fn due(&mut self, now: Instant) -> Option<Pid> {
        let (at, process) = self.schedule.first().copied().filter(|(at, _)| *at <= now)?;
        self.schedule.remove(&(at, process));
        if let Some(running) = self.running.get_mut(&process) {
            let interval_max = match running.role {
                Tracking::Worker => WORKER_INTERVAL_MAX,
                Tracking::Program | Tracking::Child => SAMPLE_INTERVAL_MAX,
            };
            // A node reports on its guests. Their samples here only begin again when they come home.
            let interval_min = match running.node {
                Some(_) if running.role == Tracking::Program => WORKER_INTERVAL_MAX,
                _ => SAMPLE_INTERVAL_MIN,
            };
            running.next_sample = now + running.started.elapsed().clamp(interval_min, interval_max);
            self.schedule.insert((running.next_sample, process));
        }
        Some(process)
    }

    /// Marks the program in `process` as long-running. Its pidfd moves to `epoll`, so that its exit wakes the
    /// event loop. Returns `false` if the program is unknown or already marked.
    pub fn mark_long_running(&mut self, process: Pid, epoll: impl AsFd) -> bool {
        let Some(running) = self.running.get_mut(&process) else {
            return false;
        };
        if std::mem::replace(&mut running.is_sampled, true) {
            return false;
        }
        let data = epoll::EventData::new_u64(process.into());
        let _ = epoll::delete(&self.unsampled_epoll, &running.pidfd);
        // If this fails, the program's end is noticed only if its process calls `execve` again.
        let _ = epoll::add(epoll, &running.pidfd, data, epoll::EventFlags::IN);
        true
    }
}
