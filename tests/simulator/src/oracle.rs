//! Decides whether a native process could have seen what a guest has seen.
//!
//! Time is the number of changes that have been made at home. The oracle records the state of every file at every
//! time. When a frame from home has let a guest continue, its node *knows* the time at which that was produced, and no
//! guest there may see anything older. An observation is correct if it matches some later state, with the changes on
//! top that the node had acknowledged and home had not yet executed.
//!
//! On a shared file system, the other client's changes are *silent*. A guest may miss them, back to the time at which
//! its node has [validated](crate::freshness) the file, but no change of this machine that the node knows.
//!
//! Each name, page and attribute is an observation of its own, since no system call reads several atomically.
//!
//! The recording itself stands for two programs at home: a backup that opens each file with `O_NONBLOCK`, as tar does, and a
//! collector that takes only the files that are no older than its last visit.
//!
//! Together with the protocols, this fails a run unless
//!
//! * each guest sees what a native process could have seen, given the messages that its node has received;
//! * each acknowledged change is at home, or the job has failed;
//! * no job fails because of another process, unless it has a build step, or holds a tree in which a process at
//!   home or a build step competes for names, or links a file that is removed while it is being written;
//! * a counter under each kind of lock loses no update, and no task is claimed twice;
//! * no store to a mapped file is lost;
//! * a backup can open every file, and no new file is older than a stamp from before it existed, unless its node has dated it;
//! * a date lowers no file's time, and follows the times that the node knows and those of its earlier changes;
//! * the times in `stat` fit the [timeline](crate::timeline), and no late change destroys a [save](crate::saves);
//! * no two guests hold the same lock, none waits for ever, and home keeps nothing that the nodes have
//!   forgotten.
//!
//! The model is meant to match Linux 6.12. The caches of a real client of a shared file system, such as NFS,
//! are not simulated.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::fs::File;
use std::ops::RangeInclusive;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::time::{Duration, Instant};

use afield_file_service::files::lock_memory::leased;
use rustix::fs::{AtFlags, Dir, FileType, Mode, OFlags, StatxFlags};
use rustix::time::{ClockId, clock_gettime};

use crate::{page_bytes, saves, tags};

/// A file, by inode number. Before a deferred creation is executed, the node has only a placeholder for that.
pub type Number = u64;

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct State {
    mode: u32,
    links: u32,
    /// `None` stands for the time at which home will execute a write.
    mtime: Option<u64>,
    ctime: (i64, u32),
    birth: Option<u64>,
    pages: Vec<u32>,
    entries: BTreeMap<String, Number>,
    target: Vec<u8>,
}

/// A property of a file that a guest has seen.
#[derive(Debug, Clone)]
pub enum Fact {
    Entry(String, Option<Number>),
    IsListed(&'static str, bool),
    Mode(u32),
    IsExecutable(bool),
    Links(u32),
    Mtime(u64),
    Birth(u64),
    /// The bounds of the size, in pages.
    Size(usize, usize),
    /// A page beyond the end counts as a hole.
    Page(usize, u32),
    Target(Vec<u8>),
}

/// The effect of a request on a file.
#[derive(Debug, Clone)]
pub enum Change {
    Entry(String, Option<Number>),
    Mode(u32),
    Mtime(u64),
    Link,
    Unlink,
    /// A directory gains or loses a subdirectory.
    Subdirectories(i32),
    /// The number of pages.
    Size(usize),
    /// Without a start, the pages are appended.
    Write {
        start: Option<usize>,
        count: usize,
        tag: u32,
    },
}

/// A request that a node has answered without waiting for home.
#[derive(Debug)]
pub struct Acknowledged {
    pub changes: Vec<(Number, Change)>,
    /// The time that the node knew then.
    pub known: usize,
    /// The events at which the node has answered, and at which the guest has continued.
    pub answered: usize,
    pub returned: usize,
    /// The time that home's execution has led to. `None` if the request has failed or was lost.
    pub executed: Option<usize>,
}

#[derive(Debug)]
pub struct Observation {
    pub file: Number,
    pub fact: Fact,
    pub known: usize,
    /// The time before which even silent changes must be visible.
    pub validated: usize,
    /// The events at which the system call has begun, and has seen this.
    pub begun: usize,
    pub seen: usize,
}

impl State {
    /// Returns the mtime in a form that can be compared.
    fn mtime_rank(&self) -> u64 {
        rank(self.mtime.unwrap_or(0))
    }
}

fn rank(mtime: u64) -> u64 {
    mtime.rotate_left(32)
}

impl Fact {
    fn holds(&self, state: &State, resolve: impl Fn(Number) -> Number) -> bool {
        match *self {
            Self::Entry(ref name, file) => state.entries.get(name).copied() == file.map(resolve),
            Self::IsListed(name, is) => state.entries.contains_key(name) == is,
            Self::Mode(mode) => state.mode == mode,
            Self::IsExecutable(is) => (state.mode & execute_bits() != 0) == is,
            Self::Links(links) => state.links == links,
            Self::Mtime(mtime) => state.mtime == Some(mtime),
            Self::Birth(birth) => state.birth == Some(birth),
            Self::Size(min, max) => (min..=max).contains(&state.pages.len()),
            Self::Page(index, tag) => state.pages.get(index).copied().unwrap_or(0) == tag,
            Self::Target(ref target) => state.target == *target,
        }
    }

    /// Returns whether two states differ in the property that this fact is about.
    fn differs(&self, [one, other]: [&State; 2]) -> bool {
        match *self {
            Self::Entry(ref name, _) => one.entries.get(name) != other.entries.get(name),
            Self::IsListed(name, _) => one.entries.get(name) != other.entries.get(name),
            Self::Mode(_) | Self::IsExecutable(_) => one.mode != other.mode,
            Self::Links(_) => one.links != other.links,
            Self::Mtime(_) => one.mtime != other.mtime,
            Self::Birth(_) => false,
            Self::Size(..) => one.pages.len() != other.pages.len(),
            Self::Page(index, _) => one.pages.get(index) != other.pages.get(index),
            Self::Target(_) => one.target != other.target,
        }
    }
}

/// Combines the parts of a time. Those that scripts set have only seconds, and keep their value.
pub fn mtime(seconds: i64, nanoseconds: u64) -> u64 {
    nanoseconds << 32 | seconds as u64
}

fn execute_bits() -> u32 {
    if rustix::process::geteuid().is_root() {
        0o111
    } else {
        0o100
    }
}

impl Change {
    fn apply(&self, state: &mut State, resolve: impl Fn(Number) -> Number) {
        match *self {
            Self::Entry(ref name, Some(file)) => drop(state.entries.insert(name.clone(), resolve(file))),
            Self::Entry(ref name, None) => drop(state.entries.remove(name)),
            Self::Mode(mode) => state.mode = state.mode & libc::S_IFMT | mode,
            Self::Mtime(mtime) => state.mtime = Some(mtime),
            Self::Unlink if state.mode & libc::S_IFMT == libc::S_IFDIR => state.links = 0,
            Self::Unlink => state.links = state.links.saturating_sub(1),
            Self::Link => state.links += 1,
            // btrfs does not count them.
            Self::Subdirectories(_) if state.links < 2 => {}
            Self::Subdirectories(step) => state.links = state.links.saturating_add_signed(step),
            Self::Size(count) => {
                state.pages.resize(count, 0);
                state.mtime = None;
            }
            Self::Write { start, count, tag } => {
                let start = start.unwrap_or(state.pages.len());
                state.pages.resize(state.pages.len().max(start + count), 0);
                state.pages[start..start + count].fill(tag);
                state.mtime = None;
            }
        }
    }
}

/// The states of home's files over time.
pub struct History {
    pub now: usize,
    pub root: Number,
    /// The time that a stamp file would have got at the last recording, and a new file that was older than that.
    stamp: (i64, i64),
    pub missed: Option<Number>,
    /// The times that dated changes have led to, and a file whose mtime one has lowered.
    dated: HashSet<usize>,
    pub lowered: Option<Number>,
    started: Instant,
    /// The node whose request has led to each time.
    authors: HashMap<usize, usize>,
    /// A file in which a late request has destroyed a save, and when.
    pub lost_save: Option<(Number, usize)>,
    /// The times that silent changes have led to.
    silent: HashSet<usize>,
    /// Each file is held, so that its number is not reused and it can be read after its removal.
    files: BTreeMap<Number, (OwnedFd, Vec<(usize, State)>)>,
}

impl History {
    pub fn new(root: &Path) -> Self {
        let root = rustix::fs::open(root, OFlags::PATH, Mode::empty()).expect("the tree");
        let number = rustix::fs::fstat(&root).expect("the tree").st_ino;
        let mut history = Self {
            now: 0,
            root: number,
            stamp: (0, 0),
            missed: None,
            dated: HashSet::new(),
            lowered: None,
            started: Instant::now(),
            authors: HashMap::new(),
            lost_save: None,
            silent: HashSet::new(),
            files: BTreeMap::from([(number, (root, Vec::new()))]),
        };
        history.record(true);
        history
    }

    /// Advances the time. Unless data `is_written`, a file of the same size is not read again.
    pub fn record(&mut self, is_written: bool) {
        self.now += 1;
        let clock = clock_gettime(ClockId::RealtimeCoarse);
        let stamp = std::mem::replace(&mut self.stamp, (clock.tv_sec, clock.tv_nsec));

        let mut numbers: Vec<Number> = self.files.keys().copied().collect();
        while let Some(number) = numbers.pop() {
            let (file, states) = &self.files[&number];
            let state = read(file, states.last().map(|(_, state)| state), is_written);
            let new = state
                .entries
                .iter()
                .filter(|(_, child)| !self.files.contains_key(child));
            let flags = OFlags::PATH | OFlags::NOFOLLOW;
            let open =
                |name: &String| rustix::fs::openat(file, name, flags, Mode::empty()).expect("an entry");
            for (child, file) in new.map(|(name, child)| (*child, open(name))).collect::<Vec<_>>() {
                let status = rustix::fs::fstat(&file).expect("an entry");
                if (status.st_mtime, status.st_mtime_nsec as i64) < stamp {
                    self.missed = Some(child);
                }
                self.files.insert(child, (file, Vec::new()));
                numbers.push(child);
            }

            let states = &mut self.files.get_mut(&number).expect("a known file").1;
            if states.last().is_none_or(|(_, last)| *last != state) {
                states.push((self.now, state));
            }
        }
    }

    /// Like [`record`](Self::record), after a change that has raised no event.
    pub fn record_silent(&mut self, is_written: bool) {
        self.record(is_written);
        self.silent.insert(self.now);
    }

    /// Notes that the last recorded change was made by `node`. It must have kept the saves from the `unknown` times.
    pub fn note_author(&mut self, node: usize, unknown: Option<RangeInclusive<usize>>) {
        self.authors.insert(self.now, node);
        let Some(unknown) = unknown else { return };
        for (number, (_, states)) in &self.files {
            if let [.., (saved_at, before), (time, after)] = &states[..]
                && *time == self.now
                && unknown.contains(saved_at)
                && !self.authors.contains_key(saved_at)
                && before.links > 0
                && before.pages.first().is_some_and(|tag| *tag >= saves::TAG_MIN)
                && (after.links == 0 || after.pages.first() != before.pages.first())
            {
                self.lost_save = Some((*number, self.now));
            }
        }
    }

    /// Returns the times at which processes elsewhere than on `node` have given `file` a new ctime, or 0 for a silent change.
    pub fn foreign_changes(&self, file: Number, node: usize) -> Vec<usize> {
        let states = self.files.get(&file).map_or(&[][..], |(_, states)| states);
        let changes = states
            .array_windows()
            .filter(|[(_, before), (_, after)]| before.ctime != after.ctime);
        let times = changes.map(|[_, (time, _)]| *time);
        let foreign = times.filter(|time| self.authors.get(time) != Some(&node));
        foreign
            .map(|time| if self.silent.contains(&time) { 0 } else { time })
            .collect()
    }

    /// Returns whether the run has taken so long that home may have found changes late.
    pub fn is_slow(&self) -> bool {
        self.started.elapsed() > Duration::from_millis(600)
    }

    /// Notes that the last recorded change was dated. Unless it `may_set_times` explicitly, it must have lowered none.
    pub fn note_dated(&mut self, may_set_times: bool) {
        self.dated.insert(self.now);
        for (number, (_, states)) in self.files.iter().filter(|_| !may_set_times) {
            if let [.., (_, before), (time, after)] = &states[..]
                && *time == self.now
                && after.mtime_rank() < before.mtime_rank()
            {
                self.lowered = Some(*number);
            }
        }
    }

    /// Checks that each dated write follows the times that its node knew, and those of the node's earlier writes without a date.
    fn check_dates(
        &self,
        acknowledged: &[Acknowledged],
        resolve: impl Fn(Number) -> Number,
    ) -> Result<(), (usize, String)> {
        let mut undated = 0;
        for request in acknowledged {
            let ([(file, Change::Write { .. })], Some(time)) = (&request.changes[..], request.executed)
            else {
                continue;
            };
            let mtime = self.at(resolve(*file), time).map_or(0, State::mtime_rank);
            if !self.dated.contains(&time) {
                undated = undated.max(mtime);
                continue;
            }

            let states = self.files.values().flat_map(|(_, states)| states);
            let known = states.filter(|(since, _)| *since <= request.known);
            if known.map(|(_, state)| state.mtime_rank()).fold(undated, u64::max) > mtime {
                return Err((
                    request.answered,
                    format!("dates {:?} before an earlier change", request.changes),
                ));
            }
        }
        Ok(())
    }

    /// Returns whether an observation is of a date that home may have refused: the run is so slow that changes are late, or
    /// another process has given the file a later time.
    fn is_refused_date(
        &self,
        observation: &Observation,
        acknowledged: &[Acknowledged],
        resolve: impl Fn(Number) -> Number,
    ) -> bool {
        let (file, Fact::Mtime(mtime)) = (resolve(observation.file), &observation.fact) else {
            return false;
        };
        let is_dated = |request: &Acknowledged| {
            request.executed.is_some_and(|time| self.dated.contains(&time))
                && request.changes.iter().any(|(of, _)| resolve(*of) == file)
        };
        let is_foreign = |(time, state): &(usize, State)| {
            *time > observation.known
                && state.mtime_rank() > rank(*mtime)
                && acknowledged.iter().all(|request| request.executed != Some(*time))
        };

        let mut states = self.files.get(&file).into_iter().flat_map(|(_, states)| states);
        acknowledged.iter().any(is_dated) && (self.is_slow() || states.any(is_foreign))
    }

    /// Returns the earliest time whose state may explain an observation of `file`.
    fn earliest(&self, file: Number, observation: &Observation) -> usize {
        if self.silent.is_empty() {
            return observation.known;
        }

        let states = self.files.get(&file).map_or(&[][..], |(_, states)| states);
        let is_announced = |pair: &&[(usize, State)]| {
            let [(_, before), (time, after)] = pair else {
                return false;
            };
            *time <= observation.known
                && !self.silent.contains(time)
                && observation.fact.differs([before, after])
        };
        let announced = states.windows(2).rfind(is_announced).map_or(0, |pair| pair[1].0);
        announced.max(observation.validated)
    }

    fn at(&self, file: Number, time: usize) -> Option<&State> {
        let mut states = self.files.get(&file)?.1.iter().rev();
        states.find(|(since, _)| *since <= time).map(|(_, state)| state)
    }

    /// Checks one node's observations. `numbers` resolves its placeholders. Returns the event and a description of the
    /// first violation.
    pub fn check(
        &self,
        observations: &[Observation],
        acknowledged: &[Acknowledged],
        numbers: &HashMap<Number, Number>,
    ) -> Result<(), (usize, String)> {
        let resolve = |number| numbers.get(&number).copied().unwrap_or(number);
        let end = first_failure(acknowledged);

        let mut joined = HashMap::new();
        for request in acknowledged.iter().filter(|request| request.answered < end) {
            if let Some((file, time)) = self.joined_by(request, resolve) {
                joined.insert(file, time);
                continue;
            }
            self.check_executed(request, resolve)
                .map_err(|text| (request.answered, text))?;
        }
        self.check_dates(acknowledged, resolve)?;

        for observation in observations.iter().filter(|observation| observation.seen < end) {
            // A documented difference: the node takes the file for a new one until it hears from home.
            if joined
                .get(&resolve(observation.file))
                .is_some_and(|time| observation.known < *time)
            {
                continue;
            }
            let earliest = self.earliest(resolve(observation.file), observation);
            if !(earliest..=self.now).any(|time| self.explains(time, observation, acknowledged, resolve))
                && !self.is_refused_date(observation, acknowledged, resolve)
            {
                let Observation { file, fact, .. } = observation;
                let mut text =
                    format!("saw {fact:?} of file {file} after time {earliest}, whose states were");
                for (time, state) in self
                    .files
                    .get(&resolve(*file))
                    .iter()
                    .flat_map(|(_, states)| states)
                {
                    text += &format!("\n  time {time}: {state:?}");
                }
                return Err((observation.seen, text));
            }
        }
        Ok(())
    }

    /// If `request` is a creation for which home has opened another process's new file, returns that file and the time.
    fn joined_by(
        &self,
        request: &Acknowledged,
        resolve: impl Fn(Number) -> Number,
    ) -> Option<(Number, usize)> {
        let [(_, Change::Entry(_, Some(_))), (file, Change::Size(0))] = request.changes[..] else {
            return None;
        };
        let (file, time) = (resolve(file), request.executed?);
        self.at(file, time - 1).map(|_| (file, time))
    }

    fn check_executed(
        &self,
        request: &Acknowledged,
        resolve: impl Fn(Number) -> Number + Copy,
    ) -> Result<(), String> {
        for (file, change) in &request.changes {
            let after = request.executed.and_then(|time| self.at(resolve(*file), time));
            let mut again = after.cloned().unwrap_or_default();
            match *change {
                // These depend on the previous state.
                Change::Link | Change::Unlink | Change::Subdirectories(_) | Change::Entry(_, Some(_)) => {
                    continue;
                }
                Change::Write {
                    start: None, count, ..
                } => again.pages.truncate(again.pages.len().saturating_sub(count)),
                _ => {}
            }
            change.apply(&mut again, resolve);
            again.mtime = again.mtime.or(after.and_then(|after| after.mtime));
            if after != Some(&again) {
                return Err(format!(
                    "acknowledged {change:?} of file {file}, which home has left as {after:?}"
                ));
            }
        }
        Ok(())
    }

    fn explains(
        &self,
        time: usize,
        observation: &Observation,
        acknowledged: &[Acknowledged],
        resolve: impl Fn(Number) -> Number + Copy,
    ) -> bool {
        let file = resolve(observation.file);
        let mut state = self.at(file, time).cloned();
        let is_pending = |request: &&Acknowledged| request.executed.is_none_or(|executed| executed > time);
        let holds = |state: &Option<State>| {
            state
                .as_ref()
                .is_some_and(|state| observation.fact.holds(state, resolve))
        };

        let pending = acknowledged
            .iter()
            .take_while(|request| request.answered <= observation.seen)
            .filter(is_pending);
        let mut is_explained = holds(&state);
        for request in pending {
            let mut changes = request
                .changes
                .iter()
                .filter(|(of, _)| resolve(*of) == file)
                .peekable();
            if changes.peek().is_none() {
                continue;
            }
            changes.for_each(|(_, change)| change.apply(state.get_or_insert_default(), resolve));
            // A call that runs at the same time may or may not have taken effect.
            is_explained = holds(&state) || is_explained && request.returned > observation.begun;
        }
        is_explained
    }
}

/// Returns the event at which the first request that has failed was acknowledged. Home reports that, and the job has no effect after it.
pub fn first_failure(acknowledged: &[Acknowledged]) -> usize {
    let failed = acknowledged.iter().find(|request| request.executed.is_none());
    failed.map_or(usize::MAX, |request| request.answered)
}

/// Reads a file's state without changing its atime.
fn read(file: &OwnedFd, last: Option<&State>, is_written: bool) -> State {
    let wanted = StatxFlags::BASIC_STATS | StatxFlags::BTIME;
    let status = rustix::fs::statx(file, "", AtFlags::EMPTY_PATH, wanted).expect("a held file");
    let mut state = State {
        mode: status.stx_mode.into(),
        links: status.stx_nlink,
        mtime: Some(mtime(status.stx_mtime.tv_sec, status.stx_mtime.tv_nsec.into())),
        ctime: (status.stx_ctime.tv_sec, status.stx_ctime.tv_nsec),
        birth: Some(mtime(status.stx_btime.tv_sec, status.stx_btime.tv_nsec.into())),
        ..State::default()
    };
    let open = || {
        // Opening a named file would break its lease.
        if let Some(description) = leased(file) {
            return rustix::io::dup(&description).expect("a descriptor");
        }
        let path = format!("/proc/self/fd/{}", file.as_raw_fd());
        let flags = OFlags::RDONLY | OFlags::NOATIME | OFlags::NONBLOCK;
        rustix::fs::open(path, flags, Mode::empty()).expect("a backup can open every file")
    };

    match (FileType::from_raw_mode(state.mode), last) {
        (FileType::Directory, _) => {
            let entries = Dir::new(open()).expect("a directory").map_while(Result::ok);
            let entries =
                entries.map(|entry| (entry.file_name().to_string_lossy().into_owned(), entry.ino()));
            state.entries = entries.filter(|(name, _)| !name.starts_with('.')).collect();
        }
        (FileType::Symlink, Some(last)) => state.target.clone_from(&last.target),
        (FileType::Symlink, None) => {
            state.target = rustix::fs::readlinkat(file, "", Vec::new())
                .expect("a link")
                .into_bytes();
        }
        (_, Some(last)) if !is_written && last.pages.len() * page_bytes() == status.stx_size as usize => {
            state.pages.clone_from(&last.pages);
        }
        _ => {
            let mut data = vec![0; status.stx_size as usize];
            File::from(open())
                .read_exact_at(&mut data, 0)
                .expect("a readable file");
            state.pages = tags(&data);
        }
    }
    state
}
