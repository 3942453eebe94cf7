//! Brings jobs home that mostly wait for home.
//!
//! A thread follows each job on a distant node: how often it waits for home, which is [counted](super::trips) anyway, and how much it computes. [`Homeward`] says when the job would be done sooner at home.
//! Then those of its processes come home that make others ([`makers`]), the one that waits most first. A program that makes no others stays until it ends: it may have noted things that differ at home, such as
//! device numbers. Programs that the job executes later begin at home, and a [guardian](super::guardian) sends those to the node that compute for long. Programs of [spread](super::spread) jobs are followed as well;
//! they have a supervisor already.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use afield_coordination::events;
use afield_sched::{Burden, Done, Homeward, Loss, Program, Starts};

use super::deputies::DeputyEntry;
use super::explain::Job;
use super::guardian::Guardian;
use super::migration::{Patience, Watcher, Why};
use super::session::Session;
use super::spread::Supervisor;
use super::trips::{Cause, Count};
use super::{Agent, listener, lock};
use crate::place::Place;
use crate::ptrace_scope::Scope;
use crate::starts;

/// Between two looks at a job that waits.
const LOOK_FIRST: Duration = Duration::from_millis(100);

/// Between two looks at a job that computes.
const LOOK_LAST: Duration = Duration::from_secs(1);

/// Threads that wake one after the other until a ping is answered. On a busy machine each waits for a CPU.
const WAKES: u32 = 4;

/// Bytes per second that a link is taken to carry until more have gone over it.
const RATE_MIN: f64 = 12.5e6;

/// A guest that has had this part of a CPU computes.
const COMPUTING_PART: f64 = 0.5;

/// Round trips until most short programs have ended whose parent has come home.
const SHORT_TRIPS: u32 = 16;

/// After this time the shortest round trip is that of the network, however busy the machines are.
const SURE_AFTER: Duration = Duration::from_secs(1);

/// A program that has made so many processes is taken to make more, as shells do. Others start a single helper, for example to compress their output.
const MADE_MIN: u32 = 2;

/// A job, and where its user wants it to compute.
pub(super) struct Sent {
    pub(super) job: Arc<Job>,
    pub(super) place: Place,
    pub(super) name: String,
    /// By which the next such job is known, if that may begin at home.
    pub(super) program: Option<Program>,
    pub(super) environment: Vec<Vec<u8>>,
    /// How often it has come home before.
    pub(super) returns: u32,
    /// The parent of its first process, if that supervises what comes home.
    pub(super) guardian: Option<Guardian>,
}

impl Agent {
    /// Follows a job that has begun on a node, until nothing of it is there.
    pub(super) fn follow(self: &Arc<Self>, session: &Arc<Session>, sent: Sent) {
        let may_come = match Scope::here() {
            Scope::All => true,
            Scope::Descendants => sent.guardian.is_some() || self.supervisor_of(&sent.job).is_some(),
            Scope::Nobody => false,
        };
        if matches!(sent.place, Place::Embedded) || !may_come {
            return;
        }
        let (agent, session) = (Arc::clone(self), Arc::clone(session));
        let work = move || Follower::new(&agent, &session, sent).follow();
        let started = std::thread::Builder::new()
            .name("returning".to_owned())
            .stack_size(listener::STACK_BYTES)
            .spawn(work);
        if let Err(error) = started {
            tracing::debug!("cannot monitor a job: {error}");
        }
    }

    /// Who chooses where a job's programs compute at home, if its own parent does not.
    fn supervisor_of(&self, job: &Job) -> Option<Arc<Supervisor>> {
        job.supervisor.clone().or_else(|| self.supervisor_above(job.pid))
    }
}

/// Round trips of a job since it began.
#[derive(Debug, Default)]
struct Trips {
    /// What was counted last.
    last: Done,
    home: u64,
    lack: u64,
}

impl Trips {
    /// Adds what is new in this count. It may be lower than the last one: a guest that goes to another node takes its part along, and one that ends meanwhile is counted twice.
    fn add(&mut self, counted: Done) -> Done {
        let last = std::mem::replace(&mut self.last, counted);
        self.home += counted.home_trips.saturating_sub(last.home_trips);
        self.lack += counted.lack_trips.saturating_sub(last.lack_trips);
        Done {
            home_trips: self.home,
            lack_trips: self.lack,
            cpu: counted.cpu,
        }
    }
}

struct Follower<'a> {
    agent: &'a Arc<Agent>,
    session: &'a Arc<Session>,
    sent: Sent,
    began: Instant,
    homeward: Homeward,
    /// CPU time of each guest, and when that was.
    uses: (Duration, HashMap<u32, Duration>),
    trips: Trips,
    /// The most bytes per second that were seen on the link.
    rate: f64,
    /// When the link was looked at last, and how many bytes it had carried by then.
    carried: (Duration, u64),
    /// How long this thread waits for a CPU after it has slept.
    late: Duration,
    /// The longest round trip that was seen. How busy the machine is at the job's end does not say what the job has lost.
    round_trip_max: Duration,
    /// Its first process has ended or left the node.
    has_left: bool,
}

impl<'a> Follower<'a> {
    fn new(agent: &'a Arc<Agent>, session: &'a Arc<Session>, sent: Sent) -> Self {
        Self {
            agent,
            session,
            homeward: Homeward::new(Duration::ZERO, sent.returns),
            sent,
            began: Instant::now(),
            uses: Default::default(),
            trips: Trips::default(),
            rate: RATE_MIN,
            carried: Default::default(),
            late: Duration::ZERO,
            round_trip_max: Duration::ZERO,
            has_left: false,
        }
    }

    fn follow(mut self) {
        let mut pause = LOOK_FIRST;
        self.sent.job.follow();
        loop {
            let slept = Instant::now();
            std::thread::park_timeout(pause);
            self.late = (self.late + slept.elapsed().saturating_sub(pause)) / 2;
            let guests = self.guests();
            if self.session.is_over() {
                return;
            }
            let Some(round_trip) = self.look_at_link() else {
                return;
            };
            self.round_trip_max = self.round_trip_max.max(round_trip);
            let now = self.began.elapsed();
            let mut done = self.trips.add(self.sent.job.done(&guests));
            pause = match self.homeward.may_wait(now, &done, round_trip) {
                true => LOOK_FIRST,
                false => (pause * 2).min(LOOK_LAST),
            };
            let mut burden = Burden {
                processes: guests.len() as u32,
                memory: 0,
                rate: self.rate,
            };
            let mut computing = Vec::new();
            let leaves = !self.has_left && !self.has_first();
            if !guests.is_empty() && (leaves || pause == LOOK_FIRST) {
                (burden.memory, computing) = self.look_at_guests(&guests, &mut done);
            }
            if leaves {
                self.has_left = true;
                self.note_loss(&done, now);
            }
            if guests.is_empty() {
                return;
            }
            let Some(loss) = self.homeward.look(now, done, round_trip, &burden) else {
                continue;
            };
            let mut coming = makers(&guests);
            coming.retain(|guest| !computing.contains(&guest.pid));
            if coming.is_empty() {
                self.homeward.stayed(now, done);
                continue;
            }
            let (job, name) = (self.sent.job.pid, self.sent.name.clone());
            tracing::info!(
                job,
                "it has waited {} times for home in {:?}",
                loss.trips,
                loss.time
            );
            match self.bring(coming, loss, round_trip) {
                Ok(()) => tracing::info!(job, "it has come home after {:?}", self.began.elapsed() - now),
                Err(why) => tracing::info!(job, "it stays on {name}: {why}"),
            }
            // The time that the move takes is not the job's.
            if !self.has_left && !self.has_first() {
                self.has_left = true;
                self.note_loss(&done, now);
            }
            self.homeward.returned(self.began.elapsed(), done);
        }
    }

    /// Whether the job's first process is on the node.
    fn has_first(&self) -> bool {
        let first = self.session.deputy(self.sent.job.pid);
        first.is_some_and(|first| Arc::ptr_eq(&first.job_record, &self.sent.job))
    }

    /// The next such job begins at home if this one has been on the node in vain.
    fn note_loss(&self, done: &Done, time: Duration) {
        let lost = done.lost(time, self.round_trip_max);
        let (Some(program), Some(lost)) = (&self.sent.program, lost) else {
            return;
        };
        let (job, name) = (self.sent.job.pid, &self.sent.name);
        let note = |starts: &mut Starts| starts.note(program, name, lost);
        if let Err(error) = starts::change(&self.agent.options.profiles, note) {
            tracing::info!(job, "the next similar job also starts on {name}: {error}");
            return;
        }
        let seconds = lost.as_secs_f64();
        let text =
            format!("the next similar job starts at home: this one waited for home for {seconds:.1} s");
        self.agent.journal.record(events::Kind::Move, job, text);
    }

    /// The job's processes on the node that may come home.
    fn guests(&self) -> Vec<Arc<DeputyEntry>> {
        let mut guests = self.session.all_deputies();
        guests.retain(|guest| {
            let status = lock(&guest.status);
            Arc::ptr_eq(&guest.job_record, &self.sent.job) && !status.hidden && !status.stays
        });
        guests
    }

    /// The link's round trip as it is now, which also says how busy the machines are. Zero if it is not known yet, and `None` if the link has none.
    fn look_at_link(&mut self) -> Option<Duration> {
        let status = self.session.writer.status()?;
        let now = self.began.elapsed();
        let bytes = status.traffic.bytes_in + status.traffic.bytes_out;
        let (before, bytes_before) = std::mem::replace(&mut self.carried, (now, bytes));
        let seconds = (now - before).as_secs_f64().max(0.01);
        if bytes_before > 0 {
            self.rate = self.rate.max((bytes - bytes_before) as f64 / seconds);
        }
        let (now, least) = status.round_trip.unwrap_or_default();
        let least = least.saturating_sub(self.late * WAKES);
        // The first round trips may only seem long.
        let is_sure = self.began.elapsed() > SURE_AFTER || least > 2 * Homeward::ROUND_TRIP_MIN;
        Some(match least >= Homeward::ROUND_TRIP_MIN && is_sure {
            true => now,
            false => least.min(Homeward::ROUND_TRIP_MIN / 2),
        })
    }

    /// Adds the CPU time of running guests. Gives the bytes of their memory, and the pids of those that compute now.
    fn look_at_guests(&mut self, guests: &[Arc<DeputyEntry>], done: &mut Done) -> (u64, Vec<u32>) {
        // The next time, if there is no answer.
        let mut uses = self.session.node.uses().unwrap_or_default();
        uses.retain(|one| guests.iter().any(|guest| guest.pid == one.pid));
        let now = self.began.elapsed();
        let cpu = |one: &afield_link::control::GuestUse| (one.pid, Duration::from_nanos(one.cpu_ns));
        let used: HashMap<u32, Duration> = uses.iter().map(cpu).collect();
        done.cpu = used.values().copied().fold(done.cpu, Duration::saturating_add);
        let (then, before) = std::mem::replace(&mut self.uses, (now, used));
        let computes = |(pid, cpu): (&u32, &Duration)| {
            let since = cpu.saturating_sub(before.get(pid).copied().unwrap_or_default());
            (since > (now - then).mul_f64(COMPUTING_PART)).then_some(*pid)
        };
        let computing = self.uses.1.iter().filter_map(computes).collect();
        let resident = uses.iter().map(|one| one.resident);
        (resident.fold(0, u64::saturating_add), computing)
    }

    /// Brings these processes of the job home.
    fn bring(
        &mut self,
        mut guests: Vec<Arc<DeputyEntry>>,
        loss: Loss,
        round_trip: Duration,
    ) -> Result<(), String> {
        if self.sent.guardian.is_none() && self.agent.supervisor_of(&self.sent.job).is_none() {
            let place = (&self.sent.place, self.sent.name.as_str());
            let started = self.agent.start_guardian(place, &self.sent.environment);
            self.sent.guardian = Some(started.map_err(|error| error.to_string())?);
        }
        let supervisor = self.sent.job.supervisor.as_ref();
        let trips = |guest: &Arc<DeputyEntry>| {
            let causes = lock(&guest.tally).by_cause();
            causes.into_iter().fold(Count::default(), Count::and).trips
        };
        guests.sort_by_cached_key(|guest| std::cmp::Reverse(trips(guest)));
        let mut left = Vec::new();
        for (index, guest) in guests.iter().enumerate() {
            if index == 1 {
                std::thread::sleep(round_trip * SHORT_TRIPS);
            }
            // It has ended, or has come with one with which it shares memory.
            if !self.session.deputies.contains(guest) {
                continue;
            }
            let mut watcher = |progress| {
                tracing::debug!(pid = guest.pid, "{progress:?}");
                Ok(())
            };
            let why = Why::Waits(loss, self.sent.guardian.as_ref());
            let how: (_, &mut Watcher<'_>) = (Patience::for_each(), &mut watcher);
            let brought = self.agent.bring_home(guest.pid, why, how);
            match (brought, supervisor) {
                (Ok(_), Some(supervisor)) => supervisor.tell_returned(guest.pid),
                (Err(why), _) if self.session.deputies.contains(guest) => {
                    left.push(format!("process {}: {why}", guest.pid));
                }
                _ => {}
            }
        }
        match left.is_empty() {
            true => Ok(()),
            false => Err(left.join("; ")),
        }
    }
}

/// The guests that make one process after another, and their ancestors.
fn makers(guests: &[Arc<DeputyEntry>]) -> Vec<Arc<DeputyEntry>> {
    let makes = |guest: &&Arc<DeputyEntry>| lock(&guest.status).made >= MADE_MIN;
    let mut makers: Vec<_> = guests.iter().filter(makes).cloned().collect();
    let mut index = 0;
    while let Some(maker) = makers.get(index) {
        let parent = guests.iter().find(|guest| Some(guest.pid) == maker.parent);
        if let Some(parent) = parent.filter(|parent| makers.iter().all(|other| other.pid != parent.pid)) {
            makers.push(Arc::clone(parent));
        }
        index += 1;
    }
    makers
}

impl Job {
    /// What all of its processes have done. The CPU time is only that of those that have ended.
    fn done(&self, guests: &[Arc<DeputyEntry>]) -> Done {
        let (mut by_cause, cpu) = self.left();
        for guest in guests {
            for (sum, count) in by_cause.iter_mut().zip(lock(&guest.tally).by_cause()) {
                *sum = sum.and(count);
            }
        }
        let trips = |wanted: &[Cause]| {
            let causes = Cause::ALL.iter().zip(&by_cause);
            let wanted = causes.filter(|(cause, _)| wanted.contains(cause));
            wanted.map(|(_, count)| count.trips).sum()
        };
        Done {
            home_trips: trips(&[Cause::Change, Cause::HomeCall]),
            lack_trips: trips(&[Cause::Miss, Cause::Revalidation]),
            cpu,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::net::UnixStream;

    use super::*;
    use crate::channel::Incoming;

    #[test]
    fn a_count_that_becomes_lower_takes_nothing_away() {
        let counted = |home_trips, lack_trips| Done {
            home_trips,
            lack_trips,
            cpu: Duration::ZERO,
        };
        let mut trips = Trips::default();
        assert_eq!(trips.add(counted(10, 4)), counted(10, 4));
        assert_eq!(trips.add(counted(3, 5)), counted(10, 5));
        assert_eq!(trips.add(counted(5, 5)), counted(12, 5));
    }

    #[test]
    fn makers_come_with_their_ancestors() {
        let job = Job::new(1, None);
        let guest = |pid, parent, made| {
            let (channel, _) = UnixStream::pair().unwrap();
            let guest = DeputyEntry::new(pid, Arc::clone(&job), parent, channel.into(), Incoming::default());
            lock(&guest.status).made = made;
            Arc::new(guest)
        };
        let guests = [
            guest(1, None, 1),
            guest(2, Some(1), MADE_MIN),
            guest(3, Some(2), 0),
            guest(4, Some(1), MADE_MIN - 1),
        ];
        let pids: Vec<u32> = makers(&guests).iter().map(|guest| guest.pid).collect();
        assert_eq!(pids, [2, 1]);
        assert!(makers(&guests[2..]).is_empty());
    }
}
