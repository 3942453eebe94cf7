//! Decides when the queued jobs of a snapshot start.
//!
//! All keepers of a home form one queue. Each publishes its [`Share`], and they decide in turns. Jobs start strictly in order, so a job that needs
//! many GPUs is not starved. A job counts as one CPU, and one without devices also needs a CPU that is measured as idle, since it may have many threads.

use std::cmp::Reverse;
use std::fs::File;
use std::time::Duration;

use afield_link::devices::{Inventory, Occupancy};
use afield_linux::machine::{CpuTimes, Cpus};
use afield_snapshot::Id;
use afield_snapshot::jobs::Job;
use serde::{Deserialize, Serialize};

use crate::store::{self, Snapshot};
use crate::{About, Error, Result, log};

/// The time over which idle CPUs are measured.
const SAMPLE_TIME: Duration = Duration::from_secs(1);

/// A job's place in the queue. The least starts first.
type Rank = (Reverse<i32>, i64, Id);

fn rank(job: &Job) -> Rank {
    (Reverse(job.priority.unwrap_or(0)), job.submitted_ns, job.id)
}

/// The contents of a snapshot's file `share`.
#[derive(Debug, Default, Clone, PartialEq, Serialize, Deserialize)]
struct Share {
    next: Option<Rank>,
    running: usize,
    units: Vec<String>,
}

/// The devices that a job has to itself: their names, and the hardware behind them.
#[derive(Debug, Default)]
pub struct Turn {
    pub devices: Vec<String>,
    pub units: Vec<String>,
}

pub struct Queue<'a> {
    snapshot: &'a Snapshot,
    file: File,
    published: Share,
    sample: Option<CpuTimes>,
    /// The CPUs that were idle in the last sample, less the jobs that have started since.
    idle: u32,
    /// Listing the devices takes too long for each check of the queue.
    inventory: Option<(Id, Inventory)>,
}

impl<'a> Queue<'a> {
    pub fn new(snapshot: &'a Snapshot) -> Result<Self> {
        let path = snapshot.path("share");
        let file = store::open_plain(&path)?;
        log::overwrite(&file, &Share::default()).at(&path)?;
        Ok(Self {
            snapshot,
            file,
            published: Share::default(),
            sample: CpuTimes::now(),
            idle: 0,
            inventory: None,
        })
    }

    pub fn note_end(&mut self) {
        self.idle += 1;
    }

    /// Returns the `waiting` jobs that start now, or never can. This snapshot has so many `running` ones, with these `units`.
    pub fn take_turns(
        &mut self,
        mut waiting: Vec<Job>,
        running: usize,
        units: Vec<String>,
    ) -> Result<Vec<(Id, Result<Turn>)>> {
        let mut own = Share {
            next: None,
            running,
            units,
        };
        let mut turns = Vec::new();
        if waiting.is_empty() && own == self.published {
            return Ok(turns);
        }

        let _turn = store::lock(&self.snapshot.store.directory().join("queue.lock"))?;
        let others = self.others()?;
        self.measure();
        waiting.sort_by_key(rank);
        for job in &waiting {
            let is_next = others.next.is_none_or(|other| rank(job) < other);
            let turn = is_next.then(|| self.turn(job.id, &own, &others).transpose());
            let Some(turn) = turn.flatten() else {
                own.next = Some(rank(job));
                break;
            };

            if let Ok(turn) = &turn {
                own.running += 1;
                own.units.extend_from_slice(&turn.units);
                self.idle = self.idle.saturating_sub(1);
            }
            turns.push((job.id, turn));
        }

        // The jobs must start even so, or they would lose their turns.
        match log::overwrite(&self.file, &own) {
            Ok(()) => self.published = own,
            Err(error) => tracing::warn!("cannot publish the queue: {error}"),
        }
        Ok(turns)
    }

    /// Adds up the shares of the other keepers.
    fn others(&self) -> Result<Share> {
        let mut all = Share::default();
        for other in self.snapshot.store.snapshots()? {
            if other.id != self.snapshot.id
                && other.has_keeper().is_ok_and(|is_there| is_there)
                && let Some(share) = log::read_only_record::<Share>(&other.path("share"))
            {
                all.next = all.next.into_iter().chain(share.next).min();
                all.running += share.running;
                all.units.extend(share.units);
            }
        }
        Ok(all)
    }

    fn measure(&mut self) {
        match (self.sample, CpuTimes::now()) {
            (Some(old), Some(new)) if new.at - old.at < SAMPLE_TIME => return,
            (Some(old), Some(new)) => {
                let (cpus, busy) = (
                    Cpus::now(),
                    new.busy
                        .saturating_sub(old.busy)
                        .div_duration_f64(new.at - old.at),
                );
                self.idle = (f64::from(cpus.whole()) - cpus.taken_by(busy)).round() as u32;
                self.sample = Some(new);
            }
            // Only the number of jobs limits them then.
            _ => self.idle = u32::MAX / 2,
        }
        self.inventory = None;
    }

    /// Returns `None` if the job has to wait.
    fn turn(&mut self, job: Id, own: &Share, others: &Share) -> Result<Option<Turn>> {
        let launch = self.snapshot.launch(job)?;
        let (limits, lender) = self.snapshot.store.terms(&launch)?;
        let (running, cpus) = (own.running + others.running, Cpus::now().whole());
        if running >= limits.cpus.map_or(cpus, |limit| limit.min(cpus)) as usize {
            return Ok(None);
        }
        if launch.devices.is_empty() {
            // One job always runs, however busy others keep the machine.
            return Ok((running == 0 || self.idle > 0).then(Turn::default));
        }

        let known = self.inventory.take().filter(|(other, _)| *other == job);
        let (_, inventory) = self
            .inventory
            .insert(known.unwrap_or_else(|| (job, lender.inventory(&launch.devices.names))));
        let mut inventory = inventory.clone();
        inventory.reserve(&own.units);
        inventory.reserve(&others.units);

        let chosen = inventory.select(&launch.devices).map_err(Error::Refused)?;
        Ok(chosen
            .iter()
            .all(|it| it.occupancy == Occupancy::Free)
            .then(|| Turn {
                devices: chosen.iter().map(|it| it.name.clone()).collect(),
                units: chosen.iter().flat_map(|it| it.units.clone()).collect(),
            }))
    }
}
