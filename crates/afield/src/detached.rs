//! Finds the user's detached jobs, and reaches their nodes.

use std::collections::HashMap;
use std::ffi::OsString;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use afield_link::wall_clock::now_ms;
use afield_patterns::{Effect, Patterns};
use afield_proto::place::{NamedNode, Place};
use afield_snapshot::Id;
use afield_snapshot::jobs::{End, JobState, SnapshotState, Status};
use afield_submissions::client::{Client, Patience};
use afield_submissions::contact::NOTABLE_WAIT_MS;
use afield_submissions::records::{Node, Records};
use afield_text::{printable, shell_word, shown_path};

use crate::config::Settings;
use crate::failure::{EXIT_INTERNAL, Failure};
use crate::output::clock;

/// Separates a job's name from the number of later jobs that have taken it.
pub const OLDER: char = '~';

/// How long a listing waits for a node.
pub const LISTING_TIME_MAX: Duration = Duration::from_secs(5);

own!(afield_submissions::Error);

pub fn records(settings: &Settings) -> Records {
    Records::new(&settings.state)
}

/// Returns the records of a saved node, if it has ever had a detached job.
pub fn records_of(settings: &Settings, node: &NamedNode) -> Option<Node> {
    let Place::Ssh(url, _) = &node.place else {
        return None;
    };
    Some(records(settings).node(&node.name, url)).filter(Node::exists)
}

pub fn client(settings: &Settings, node: &Node, patience: Patience) -> Client {
    let starter = ["agent", "contact"]
        .map(OsString::from)
        .into_iter()
        .chain(settings.options.path_arguments());
    Client::new(node.clone(), settings.runtime(), starter.collect(), patience)
}

/// Starts the contacts of the nodes with unfinished jobs.
pub fn resume(settings: &Settings) -> Result<(), Failure> {
    for node in records(settings).nodes()? {
        if node.is_active()? {
            client(settings, &node, Patience::Normal).start()?;
        }
    }
    Ok(())
}

/// Calls `work` for all items at once, and returns the results in order.
pub fn for_all<T: Sync, R: Send>(items: &[T], work: impl Fn(&T) -> R + Sync) -> Vec<R> {
    let work = &work;
    std::thread::scope(|scope| {
        let start = |item| {
            std::thread::Builder::new()
                .spawn_scoped(scope, move || work(item))
                .map_err(|_| item)
        };
        let threads = Vec::from_iter(items.iter().map(start));
        // A panic ends the process.
        threads
            .into_iter()
            .flat_map(|thread| thread.map_or_else(|item| Ok(work(item)), |it| it.join()))
            .collect()
    })
}

/// A detached job, as its node has last described it.
#[derive(Debug, Clone)]
pub struct Listed {
    /// With a suffix, if later jobs have taken the name.
    pub name: String,
    pub node: Node,
    pub snapshot: Arc<SnapshotState>,
    position: usize,
    /// The host name of the machine that had the job, if the node's present one does not.
    pub absent_from: Option<String>,
    /// Whether the node has not answered just now.
    pub is_stale: bool,
    /// The node's present time.
    now_ms: i64,
}

/// Lists all jobs in the order of their submission. With `patience`, the nodes with unfinished ones are asked.
pub fn list(settings: &Settings, patience: Option<Patience>) -> Result<Vec<Listed>, Failure> {
    let nodes = records(settings).nodes()?;
    let ask = |node: &Node| {
        let patience = patience.filter(|_| node.is_active().unwrap_or(true))?;
        Some(
            client(settings, node, patience)
                .status()
                .inspect_err(|error| tracing::debug!("{error}")),
        )
    };

    let mut jobs = Vec::new();
    for (node, answer) in nodes.iter().zip(for_all(&nodes, ask)) {
        let (known, is_stale) = (node.known(), matches!(answer, Some(Err(_))));
        let fresh: Option<Status> = answer.and_then(Result::ok);
        let present = known.status.snapshots.into_iter().map(|it| {
            (
                fresh
                    .as_ref()
                    .and_then(|all| all.snapshot(it.id))
                    .cloned()
                    .unwrap_or(it),
                None,
            )
        });
        for (snapshot, absent_from) in
            present.chain(known.absent.into_iter().map(|(it, machine)| (it, Some(machine))))
        {
            let snapshot = Arc::new(snapshot);
            jobs.extend(snapshot.jobs.iter().enumerate().map(|(position, state)| Listed {
                name: printable(&state.job.name).replace('/', "_"),
                node: node.clone(),
                snapshot: Arc::clone(&snapshot),
                position,
                absent_from: absent_from.clone(),
                is_stale,
                now_ms: fresh.as_ref().map_or_else(now_ms, |it| it.now_ms),
            }));
        }
    }

    jobs.sort_by_key(|it| it.state().job.submitted_ns);
    let mut later = HashMap::<String, usize>::new();
    for job in jobs.iter_mut().rev() {
        let count = later
            .entry(job.name.clone())
            .and_modify(|count| *count += 1)
            .or_default();
        if *count > 0 {
            job.name += &format!("{OLDER}{count}");
        }
    }
    Ok(jobs)
}

/// Returns the jobs that the `patterns` name. Each must name one. Wildcards do not match older jobs, unless the pattern has their suffix.
pub fn select(settings: &Settings, patterns: &[String]) -> Result<Vec<Listed>, Failure> {
    let matches = |pattern: &String, job: &Listed| {
        let patterns = Patterns::new([(Path::new(pattern), Effect::Include)]);
        pattern.contains(OLDER) == job.name.contains(OLDER)
            && patterns.selects(&patterns.enter(&patterns.top(), job.name.as_ref()))
    };
    let unmatched = |jobs: &[Listed]| {
        patterns
            .iter()
            .find(|it| !jobs.iter().any(|job| matches(it, job)))
    };

    let mut jobs = list(settings, None)?;
    // A submission that was killed may have started a job.
    if unmatched(&jobs).is_some() {
        jobs = list(settings, Some(Patience::Normal))?;
    }
    if let Some(pattern) = unmatched(&jobs) {
        bail!("no detached job is named {pattern} (see `afield ps`)");
    }
    jobs.retain(|job| patterns.iter().any(|it| matches(it, job)));
    Ok(jobs)
}

/// Groups jobs by `key`, in the order of each group's first.
pub fn group_by<K: PartialEq>(jobs: &[Listed], key: impl Fn(&Listed) -> K) -> Vec<Vec<Listed>> {
    let mut groups = Vec::<Vec<Listed>>::new();
    for job in jobs {
        match groups.iter_mut().find(|group| key(&group[0]) == key(job)) {
            Some(group) => group.push(job.clone()),
            None => groups.push(vec![job.clone()]),
        }
    }
    groups
}

pub fn by_node(jobs: &[Listed]) -> Vec<Vec<Listed>> {
    group_by(jobs, |it| it.node.url.clone())
}

pub fn by_snapshot(jobs: &[Listed]) -> Vec<Vec<Listed>> {
    group_by(jobs, |it| it.snapshot.id)
}

fn span(milliseconds: i64) -> String {
    clock(Duration::from_millis(milliseconds.max(0).unsigned_abs()))
}

impl Listed {
    pub fn state(&self) -> &JobState {
        &self.snapshot.jobs[self.position]
    }

    /// Returns the job's snapshot and the job, as the node knows them.
    pub fn key(&self) -> (Id, Id) {
        (self.snapshot.id, self.state().job.id)
    }

    pub fn word(&self) -> String {
        shell_word(self.name.as_ref())
    }

    /// Returns the job as `status` describes it.
    pub fn in_status(&self, status: &Status) -> Result<Self, Failure> {
        let (snapshot, job) = self.key();
        let found = status
            .snapshot(snapshot)
            .and_then(|it| Some((it, it.jobs.iter().position(|it| it.job.id == job)?)));
        let (snapshot, position) = found.ok_or_else(|| {
            let former = self.absent_from.as_ref().filter(|it| **it != status.machine);
            failure!(
                "node {} does not have the job {}, {}; if it is gone for good, run `afield changes --job {} --discard --force`",
                self.node.name,
                self.name,
                former.map_or("so its files there were deleted".to_owned(), |it| format!(
                    "which is on the machine {it} and not on {}: give ssh that one's address as `HostName`, and run `afield agent stop`",
                    status.machine
                )),
                self.word()
            )
        })?;
        Ok(Self {
            snapshot: Arc::new(snapshot.clone()),
            position,
            absent_from: None,
            is_stale: false,
            now_ms: status.now_ms,
            ..self.clone()
        })
    }

    pub fn is_queued(&self) -> bool {
        let state = self.state();
        state.job.priority.is_some()
            && state.started_ms.is_none()
            && state.end.is_none()
            && self.absent_from.is_none()
    }

    /// Returns whether the user has yet to see the job's end, or to get its results.
    pub fn is_open(&self) -> bool {
        let (state, snapshot) = (self.state(), &self.snapshot);
        let has_results = snapshot.has_layer && snapshot.conflicts.is_none() && !snapshot.is_running();
        !state.is_attached || has_results && state.started_ms.is_some()
    }

    /// Returns the file for which the job is waiting, and since when.
    pub fn wait(&self) -> Option<(&Path, i64)> {
        let state = self.state();
        let is_own = |job: Option<Id>| job.map_or(state.started_ms.is_some(), |it| it == state.job.id);
        let waits = self
            .snapshot
            .waits
            .iter()
            .filter(|it| is_own(it.job) && state.end.is_none());
        let waits = waits.map(|it| (&**it.miss.path(), self.now_ms.saturating_sub(it.since_ms)));
        waits
            .filter(|(_, time)| *time >= NOTABLE_WAIT_MS)
            .max_by_key(|(_, time)| *time)
    }

    pub fn condition(&self) -> &'static str {
        match &self.state().end {
            _ if self.absent_from.is_some() => "missing",
            Some((End::Lost, _)) => "lost",
            Some((End::Cancelled, _)) => "cancelled",
            Some(_) => "finished",
            None if self.is_queued() => "queued",
            None if self.wait().is_some() => "waiting for home",
            None => "running",
        }
    }

    /// Returns the exit status, once the job has ended.
    pub fn status(&self) -> Option<u8> {
        self.state().end.as_ref().map(|(end, _)| match end {
            End::Exited(status) => *status,
            _ => EXIT_INTERNAL,
        })
    }

    /// Returns for how long the job has run, or has been queued.
    pub fn time(&self) -> String {
        let state = self.state();
        match (state.started_ms, &state.end) {
            (Some(start), Some((_, end))) => span(end.saturating_sub(start)),
            (Some(start), None) => span(self.now_ms.saturating_sub(start)),
            (None, Some(_)) => span(0),
            (None, None) => span(now_ms().saturating_sub(state.job.submitted_ns / 1_000_000)),
        }
    }

    /// Says what the job is waiting for, or else what it has waited for longest.
    pub fn wait_text(&self) -> Option<String> {
        let present = self
            .wait()
            .map(|(path, time)| format!("has been waiting {} for {}", span(time), shown_path(path)));
        present.or_else(|| self.waited_texts().next())
    }

    pub fn waited_texts(&self) -> impl Iterator<Item = String> {
        let waited = self.state().waited.iter();
        waited.map(|(path, time)| format!("has waited {} for {}", span(*time), shown_path(path)))
    }

    /// Returns the job's line in `afield ps` and `afield top`.
    pub fn row(&self) -> [String; 6] {
        let state = self.state();
        let labels = [
            (self.is_stale && state.end.is_none()).then(|| "no contact".to_owned()),
            self.wait_text(),
            (state.has_leftovers && state.end.is_none()).then(|| "has left processes running".to_owned()),
        ];
        let labels = String::from_iter(labels.into_iter().flatten().map(|it| format!("[{it}] ")));
        let status = self.status().filter(|_| self.condition() == "finished");
        [
            self.name.clone(),
            self.node.name.clone(),
            self.condition().to_owned(),
            status.map_or("-".to_owned(), |it| it.to_string()),
            self.time(),
            labels + &state.job.command,
        ]
    }
}

/// The headings of a [row](Listed::row).
pub const HEADINGS: [&str; 6] = ["JOB", "NODE", "STATE", "STATUS", "TIME", "COMMAND"];
