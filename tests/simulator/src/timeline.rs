//! Checks the times that a node's guests see, against each other and against the node's clock.
//!
//! Home's clock is the real one, since its files are real. The nodes' clock differs from that by a run's skew. A volume is only
//! that clock: a file there would have got its reading at the beginning or the end of a call. A run fails unless
//!
//! * no mtime or ctime goes backwards;
//! * each change between two calls of `stat` gives a new ctime;
//! * beside a volume, no mtime is before the call that has set it, nor after that call if the job holds the file.

use std::collections::HashMap;
use std::sync::LazyLock;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use afield_abi::fuse::{self, StatxTime};
use afield_link::file_clock;
use fastrand::Rng;
use libc::{O_APPEND, O_CREAT, O_RDWR, O_TRUNC, O_WRONLY};

use crate::oracle::{History, Number};
use crate::script::Call::{self, *};

/// The times that scripts set are below this.
const PRESENT_MIN: Duration = Duration::from_secs(1 << 30);

static SKEW_MS: AtomicI64 = AtomicI64::new(0);

/// Whether a change after a `stat` gets a new ctime even within a timer tick, as on most file systems since Linux 6.13.
static HAS_FINE_TIMES: LazyLock<bool> = LazyLock::new(|| {
    let file = tempfile::tempfile().expect("a temporary file");
    let change = |_| {
        file.set_len(0).expect("a temporary file");
        let status = rustix::fs::fstat(&file).expect("a temporary file");
        (status.st_ctime, status.st_ctime_nsec)
    };
    let times = Vec::from_iter((0..64).map(change));
    !file_clock::read().is_coarse && times.is_sorted_by(|one, next| one < next)
});

/// Sets by how much the nodes' clock is ahead of home's, for the whole process.
pub fn set_skew(ms: i64) {
    SKEW_MS.store(ms, Ordering::SeqCst);
}

fn skew() -> (Duration, bool) {
    let ms = SKEW_MS.load(Ordering::SeqCst);
    (Duration::from_millis(ms.unsigned_abs()), ms > 0)
}

/// Returns the time that a file in a volume would get now.
pub fn node_clock() -> Duration {
    match skew() {
        (amount, true) => file_clock::stamp() + amount,
        (amount, false) => file_clock::stamp() - amount,
    }
}

pub fn duration(time: StatxTime) -> Duration {
    Duration::new(time.seconds as u64, time.nanoseconds)
}

/// The events at which a call has begun and returned.
#[derive(Debug, Clone, Copy)]
pub struct Span {
    pub begun: usize,
    pub returned: usize,
}

impl Span {
    fn precedes(self, other: Self) -> bool {
        self.returned < other.begun
    }
}

/// The result of a `stat`.
#[derive(Debug)]
pub struct Sight {
    pub file: Number,
    pub status: fuse::Statx,
    pub span: Span,
    /// The time that the node knew when the call began, and home's when it returned.
    pub known: usize,
    pub now: usize,
    /// The number of the guest's job. A later job may see the real ctime instead of a predicted one.
    pub job: usize,
}

/// A call that has tried to change a file.
#[derive(Debug)]
pub struct Edit {
    pub file: Number,
    pub call: Call,
    pub has_succeeded: bool,
    pub span: Span,
    /// Beside a volume, the node's clock before and after the call.
    pub clock: Option<(Duration, Duration)>,
}

/// The changes and observations of one node's guests.
#[derive(Debug, Default)]
pub struct Timeline {
    pub sights: Vec<Sight>,
    pub edits: Vec<Edit>,
    /// Whether the job holds each file that it changes, and can date each change.
    pub is_all_dated: bool,
}

impl Sight {
    fn is_directory(&self) -> bool {
        u32::from(self.status.mode) & libc::S_IFMT == libc::S_IFDIR
    }

    /// Returns the mtime, unless a script has chosen it.
    fn mtime(&self) -> Option<Duration> {
        Some(duration(self.status.mtime)).filter(|time| *time >= PRESENT_MIN)
    }
}

impl Timeline {
    /// Returns the event and a description of the first violation on `node`, before the event `end`.
    pub fn check(
        &self,
        (node, end): (usize, usize),
        history: &History,
        numbers: &HashMap<Number, Number>,
    ) -> Result<(), (usize, String)> {
        let resolve = |number| numbers.get(&number).copied().unwrap_or(number);
        let sights = Vec::from_iter(self.sights.iter().filter(|it| it.span.returned < end));
        for (index, sight) in sights.iter().enumerate() {
            let file = resolve(sight.file);
            let edits = Vec::from_iter(self.edits.iter().filter(|it| resolve(it.file) == file));
            let foreign = history.foreign_changes(file, node);
            let is_earlier = |it: &&&Sight| {
                resolve(it.file) == file && it.job == sight.job && it.span.precedes(sight.span)
            };

            let is_bounded = self.is_all_dated && foreign.is_empty() && !history.is_slow();
            (sights[..index].iter().filter(is_earlier))
                .try_for_each(|earlier| check_pair([earlier, sight], &edits, &foreign))
                .and_then(|()| check_clock(sight, &edits, is_bounded, &foreign))
                .map_err(|text| (sight.span.returned, format!("file {file}: {text}")))?;
        }
        Ok(())
    }
}

/// Compares two results for a file. `foreign` has the times at which other processes have changed it.
fn check_pair([earlier, later]: [&Sight; 2], edits: &[&Edit], foreign: &[usize]) -> Result<(), String> {
    // A change that is under way may show in either order.
    if edits
        .iter()
        .any(|it| !it.span.precedes(later.span) && !later.span.precedes(it.span))
    {
        return Ok(());
    }

    let (since, is_ahead) = (earlier.span.returned, skew().1);
    // Another machine's change can precede a time that lies in home's future.
    if let (Some(old), Some(new)) = (earlier.mtime(), later.mtime())
        && new < old
        && (!is_ahead || foreign.is_empty())
    {
        return Err(format!(
            "the mtime has gone from {old:?} at event {since} back to {new:?}"
        ));
    }

    // A node that is ahead adds the link's delay to a predicted ctime, and here no real time passes during that.
    let [old, new] = [earlier, later].map(|it| duration(it.status.ctime));
    if new < old && !is_ahead {
        return Err(format!(
            "the ctime has gone from {old:?} at event {since} back to {new:?}"
        ));
    }

    // A documented difference: truncating a removed, empty file changes nothing.
    if new != old || !*HAS_FINE_TIMES || (later.status.links, later.status.size) == (0, 0) {
        return Ok(());
    }
    let is_between = |it: &&&Edit| earlier.span.precedes(it.span) && it.span.precedes(later.span);
    if let Some(edit) = edits.iter().filter(is_between).find(|it| it.has_succeeded) {
        return Err(format!(
            "the ctime of event {since} has outlasted {:?}",
            edit.call
        ));
    }
    match foreign
        .iter()
        .find(|time| (earlier.now + 1..=later.known).contains(time))
    {
        Some(time) => Err(format!(
            "the ctime of event {since} has outlasted the change at time {time}"
        )),
        None => Ok(()),
    }
}

/// Compares an mtime with those of the files that the job could have written to a volume.
fn check_clock(sight: &Sight, edits: &[&Edit], is_bounded: bool, foreign: &[usize]) -> Result<(), String> {
    let (Some(mtime), (amount, is_ahead)) = (sight.mtime(), skew()) else {
        return Ok(());
    };

    let mut follows_write = false;
    for edit in edits
        .iter()
        .filter(|it| it.has_succeeded && it.span.precedes(sight.span))
    {
        // Consecutive writes may share a date.
        let is_write = matches!(edit.call, Write(..) | Increment | Copy(_));
        let continues = std::mem::replace(&mut follows_write, is_write) && is_write;
        let sets_mtime = sight.is_directory() || is_write || matches!(edit.call, Open(..) | Truncate(_));
        if let Some((before, _)) = edit.clock
            && sets_mtime
            && !continues
            && mtime < before
            && (!is_ahead || foreign.is_empty())
        {
            return Err(format!(
                "{:?} has given the mtime {mtime:?}, before a volume's {before:?}",
                edit.call
            ));
        }
    }

    let begun = edits.iter().filter(|it| !sight.span.precedes(it.span));
    // A date is the later of both clocks.
    let latest = begun.filter_map(|it| it.clock).map(|(_, after)| after).max();
    match latest.map(|after| if is_ahead { after } else { after + amount }) {
        Some(after) if is_bounded && !sight.is_directory() && mtime > after => Err(format!(
            "the mtime {mtime:?} is after a volume's {after:?}, which follows each change"
        )),
        _ => Ok(()),
    }
}

/// Returns the calls of a build that looks at its outputs. Unless it `is_all_dated`, it also changes a file that it does not hold.
pub fn build(random: &mut Rng, is_all_dated: bool) -> Vec<Call> {
    let episode = |_| {
        let directory = ["", "d/", "n/"][random.usize(..3)];
        let [output, other] = ["c", "output"].map(|name| format!("{directory}{name}"));
        let (create, write) = (
            Open(output.clone(), O_WRONLY | O_CREAT | O_TRUNC),
            Write(0, 1, random.u32(100..)),
        );
        let mut calls = match random.u8(..8) {
            0 => vec![Mkdir("n".into()), Stat("n".into()), Stat(String::new())],
            1 => vec![
                create,
                write,
                Close,
                Rename(output.clone(), other.clone()),
                Statx(other),
            ],
            // Home does not watch a file that is only appended to, so the job would not hold that.
            2 => vec![create, Open(output.clone(), O_WRONLY | O_APPEND), write, Fstat],
            // Only the ctime shows these two.
            3 | 4 => vec![create, write, SetTime(None, 1), Close],
            5 => vec![Chmod(Some(output.clone()), 0o600)],
            6 if !is_all_dated => vec![Open("d/e/a".into(), O_RDWR), write, Close],
            _ => vec![create, write, Close, Stat(directory.into())],
        };
        calls.push(Stat(output.clone()));
        // Another process may change the file before the node has learned its real ctime.
        if !is_all_dated && random.bool() {
            calls.extend([Message, Stat(output)]);
        }
        calls
    };
    (0..24).flat_map(episode).collect()
}

/// Returns the calls of a guest that looks at the directories of that build meanwhile.
pub fn inspection(random: &mut Rng) -> Vec<Call> {
    let look = |_| [Stat, Statx][random.usize(..2)](["", "d", "n"][random.usize(..3)].into());
    (0..48).map(look).collect()
}

/// Returns changes to that build's outputs which only the ctime shows.
pub fn touches(random: &mut Rng) -> Vec<Call> {
    let touch = |_| Chmod(Some(["c", "d/c", "n/c"][random.usize(..3)].into()), 0o600);
    (0..24).map(touch).collect()
}
