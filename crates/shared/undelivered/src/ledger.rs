//! The writes of one session for which home has sent no receipt. This is a state machine without I/O.
//!
//! The caller must [record](Ledger::record) writes and [ask](Ledger::ask) for receipts in the order in which it sends them,
//! and [settle](Ledger::settle) the questions in that order too.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use afield_link::undelivered::{Job, Receipt, Target};
use afield_linux::Pid;

use crate::format::{Description, Naming, OVERHEAD_BYTES, Outcome, Position, Progress, Renamed};

/// How long before the report of a process's death the kernel may have closed its files.
const DYING_MS_MAX: u64 = 1000;

/// The number of outcomes at which those of jobs without writes are forgotten.
const OUTCOMES_MAX: usize = 1024;

/// The number of writers beyond which any process counts as one.
const WRITERS_MAX: usize = 64;

/// The number of further names that are followed for one file.
const LINKS_MAX: usize = 8;

type Outcomes = BTreeMap<Arc<Job>, Outcome>;

#[derive(Debug, Clone)]
pub struct Write {
    pub sequence: u64,
    pub position: Position,
    pub data: Arc<[u8]>,
}

/// A change to the names of a file in an own directory. The node's cache of names does not last until the writes are saved.
#[derive(Debug)]
pub enum NameChange {
    /// It has got this path, by its creation or a rename.
    Named(Vec<u8>, Naming),
    /// It has got this further path.
    Linked(Vec<u8>),
    Unlinked {
        path: Vec<u8>,
        is_last: bool,
    },
}

/// Consecutive writes to one target.
#[derive(Debug, Clone)]
pub struct Batch {
    pub description: Description,
    pub writes: Vec<Write>,
}

impl Batch {
    /// Returns an upper bound on the size of its writes.
    pub fn bytes(&self) -> u64 {
        self.writes
            .iter()
            .map(|write| (write.data.len() + OVERHEAD_BYTES) as u64)
            .sum()
    }
}

#[derive(Debug, Default)]
struct Track {
    job: Arc<Job>,
    path: Vec<u8>,
    /// The unconfirmed changes to the name, and the sequence number of the last.
    naming: Option<(Naming, u64)>,
    /// Whether home has refused one of those. Its path for the file then never becomes the job's.
    has_lost_name: bool,
    /// The paths of the hard links that the job has made.
    links: Vec<Vec<u8>>,
    is_removed: bool,
    resized_at: Option<u64>,
    writes: VecDeque<Write>,
    /// The expected offset of the next write that has none.
    end: Option<u64>,
    /// Whether a question covers all of `writes`.
    is_asked: bool,
    /// The guests that have written, and their jobs.
    writers: BTreeSet<Pid>,
    /// When it was first seen closed after the last write.
    closed_ms: Option<u64>,
    /// The progress at the death of a writer.
    interruption: Progress,
    /// The description of writes that have left the ledger undelivered, while it can still change.
    offered: Option<Description>,
}

/// Gives a write without an offset the expected one, and advances that.
fn place(end: &mut Option<u64>, write: &mut Write) {
    match &mut write.position {
        Position::At(_) | Position::Ranges(_) => {}
        Position::Truncate(size) => *end = Some(*size),
        Position::Next(offset) => {
            *offset = *end;
            *end = end.and_then(|end| end.checked_add(write.data.len() as u64));
        }
    }
}

impl Track {
    fn progress(&self) -> Progress {
        self.closed_ms.map_or(Progress::Open, |_| self.interruption)
    }

    /// Returns whether a change to the name concerns any writes that are or may be saved.
    fn has_data(&self) -> bool {
        !self.writes.is_empty() || self.offered.is_some()
    }

    fn has_writer(&self, pid: Pid) -> bool {
        self.writers.len() > WRITERS_MAX || self.writers.contains(&pid)
    }

    /// Returns a replacement for `offered`, if the job has ended or the file has been closed or removed since.
    fn amend(&mut self, outcomes: &Outcomes) -> Option<Batch> {
        let old = self.offered.take()?;
        let (outcome, progress) = (outcomes.get(&old.job).copied(), Some(self.progress()));
        let is_news = outcome != old.outcome || progress < old.progress || self.is_removed != old.is_removed;
        let description = if is_news {
            Description {
                outcome,
                progress,
                is_removed: self.is_removed,
                ..old
            }
        } else {
            old
        };

        self.offered = (outcome.is_none() || self.closed_ms.is_none()).then(|| description.clone());
        is_news.then_some(Batch {
            description,
            writes: Vec::new(),
        })
    }

    /// Returns `None` if there is no data, no new size and no new name.
    fn describe(&self, target: Target, overdue: u64, outcomes: &Outcomes) -> Option<Description> {
        let (naming, named_at) = self.naming.clone().unzip();
        let matters = |write: &&Write| {
            !write.data.is_empty() || [named_at, self.resized_at].contains(&Some(write.sequence))
        };
        let data = self.writes.iter().find(matters)?;
        Some(Description {
            target,
            job: (*self.job).clone(),
            path: self.path.clone(),
            first: self.writes.front()?.sequence,
            is_overdue: data.sequence < overdue,
            cutoff_ms: None,
            outcome: outcomes.get(&self.job).copied(),
            progress: Some(self.progress()),
            naming,
            is_removed: self.is_removed,
            resized_at: self.resized_at,
        })
    }

    fn count_before(&self, sequence: u64) -> usize {
        self.writes.partition_point(|write| write.sequence < sequence)
    }
}

#[derive(Debug, Default)]
pub struct Ledger {
    tracks: BTreeMap<Target, Track>,
    /// The sequence number of the next write.
    next: u64,
    /// Writes with lower numbers have met an outage, or a long one.
    spooled: u64,
    overdue: u64,
    unasked_bytes: usize,
    /// The writes that home will never execute.
    lost: Vec<Batch>,
    outcomes: Outcomes,
}

impl Ledger {
    /// `job` is `None` for stores to a mapping.
    pub fn record(&mut self, target: Target, job: Option<Arc<Job>>, position: Position, data: Arc<[u8]>) {
        let track = self.tracks.entry(target).or_default();
        if let Some(job) = job {
            if track.job != job && (track.writes.is_empty() || position == Position::Truncate(0)) {
                (track.writers, track.interruption) = Default::default();
            }
            track.job = job;
        }
        track.closed_ms = None;
        self.unasked_bytes += data.len() + OVERHEAD_BYTES;

        let mut write = Write {
            sequence: self.next,
            position,
            data,
        };
        place(&mut track.end, &mut write);
        track.writes.push_back(write);
        track.is_asked = false;
        self.next += 1;
    }

    /// Records that the node has answered the truncation that it has just [recorded](Self::record).
    pub fn note_resize(&mut self, target: Target) {
        let track = self.tracks.entry(target).or_default();
        track.resized_at = track.writes.back().map(|write| write.sequence);
    }

    /// Records a change to a file's names that the node has answered by itself.
    pub fn record_name(&mut self, target: Target, job: Option<Arc<Job>>, change: NameChange) {
        match change {
            NameChange::Named(path, naming) => {
                if let Naming::Renamed(Renamed {
                    from,
                    is_directory: true,
                    ..
                }) = &naming
                {
                    self.move_directory(from, &path);
                }
                self.name(target, job, path, naming);
            }
            NameChange::Linked(path) => {
                if let Some(track) = self
                    .tracks
                    .get_mut(&target)
                    .filter(|it| it.links.len() < LINKS_MAX)
                {
                    track.links.push(path);
                }
            }
            NameChange::Unlinked { path, is_last } => self.unlink(target, path, is_last),
        }
    }

    fn name(&mut self, target: Target, job: Option<Arc<Job>>, path: Vec<u8>, naming: Naming) {
        // An empty write gives the change its place in the order of receipts. It does not reopen the file.
        let (sequence, closed_ms) = (self.next, self.tracks.get(&target).and_then(|it| it.closed_ms));
        self.record(target, job, Position::At(0), Arc::default());

        let track = self.tracks.entry(target).or_default();
        let earlier = track.naming.take().map(|(earlier, _)| earlier);
        let first_rename = earlier.filter(|it| *it != Naming::Created);
        track.naming = Some((first_rename.unwrap_or(naming), sequence));
        track.links.retain(|link| *link != path);
        (track.path, track.closed_ms) = (path, closed_ms);
    }

    /// Gives a file another path without a rename of its own, and so without its inode number.
    fn relocate(&mut self, target: Target, from: Vec<u8>, path: Vec<u8>) {
        let renamed = Renamed {
            from,
            inode_number: 0,
            is_directory: false,
        };
        self.name(target, None, path, Naming::Renamed(renamed));
    }

    fn move_directory(&mut self, from: &[u8], to: &[u8]) {
        let below = |path: &[u8]| {
            let rest = path.strip_prefix(from).filter(|rest| rest.starts_with(b"/"))?;
            Some([to, rest].concat())
        };

        let mut moved = Vec::new();
        for (target, track) in &mut self.tracks {
            for link in &mut track.links {
                *link = below(link).unwrap_or_else(|| link.clone());
            }
            match below(&track.path) {
                Some(path) if track.has_data() => moved.push((*target, track.path.clone(), path)),
                Some(path) => track.path = path,
                None => {}
            }
        }
        for (target, from, path) in moved {
            self.relocate(target, from, path);
        }
    }

    fn unlink(&mut self, target: Target, path: Vec<u8>, is_last: bool) {
        let Some(track) = self.tracks.get_mut(&target) else {
            return;
        };
        if let Some(index) = track.links.iter().position(|link| *link == path) {
            track.links.remove(index);
            return;
        }
        match track.links.pop() {
            Some(link) if track.has_data() => self.relocate(target, path, link),
            Some(link) => track.path = link,
            None => track.is_removed = is_last,
        }
    }

    /// Returns whether [`note_writer`](Self::note_writer) needs a path.
    pub fn lacks_path(&self, target: Target) -> bool {
        self.tracks.get(&target).is_none_or(|track| track.path.is_empty())
    }

    /// Call after [`record`](Self::record). `path` applies until a receipt has one.
    pub fn note_writer(&mut self, target: Target, pid: Pid, path: impl FnOnce() -> Option<Vec<u8>>) {
        let track = self.tracks.entry(target).or_default();
        if track.writers.len() <= WRITERS_MAX {
            track.writers.extend([pid, track.job.pid]);
        }
        if track.path.is_empty() {
            track.path = path().unwrap_or_default();
        }
    }

    /// Names the targets that guests have open. Home describes them in advance, since their first write may come in an outage.
    pub fn set_open(&mut self, open: &BTreeSet<Target>) {
        self.tracks
            .retain(|target, track| track.has_data() || open.contains(target));
        for target in open {
            self.tracks.entry(*target).or_default();
        }
    }

    pub fn note_closes(&mut self, is_open: impl Fn(Target) -> bool, now_ms: u64) {
        for (target, track) in &mut self.tracks {
            track.closed_ms = (!is_open(*target)).then(|| track.closed_ms.unwrap_or(now_ms));
        }
    }

    /// Records that a guest or job is about to be killed. Call after [`note_closes`](Self::note_closes).
    pub fn note_kill(&mut self, pid: Pid) {
        for track in self.tracks.values_mut().filter(|track| track.has_writer(pid)) {
            track.interruption = track.progress();
        }
    }

    /// Records that a guest has died of a signal.
    pub fn note_death(&mut self, pid: Pid, now_ms: u64) {
        for (target, track) in self.tracks.iter_mut().filter(|(_, track)| track.has_writer(pid)) {
            let is_recent = track.closed_ms.is_none_or(|time| now_ms <= time + DYING_MS_MAX);
            // An inherited file outlasts the steps of a script.
            let claim = match target {
                Target::Inode(_) if is_recent => Progress::Doubtful,
                _ if is_recent && pid == track.job.pid => Progress::Open,
                _ => continue,
            };
            track.interruption = track.interruption.max(claim);
        }
    }

    /// Records that a process has died of a signal while it had `target` open. It may not have been the writer.
    pub fn note_dying_close(&mut self, target: Target) {
        if let Some(track) = self.tracks.get_mut(&target) {
            track.interruption = track.interruption.max(Progress::Doubtful);
        }
    }

    /// The first outcome of a job counts, except that a kill may come too late, or hit only the copy of a failed move.
    pub fn note_outcome(&mut self, job: Arc<Job>, outcome: Outcome) {
        if self.outcomes.len() >= OUTCOMES_MAX + self.tracks.len() {
            let offered = self
                .tracks
                .values()
                .flat_map(|track| &track.offered)
                .map(|it| &it.job);
            let needed: BTreeSet<&Job> = self
                .tracks
                .values()
                .map(|track| &*track.job)
                .chain(offered)
                .collect();
            self.outcomes.retain(|job, _| needed.contains(&**job));
        }
        let known = self.outcomes.entry(job).or_insert(outcome);
        if matches!(known, Outcome::Killed(_)) && matches!(outcome, Outcome::Finished(_)) {
            *known = outcome;
        }
    }

    /// Makes the next question cover all targets, whose paths may have changed.
    pub fn note_rename(&mut self) {
        self.tracks.values_mut().for_each(|track| track.is_asked = false);
    }

    /// Records that home is away.
    pub fn note_outage(&mut self, is_long: bool) {
        self.spooled = self.next;
        if is_long {
            self.overdue = self.next;
        }
    }

    pub fn unasked_bytes(&self) -> usize {
        self.unasked_bytes
    }

    /// Returns the targets that need a receipt, and the sequence number at which the receipts end.
    pub fn ask(&mut self) -> (Vec<Target>, u64) {
        self.unasked_bytes = 0;
        let due = self
            .tracks
            .iter_mut()
            .filter_map(|(target, track)| (!std::mem::replace(&mut track.is_asked, true)).then_some(*target));
        (due.collect(), self.next)
    }

    pub fn settle(&mut self, target: Target, through: u64, receipt: Receipt) {
        let Some(track) = self.tracks.get_mut(&target) else {
            return;
        };
        let mut count = track.count_before(through);
        let named_at = track.naming.as_ref().map(|(_, sequence)| *sequence);
        let is_renamed = track
            .writes
            .range(..count)
            .any(|write| Some(write.sequence) == named_at);
        // Writes that have been saved before need the new name too.
        let has_loss = receipt.has_loss || is_renamed && track.offered.is_some();

        track.has_lost_name |= has_loss && named_at.is_some();
        track
            .naming
            .take_if(|(_, sequence)| *sequence < through && !track.has_lost_name);
        if !receipt.path.is_empty() && track.naming.is_none() {
            track.path = receipt.path;
        }

        if has_loss {
            let description = track.describe(target, self.overdue, &self.outcomes);
            let writes = track.writes.drain(..count).collect();
            // A reader that leaves early, such as `head`, drops a pipe's contents natively too.
            let matters = |it: &Description| {
                count > 0 && (it.first < self.spooled || !matches!(target, Target::Stream(_)))
            };
            if let Some(description) = description.filter(matters) {
                self.lost.extend(track.amend(&self.outcomes));
                track.offered = Some(description.clone());
                self.lost.push(Batch { description, writes });
            }
            return;
        }

        let mut pending = receipt.pending_bytes;
        while pending > 0 && count > 0 {
            count -= 1;
            pending = pending.saturating_sub(track.writes[count].data.len() as u64);
            track.is_asked = false;
        }
        track.writes.drain(..count);

        if receipt.pending_bytes == 0 && receipt.end.is_some() {
            track.end = receipt.end;
            track
                .writes
                .iter_mut()
                .for_each(|write| place(&mut track.end, write));
        }
    }

    /// A batch without writes updates the description of earlier ones.
    pub fn take_lost(&mut self) -> Vec<Batch> {
        self.lost.extend(
            self.tracks
                .values_mut()
                .filter_map(|track| track.amend(&self.outcomes)),
        );
        std::mem::take(&mut self.lost)
    }

    /// Describes each target that has unconfirmed data, with its writes from the sequence number that `start` returns.
    pub fn unconfirmed(&self, start: impl Fn(Target) -> u64) -> Vec<Batch> {
        let batch = |(target, track): (&Target, &Track)| {
            Some(Batch {
                description: track.describe(*target, self.overdue, &self.outcomes)?,
                writes: track
                    .writes
                    .range(track.count_before(start(*target))..)
                    .cloned()
                    .collect(),
            })
        };
        self.tracks.iter().filter_map(batch).collect()
    }

    /// Forgets each target's writes below the sequence number that `end` returns, which are safe elsewhere.
    pub fn forget(&mut self, end: impl Fn(Target) -> u64) {
        for (target, track) in &mut self.tracks {
            let count = track.count_before(end(*target));
            if let Some(description) = track
                .describe(*target, self.overdue, &self.outcomes)
                .filter(|_| count > 0)
            {
                // The job may have ended since the writes were saved.
                track.offered = Some(Description {
                    outcome: None,
                    ..description
                });
            }
            track.writes.drain(..count);
        }
    }
}
