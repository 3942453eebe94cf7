//! Prefetches files for programs that read a directory's files in order. Home opens the next files in advance
//! and sends their contents to the node. Both `readdir` order and name order, as in a shell glob, are
//! recognized.
//!
//! The *window* is the number of files to prefetch. It doubles when the node requests a file just past the
//! prefetched ones, and halves on an out-of-order request. With a large window, opening a directory already
//! prefetches its first files. If a program is walking a tree, prefetching continues into the next directory.
//!
//! The node reports which prefetched files a program opened ([`Prefetcher::record_prefetch_hits`]). Home
//! sends those files immediately when the program next starts on a new node.

use std::cmp::Ordering;
use std::collections::{HashMap, HashSet};
use std::ffi::CString;
use std::time::Instant;

use afield_abi::fuse::{OPEN_FOR_EXECUTION, Opcode, OpenRequest, ReplyHeader};
use afield_link::contents::CHUNK_BYTES;
use afield_link::prefetch::Item;
use afield_link::shortcuts::Shortcut;
use afield_linux::Pid;
use zerocopy::FromBytes;

use super::round::{Reading, Round};
use super::traces::{Operation, Program, TraceEntry};
use super::{PAYLOAD_BYTES, PrefetchBatch, Prefetcher, RECENT_MAX, REPEAT_INTERVAL, TRACES, is_due, lock};
use crate::files::READING;
use crate::files::decode::Request;
use crate::files::inodes::stat_descriptor;

/// Initial number of files prefetched when a guest opens a directory's files in order. The number doubles
/// with each further such open, up to `FILES_MAX`.
const FILES_MIN: usize = 8;
const FILES_MAX: usize = 256;

/// Maximum sum of the windows of directories that are read in turn. Beyond the capacity of the node's cache, each
/// window would evict the others before they are used.
const INTERLEAVED_FILES_MAX: usize = 4096;

/// Each prefetched file may hold two descriptors, so those windows also get only this fraction of home's cache of them.
const DESCRIPTOR_SHARE: usize = 8;

/// Maximum distance, in directory entries, between two opened files that still counts as sequential access.
/// Gaps are allowed because a program may skip files, such as all but `*.c`.
const GAP_MAX: usize = 16;

/// The read-ahead window size, in files, at which home starts prefetching a directory's first files as soon
/// as a guest opens the directory.
///
/// The window is the number of files that home prefetches ahead of a guest. It grows while the guest reads
/// files in order.
const CONFIDENT_WINDOW: usize = 32;

/// Maximum size of a prefetched file.
const FILE_BYTES_MAX: u64 = 256 << 10;

/// Maximum number of bytes prefetched in one batch for a guest that reads a directory's files in order. The
/// last file may take the batch over this limit.
const BYTES_MAX: usize = 512 << 10;

/// Maximum number of a directory's entries that are considered when choosing what to prefetch next.
const CHILDREN_MAX: usize = 4096;

/// Maximum number of prefetched but not yet opened files that are remembered. At this limit, all are
/// forgotten.
const UNUSED_MAX: usize = 8192;

/// The order in which a program traverses a directory.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum Order {
    /// The program opens a directory's files in the order in which `readdir` lists them.
    #[default]
    Listed,
    /// The program opens a directory's files in name order, as in a shell glob.
    Named,
}

/// State for detecting that a node's guests are opening a directory's files in sequence.
#[derive(Debug, Default)]
pub(super) struct SequentialState {
    /// Number of files to prefetch ahead of a guest that opens a directory's files in order.
    window: usize,
    order: Order,
    /// The pid of the last guest to open a directory, and whether that guest reads files. The second value is
    /// a guess: opening a file sets it, and unlinking a file clears it. Home uses the guess to avoid
    /// prefetching file data for programs such as `find` and `rm`.
    walker: (Pid, bool),
    /// Maps a directory's inode ID to the inode ID of the file last opened or prefetched in it, and to the time and
    /// the value of `misses` when that happened.
    directories: HashMap<u64, (u64, Instant, usize)>,
    /// Number of opens that have reached home.
    misses: usize,
    /// A decaying maximum of the misses between two in one directory, which estimates how many others are being read
    /// in turn.
    interleaved: usize,
    /// Inode IDs of the directory and the file that were most recently requested or prefetched.
    latest: Option<(u64, u64)>,
    /// Prefetched files that no guest is known to have opened.
    unused: HashMap<u64, PrefetchedFile>,
    /// Inode IDs of the files that prefetch passed over, such as empty or large ones. Opens of these files
    /// are ignored when detecting whether a guest reads a directory's files in order.
    skipped: HashSet<u64>,
}

/// A file that was sent to the node before any guest asked for it. If a guest then opens the file, later runs
/// of `program` prefetch it at startup.
#[derive(Debug)]
struct PrefetchedFile {
    /// The program whose open of a nearby file or directory triggered this prefetch.
    program: Program,
    path: Program,
    /// `None` for a directory.
    pieces: Option<u32>,
}

impl SequentialState {
    /// Returns the inode ID of the file last opened or prefetched in `directory`. If the newly opened `file`
    /// closely follows that one, a guest is probably reading the files in order.
    ///
    /// Returns `None` if the directory was not used recently, or if prefetching deliberately skipped `file`.
    fn last(&self, directory: u64, file: u64, now: Instant) -> Option<u64> {
        let (last, since, _) = *self.directories.get(&directory)?;
        let is_recent = now.duration_since(since) < REPEAT_INTERVAL;
        (is_recent && !self.skipped.contains(&file)).then_some(last)
    }

    /// Returns true if the node has recently opened a file in `directory`, or has been sent one by prefetch.
    fn is_read(&self, directory: u64, now: Instant) -> bool {
        let last = self.directories.get(&directory);
        last.is_some_and(|(_, since, _)| now.duration_since(*since) < REPEAT_INTERVAL)
    }

    /// Records that a guest has opened `file`, and returns how many of the next files in `directory` to
    /// prefetch. The number grows while the guest opens files in sequence.
    ///
    /// `follows` says which sequence this open continues: `readdir` order or name order. `None` means
    /// neither.
    fn opened(&mut self, directory: u64, file: u64, now: Instant, follows: Option<Order>) -> usize {
        if self.directories.len() >= RECENT_MAX {
            self.directories
                .retain(|_, (_, since, _)| now.duration_since(*since) < REPEAT_INTERVAL);
        }
        if self.directories.len() >= RECENT_MAX || self.skipped.remove(&file) {
            return 0;
        }

        let is_first = self.last(directory, file, now).is_none();
        if let Some((.., misses)) = self.directories.get(&directory).filter(|_| !is_first) {
            self.interleaved = (self.misses - misses).max(self.interleaved * 15 / 16);
        }
        self.misses += 1;
        self.sent(directory, file, now);
        match follows {
            Some(order) => {
                self.order = order;
                self.window = (2 * self.window).clamp(FILES_MIN, FILES_MAX);
                self.window
            }
            None if is_first => match self.is_confident() {
                true => self.window,
                false => 0,
            },
            None => {
                self.window /= 2;
                0
            }
        }
    }

    /// Updates the prediction of whether a guest that walks directories will also read their files. Opening a
    /// file sets the prediction to true; unlinking a file sets it to false. Only the last guest to open a
    /// directory is tracked.
    fn note_request(&mut self, pid: Pid, opcode: Option<Opcode>) {
        match (opcode, self.walker.0 == pid) {
            (Some(Opcode::OpenDirectory), false) | (Some(Opcode::Unlink), true) => self.walker = (pid, false),
            (Some(Opcode::Open), true) => self.walker.1 = true,
            _ => {}
        }
    }

    fn is_confident(&self) -> bool {
        self.window >= CONFIDENT_WINDOW
    }

    /// Records that the file with ID `inode` was left out of a prefetch. If a guest later opens that
    /// file, this does not count as a misprediction.
    fn skip(&mut self, inode: u64) {
        if self.skipped.len() >= UNUSED_MAX {
            self.skipped.clear();
        }
        self.skipped.insert(inode);
    }

    /// Records `last` as the file in `directory` that the node most recently opened or received by prefetch.
    fn sent(&mut self, directory: u64, last: u64, now: Instant) {
        self.directories.insert(directory, (last, now, self.misses));
        self.latest = Some((directory, last));
    }
}

impl Prefetcher {
    /// Prefetches the files likely to be opened next and passes them to `send`. Call before replying to a
    /// read-only open of a file or directory.
    ///
    /// # Errors
    ///
    /// Propagates errors from `send`.
    pub fn prefetch_sequential<E>(
        &self,
        program: Option<&Program>,
        request: &[u8],
        reply: &[u8],
        mut send: impl FnMut(PrefetchBatch) -> Result<(), E>,
    ) -> Result<(), E> {
        let failed = ReplyHeader::read_from_prefix(reply).is_ok_and(|(header, _)| header.error != 0);
        let Ok(mut request) = Request::new(request) else {
            return Ok(());
        };
        if self.is_off() || failed {
            return Ok(());
        }

        let inode = request.header.inode;
        let opcode = Opcode::from_wire(request.header.opcode);
        lock(&self.sequential).note_request(request.header.pid, opcode);
        match opcode {
            Some(Opcode::Open) => {
                let flags = request
                    .record::<OpenRequest>()
                    .map_or(u32::MAX, |open| open.flags);
                let others = (libc::O_ACCMODE | libc::O_TRUNC) as u32 | OPEN_FOR_EXECUTION;
                let directory = self
                    .files
                    .tree
                    .inodes
                    .get(inode)
                    .ok()
                    .and_then(|inode| inode.parent());
                match directory.filter(|_| flags & others == libc::O_RDONLY as u32) {
                    Some(directory) => {
                        let now = Instant::now();
                        let (last, latest, order) = {
                            let reading = lock(&self.sequential);
                            (reading.last(directory, inode, now), reading.latest, reading.order)
                        };
                        let order = match (last, latest) {
                            (Some(last), _) => {
                                follows(&self.children(directory, libc::S_IFREG), (last, inode), order)
                            }
                            (None, Some(latest)) => {
                                self.continues_walk(latest, (directory, inode)).then_some(order)
                            }
                            (None, None) => None,
                        };
                        let count = self.window_after(directory, inode, now, order);
                        self.send_following(program, directory, (inode, count), &mut send)?;
                        self.prefetch_package(program, inode, &mut send)
                    }
                    None => Ok(()),
                }
            }
            Some(Opcode::OpenDirectory) => {
                self.prefetch_walk(inode, &mut send)?;
                let count = {
                    let reading = lock(&self.sequential);
                    if reading.is_confident() && reading.walker.1 {
                        reading.window
                    } else {
                        0
                    }
                };
                self.send_following(program, inode, (0, count), send)
            }
            _ => Ok(()),
        }
    }

    /// Records the open of `file`, and returns how many of the next files in `directory` to prefetch.
    fn window_after(&self, directory: u64, file: u64, now: Instant, follows: Option<Order>) -> usize {
        let total = INTERLEAVED_FILES_MAX.min(self.files.tree.inodes.budget.limit() / DESCRIPTOR_SHARE);
        let mut reading = lock(&self.sequential);
        let window = reading.opened(directory, file, now, follows);
        window.min(total.checked_div(reading.interleaved).unwrap_or(window))
    }

    /// Prefetches up to `count` files that follow inode `after` in `directory`. If the directory has too few,
    /// continues in the directory that the guest is expected to visit next.
    ///
    /// If `after` is 0, starts at the first file. In that case the directory's listing is also prefetched,
    /// unless it was sent recently.
    fn send_following<E>(
        &self,
        program: Option<&Program>,
        mut directory: u64,
        (mut after, mut count): (u64, usize),
        mut send: impl FnMut(PrefetchBatch) -> Result<(), E>,
    ) -> Result<(), E> {
        // A guest's `inotify` watch would see the opens.
        if count == 0 || self.files.cache.guests_watch(READING) {
            return Ok(());
        }

        let Some(mut round) = Round::new(self, Shortcut::Files) else {
            return Ok(());
        };
        loop {
            if after == 0 && is_due(&self.listed, directory) {
                round.list(directory);
            }
            count -= self.send_files(&mut round, program, directory, (after, count), &mut send)?;
            if count == 0 || round.bytes >= BYTES_MAX {
                break;
            }
            let next = self
                .next_directory(directory)
                .or_else(|| self.next_on_walk(directory));
            let Some(next) = next else {
                break;
            };
            round.open(next, Opcode::OpenDirectory, false);
            (directory, after) = (next, 0);
            count -= 1;
        }
        round.finish(send)
    }

    /// Prefetches up to `count` regular files that follow inode `after` in `directory`. Returns how many
    /// files were prefetched or skipped.
    fn send_files<E>(
        &self,
        round: &mut Round<'_>,
        program: Option<&Program>,
        directory: u64,
        (after, count): (u64, usize),
        send: &mut impl FnMut(PrefetchBatch) -> Result<(), E>,
    ) -> Result<usize, E> {
        let files = self.ordered_children(directory, libc::S_IFREG);
        let at = files.iter().position(|(inode, _)| *inode == after);
        let (mut last, mut looked) = (None, 0);

        for (inode, _) in files.into_iter().skip(at.map_or(0, |at| at + 1)).take(count) {
            if round.bytes >= BYTES_MAX {
                break;
            }
            self.send_file(round, program, inode, Reading::Plain);
            (last, looked) = (Some(inode), looked + 1);
            if round.answers.payload.len() >= PAYLOAD_BYTES {
                send(round.take_batch())?;
            }
        }

        if let Some(last) = last {
            lock(&self.sequential).sent(directory, last, Instant::now());
        }
        Ok(looked)
    }

    /// Prefetches a file. If a guest opens it, it becomes part of the trace of `program`.
    pub(super) fn send_file(
        &self,
        round: &mut Round<'_>,
        program: Option<&Program>,
        inode: u64,
        reading: Reading,
    ) {
        match round.prefetch_file(inode, reading) {
            None => lock(&self.sequential).skip(inode),
            Some((path, pieces)) => self.expect_open(program, inode, path, Some(pieces)),
        }
    }

    /// Remembers a prefetched file or directory until the node reports that a guest has opened it.
    pub(super) fn expect_open(
        &self,
        program: Option<&Program>,
        inode: u64,
        path: Program,
        pieces: Option<u32>,
    ) {
        let Some(program) = program.cloned() else { return };
        let unused = &mut lock(&self.sequential).unused;
        if unused.len() >= UNUSED_MAX {
            unused.clear();
        }
        unused.insert(
            inode,
            PrefetchedFile {
                program,
                path,
                pieces,
            },
        );
    }

    /// Returns true if a guest that is reading a whole tree has just finished directory `before` and started
    /// on `directory`. That is the case if `last` is the final file in `before`, and `file` is the first file
    /// in `directory`.
    fn continues_walk(&self, (before, last): (u64, u64), (directory, file): (u64, u64)) -> bool {
        let files = |directory| self.ordered_children(directory, libc::S_IFREG);
        before != directory
            && self.is_walked()
            && files(directory).first().is_some_and(|(inode, _)| *inode == file)
            && files(before).last().is_some_and(|(inode, _)| *inode == last)
    }

    /// Returns the next sibling of `directory`, so that prefetching can continue there. Returns `None` unless
    /// guests have recently read files in the previous sibling, which suggests that they visit the
    /// directories in order.
    fn next_directory(&self, directory: u64) -> Option<u64> {
        let parent = self.files.tree.inodes.get(directory).ok()?.parent()?;
        let all = self.ordered_children(parent, libc::S_IFDIR);
        let at = all.iter().position(|(inode, _)| *inode == directory)?;
        let (before, _) = all.get(at.checked_sub(1)?)?;
        let was_read = lock(&self.sequential).is_read(*before, Instant::now());
        all.get(at + 1).filter(|_| was_read).map(|(inode, _)| *inode)
    }

    /// Returns a directory's entries of file type `kind`, in the order that guests will probably read them.
    /// That is `readdir` order or name order, whichever guests last followed. Only entries already in the
    /// inode table are included.
    pub(super) fn ordered_children(&self, directory: u64, kind: u32) -> Vec<(u64, CString)> {
        let mut all = self.children(directory, kind);
        let order = lock(&self.sequential).order;
        all.sort_unstable_by(|one, other| order.compare(one, other));
        all
    }

    /// Returns the inode IDs and names of a directory's entries of file type `kind`. Only entries already in
    /// the inode table are included.
    fn children(&self, directory: u64, kind: u32) -> Vec<(u64, CString)> {
        let mut within = self.files.tree.inodes.children(directory, CHILDREN_MAX);
        within.retain(|inode| inode.identity.kind == kind);
        within
            .iter()
            .filter_map(|inode| Some((inode.id, inode.name()?)))
            .collect()
    }

    /// Records that guests have opened the prefetched files with inode IDs `inodes`. The node reports these
    /// opens, since it served them from its cache. When the same program next starts, these files are
    /// prefetched immediately.
    pub fn record_prefetch_hits(&self, inodes: &[u64]) {
        let mut reading = lock(&self.sequential);
        let mut traces = lock(&TRACES);
        for sent in inodes.iter().filter_map(|inode| reading.unused.remove(inode)) {
            let mut add = |operation| {
                let path = (*sent.path).into();
                traces.add(&sent.program, TraceEntry { path, operation });
            };

            let Some(pieces) = sent.pieces else {
                add(Operation::Listing);
                continue;
            };
            add(Operation::Open { executes: false });
            (0..pieces).for_each(|piece| add(Operation::Pieces(piece, piece + 1)));
        }
    }
}

impl Order {
    fn compare(self, one: &(u64, CString), other: &(u64, CString)) -> Ordering {
        match self {
            Self::Listed => one.0.cmp(&other.0),
            Self::Named => one.1.cmp(&other.1),
        }
    }
}

/// Finds a sort order in which `file` comes shortly after `last`. The candidates are `readdir` order and name
/// order; `used` is tried first.
fn follows(files: &[(u64, CString)], (last, file): (u64, u64), used: Order) -> Option<Order> {
    let find = |wanted| files.iter().find(|(inode, _)| *inode == wanted);
    let (last, file) = (find(last)?, find(file)?);
    let other = match used {
        Order::Listed => Order::Named,
        Order::Named => Order::Listed,
    };
    [used, other].into_iter().find(|order| {
        let is_on_the_way =
            |one: &&(u64, CString)| order.compare(last, one).is_lt() && order.compare(one, file).is_le();
        (1..=GAP_MAX).contains(&files.iter().filter(is_on_the_way).count())
    })
}

impl Round<'_> {
    /// Opens a file before a guest asks for it. Sends the node the FUSE `OPEN` reply, and tells the node to
    /// fetch the file's data.
    ///
    /// Returns the file's path and its size in chunks. Returns `None` if the file is empty, too large or
    /// cannot be opened.
    fn prefetch_file(&mut self, inode: u64, reading: Reading) -> Option<(Program, u32)> {
        let size = self
            .files
            .tree
            .descriptor(inode)
            .and_then(|descriptor| stat_descriptor(&*descriptor));
        let Ok(size @ 1..=FILE_BYTES_MAX) = size.map(|stat| stat.stx_size) else {
            return None;
        };
        let handle = match reading {
            Reading::Plain => self.open(inode, Opcode::Open, false)?,
            Reading::Quiet => self.open_quietly(inode)?,
        };
        let end = size.div_ceil(CHUNK_BYTES as u64) as u32;
        if end > 1 && reading == Reading::Plain {
            self.push([inode, 0], &Item::Chunks { inode, first: 1, end });
        }
        // The inode has a cached descriptor while the file is open.
        let path = self.prefetcher.path_of(inode);
        self.suspend(handle, inode);
        Some((path?, end))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn prefetch_continues_while_it_is_used() {
        let now = Instant::now();
        let mut reading = SequentialState::default();
        let mut next = 1;
        let mut prefetched = Vec::new();
        for turn in 0..7 {
            let follows = (turn > 0).then_some(Order::Listed);
            let count = reading.opened(1, next, now, follows);
            reading.sent(1, next + count as u64, now);
            next += count as u64 + 1;
            prefetched.push(count);
        }
        assert_eq!(prefetched, [0, 8, 16, 32, 64, 128, 256]);
        // A new directory inherits the window.
        assert_eq!(reading.opened(2, 5000, now, None), 256);
        // Random access shrinks the window until prefetch stops.
        let back: Vec<_> = (0..6).map(|_| reading.opened(1, 3, now, None)).collect();
        assert_eq!((back, reading.window), (vec![0; 6], 4));
        assert_eq!(reading.opened(3, 9000, now, None), 0);
        assert_eq!(reading.opened(3, 9001, now + REPEAT_INTERVAL, None), 0);
        // In a tree, the first file of a directory follows the last one of another.
        assert_eq!(reading.opened(5, 9200, now, Some(Order::Listed)), 8);
    }

    #[test]
    fn directories_that_are_read_in_turn_are_counted() {
        let (now, mut reading) = (Instant::now(), SequentialState::default());
        let mut open = |directory| {
            reading.opened(directory, 1, now, None);
            reading.interleaved
        };
        assert!((0..200).all(|directory| open(directory) == 0));
        assert_eq!([0, 1, 1000, 1000].map(&mut open), [199, 199, 199, 186]);
        assert_eq!([1000; 60].map(&mut open).last(), Some(&0));
    }

    #[test]
    fn files_follow_as_they_are_listed_or_by_name() {
        // Listed as 0, 1, 2 and so on.
        let files: Vec<_> = (0..100)
            .map(|inode| (inode, CString::new(format!("f{inode}")).unwrap()))
            .collect();
        let order = |last, file, used| follows(&files, (last, file), used);
        assert_eq!(order(3, 4, Order::Listed), Some(Order::Listed));
        assert_eq!(
            order(3, 4, Order::Named),
            Some(Order::Named),
            "f3, f30 to f39, f4"
        );
        assert_eq!(order(1, 10, Order::Listed), Some(Order::Listed));
        assert_eq!(order(19, 2, Order::Listed), Some(Order::Named));
        assert_eq!(
            order(2, 19, Order::Listed),
            None,
            "too far, and before it by name"
        );
        assert_eq!(order(5, 5, Order::Named), None);
        assert_eq!(order(500, 5, Order::Named), None, "it is gone");
    }
}
