//! Records each program's file requests, so that later runs can prefetch them. Does no I/O.
//!
//! A program's *trace* lists, in order, the requests that missed the node's cache. It stores paths and
//! operations, but no results. Home executes the requests again for each prefetch, so an outdated trace
//! cannot produce stale data.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use serde::{Deserialize, Serialize};

/// Maximum number of programs whose file requests are remembered. The least recently executed one is evicted.
const PROGRAMS_MAX: usize = 256;

/// Maximum number of file requests recorded for one program. An interpreter's trace must keep learning, so a
/// full one evicts requests that the latest run has not needed. If there are none, further requests are ignored.
const ENTRIES_MAX: usize = 1 << 14;

/// Number of requests that are evicted at once.
const EVICTED_MAX: usize = ENTRIES_MAX / 16;

/// Maximum total size of all programs' file request histories, in bytes. Above this size, the histories of
/// some programs are discarded.
const BYTES_MAX: usize = 16 << 20;

/// A program, identified by the path at which it was opened for execution.
pub type Program = Arc<[u8]>;

/// The operation that a recorded file request performs on its path.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum TracedOperation {
    /// Prefetch the lookup of the path's last component, whether or not that file exists.
    Name,
    /// Prefetch the symbolic link's target.
    Link,
    /// Prefetch the file by opening it for reading.
    Open {
        /// Whether the file is opened in order to execute it (`execve`).
        executes: bool,
    },
    /// Prefetch the directory by opening it for listing.
    Listing,
    /// Prefetch the result of an `access` check with this mask (read or execute).
    Access(u32),
    /// Prefetch the negative result of `getxattr` for this attribute name. Only queries for missing
    /// attributes are recorded for prefetching.
    Extended(Box<[u8]>),
    /// Prefetch the file's 64 KiB chunks with indices `first..end`.
    Pieces(u32, u32),
    /// Prefetch the directory's listing, so that the node can look up names in it without asking home.
    Names,
}

/// A file request recorded from a program's run, to be prefetched in later runs.
#[derive(Debug, Clone, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct TraceEntry {
    /// Absolute path in which only the last component may be a symlink.
    pub path: Box<[u8]>,
    /// What the program did with the file at `path`, such as looking it up, opening it or reading it.
    pub operation: TracedOperation,
}

impl TraceEntry {
    fn bytes(&self) -> usize {
        let more = match &self.operation {
            TracedOperation::Extended(name) => name.len(),
            _ => 0,
        };
        // Counted twice, for the list and the set.
        2 * (size_of::<Self>() + self.path.len() + more)
    }
}

#[derive(Debug, Default)]
struct Trace {
    order: Vec<Arc<TraceEntry>>,
    /// For each request, the value of `used` when it was last recorded or replayed.
    known: HashMap<Arc<TraceEntry>, u64>,
    bytes: usize,
    used: u64,
    /// Whether the latest run has filled the trace by itself.
    is_saturated: bool,
}

/// The file requests recorded from each program's earlier runs.
#[derive(Debug, Default)]
pub struct Traces {
    of: HashMap<Program, Trace>,
    bytes: usize,
    /// Logical LRU clock, advanced by each program execution.
    now: u64,
    /// Total number of file requests ever recorded for any program, including those evicted since.
    pub additions: u64,
}

impl Traces {
    /// Returns the file requests recorded in earlier runs of `program`, in order. The list is empty for an
    /// unknown program.
    pub fn of(&mut self, program: &[u8]) -> Vec<Arc<TraceEntry>> {
        self.now += 1;
        let Some(trace) = self.of.get_mut(program) else {
            return Vec::new();
        };
        (trace.used, trace.is_saturated) = (self.now, false);
        trace.order.clone()
    }

    /// Records that `asks` have been replayed for the latest run of `program`.
    pub fn touch(&mut self, program: &[u8], asks: impl Iterator<Item = Arc<TraceEntry>>) {
        if let Some(trace) = self.of.get_mut(program) {
            for ask in asks {
                trace.known.entry(ask).and_modify(|used| *used = trace.used);
            }
        }
    }

    /// Returns each program with its recorded file requests, least recently executed program first.
    pub fn all(&self) -> Vec<(Box<[u8]>, Vec<TraceEntry>)> {
        let mut programs: Vec<_> = self.of.iter().collect();
        programs.sort_by_key(|(_, trace)| trace.used);
        let asks = |trace: &Trace| trace.order.iter().map(|ask| TraceEntry::clone(ask)).collect();
        let programs = programs.into_iter();
        programs
            .map(|(program, trace)| ((**program).into(), asks(trace)))
            .collect()
    }

    /// Returns all recorded file requests, each with its program.
    pub fn entries(&self) -> impl Iterator<Item = (&Program, &TraceEntry)> {
        let all = self.of.iter();
        all.flat_map(|(program, trace)| trace.order.iter().map(move |entry| (program, &**entry)))
    }

    /// Records a file request that `program` made, for prefetching in later runs. Duplicates are ignored.
    pub fn add(&mut self, program: &Program, ask: TraceEntry) {
        let bytes = ask.bytes();
        let trace = match self.of.get_mut(program) {
            Some(trace) => trace,
            None => {
                self.evict(PROGRAMS_MAX - 1, BYTES_MAX, program);
                let trace = self.of.entry(Arc::clone(program)).or_default();
                trace.used = self.now;
                trace
            }
        };
        if trace.is_saturated || trace.known.contains_key(&ask) {
            return;
        }

        let ask = Arc::new(ask);
        trace.order.push(Arc::clone(&ask));
        trace.known.insert(ask, trace.used);
        trace.bytes += bytes;
        self.bytes += bytes;
        self.additions += 1;
        if trace.order.len() >= ENTRIES_MAX {
            let mut stale = trace.order.clone();
            stale.retain(|ask| trace.known.get(ask) != Some(&trace.used));
            stale.sort_by_cached_key(|ask| trace.known.get(ask).copied());
            trace.is_saturated = stale.is_empty();
            if trace.is_saturated {
                stale.extend(trace.order.get(ENTRIES_MAX).cloned());
            }
            self.remove(program, &stale.into_iter().take(EVICTED_MAX).collect());
        }
        self.evict(PROGRAMS_MAX, BYTES_MAX, program);
    }

    /// Removes `asks` from the file requests recorded for `program`, so that they are no longer prefetched.
    pub fn remove(&mut self, program: &[u8], asks: &HashSet<Arc<TraceEntry>>) {
        let Some(trace) = self.of.get_mut(program) else {
            return;
        };
        trace.order.retain(|ask| !asks.contains(ask));
        let gone: usize = asks
            .iter()
            .filter(|ask| trace.known.remove(*ask).is_some())
            .map(|ask| ask.bytes())
            .sum();
        trace.bytes -= gone;
        self.bytes -= gone;
    }

    fn evict(&mut self, programs: usize, bytes: usize, spared: &Program) {
        while self.of.len() > programs || self.bytes > bytes {
            let others = self.of.iter().filter(|(program, _)| *program != spared);
            let Some(oldest) = others.min_by_key(|(_, trace)| trace.used) else {
                return;
            };
            let oldest = Arc::clone(oldest.0);
            self.bytes -= self.of.remove(&oldest).map_or(0, |trace| trace.bytes);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn name(path: &str) -> TraceEntry {
        TraceEntry {
            path: path.as_bytes().into(),
            operation: TracedOperation::Name,
        }
    }

    fn program(name: &str) -> Program {
        name.as_bytes().into()
    }

    #[test]
    fn requests_are_recorded_once_in_order() {
        let mut traces = Traces::default();
        assert!(traces.of(b"/p").is_empty());
        for path in ["/b", "/a", "/b"] {
            traces.add(&program("/p"), name(path));
        }
        let asked = traces.of(b"/p");
        let paths: Vec<_> = asked.iter().map(|ask| &*ask.path).collect();
        assert_eq!(paths, [b"/b", b"/a"]);
        traces.remove(b"/p", &asked[..1].iter().cloned().collect());
        assert_eq!(traces.of(b"/p").len(), 1);
        traces.add(&program("/p"), name("/b"));
        assert_eq!(*traces.of(b"/p")[1], name("/b"));
    }

    #[test]
    fn traces_are_bounded() {
        let mut traces = Traces::default();
        for number in 0..ENTRIES_MAX + 5 {
            traces.add(&program("/p"), name(&format!("/{number}")));
        }
        let first = traces.of(b"/p");
        assert_eq!(first.len(), ENTRIES_MAX);
        // The next run needs only the beginning, and something new.
        traces.touch(b"/p", first[..5].iter().cloned());
        traces.add(&program("/p"), name("/new"));
        let second = traces.of(b"/p");
        assert!(second[..5] == first[..5] && second[5] == first[5 + EVICTED_MAX]);
        assert_eq!(*second[ENTRIES_MAX - EVICTED_MAX], name("/new"));

        for number in 0..PROGRAMS_MAX + 5 {
            let program = program(&format!("/p{number}"));
            traces.of(&program);
            traces.add(&program, name("/x"));
            traces.of(&program);
        }
        assert_eq!(traces.of.len(), PROGRAMS_MAX);
        // The oldest trace is evicted first.
        assert!(traces.of(b"/p").is_empty());
        let long = "x".repeat(4000);
        for number in 0..20_000 {
            traces.add(
                &program(&format!("/q{}", number % 40)),
                name(&format!("/{number}{long}")),
            );
        }
        assert!(traces.bytes <= BYTES_MAX);
        let sum: usize = traces.of.values().map(|trace| trace.bytes).sum();
        assert_eq!(sum, traces.bytes);
    }
}
