//! Prefetches files for programs that read a directory's files in order. Home opens the next files in advance
//! and sends their contents to the node.
//!
//! Once the [window](super::scans) is large, opening a directory already prefetches its first files. If a program is
//! walking a tree, prefetching continues into the next directory.
//!
//! The node reports which prefetched files a program opened ([`Prefetcher::record_prefetch_hits`]). Home
//! sends those files immediately when the program next starts on a new node.

use std::collections::{HashMap, HashSet};
use std::time::Instant;

use afield_abi::fuse::{OPEN_FOR_EXECUTION, Opcode, OpenRequest, ReplyHeader};
use afield_link::contents::CHUNK_BYTES;
use afield_link::prefetch::Item;
use afield_link::shortcuts::Shortcut;
use afield_linux::Pid;
use zerocopy::FromBytes;

use super::order::{Entries, Order};
use super::round::{Reading, Round};
use super::scans::{Step, Visit};
use super::secrets::Secrets;
use super::traces::{Program, TraceEntry, TracedOperation};
use super::{PAYLOAD_BYTES, PrefetchBatch, Prefetcher, TRACES, is_due};
use crate::files::decode::RequestCursor;
use crate::files::disclosure::Advance;
use crate::files::inodes::stat_descriptor;

/// Maximum sum of the windows of directories that are read in turn. Beyond the capacity of the node's cache, each
/// window would evict the others before they are used.
const INTERLEAVED_FILES_MAX: usize = 4096;

/// Each prefetched file may hold two descriptors, so those windows also get only this fraction of home's cache of them.
const DESCRIPTOR_SHARE: usize = 8;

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

/// The files that guests have last read, and those that home has sent in advance.
#[derive(Debug, Default)]
pub(super) struct SequentialState {
    /// The pid of the last guest to open a directory, and whether that guest reads files. The second value is
    /// a guess: opening a file sets it, and unlinking a file clears it. Home uses the guess to avoid
    /// prefetching file data for programs such as `find` and `rm`.
    walker: (Pid, bool),
    /// Inode IDs of the directory and the file that were most recently requested or prefetched.
    latest: Option<(u64, u64)>,
    /// Prefetched files that no guest is known to have opened.
    unused: HashMap<u64, PrefetchedFile>,
    /// Inode IDs of the files that prefetch passed over, such as empty or large ones. Opens of these files
    /// are ignored when detecting whether a guest reads a directory's files in order.
    skipped: HashSet<u64>,
    secrets: Secrets,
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
    /// The requests that go with its open, and that have been answered in advance too.
    companions: Vec<TraceEntry>,
}

impl SequentialState {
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

    /// Records that the file with ID `inode` was left out of a prefetch. If a guest later opens that
    /// file, this does not count as a misprediction.
    fn skip(&mut self, inode: u64) {
        if self.skipped.len() >= UNUSED_MAX {
            self.skipped.clear();
        }
        self.skipped.insert(inode);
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
        let Ok(mut request) = RequestCursor::new(request) else {
            return Ok(());
        };
        if self.is_off() || failed {
            return Ok(());
        }

        let inode = request.header.inode;
        let opcode = Opcode::from_wire(request.header.opcode);
        self.sequential.lock().note_request(request.header.pid, opcode);
        match opcode {
            Some(Opcode::Open) => {
                let flags = request
                    .record::<OpenRequest>()
                    .map_or(u32::MAX, |open| open.flags);
                let others = (libc::O_ACCMODE | libc::O_TRUNC) as u32 | OPEN_FOR_EXECUTION;
                let file = self.files.tree.inodes.get(inode).ok();
                let file = file.filter(|_| flags & others == libc::O_RDONLY as u32);
                let Some((directory, file)) = file.and_then(|file| Some((file.parent()?, file))) else {
                    return Ok(());
                };
                if let Ok(stat) = self.files.tree.stat(&file) {
                    self.sequential.lock().secrets.note_open(&file, &stat);
                }

                let count = self.window_after(directory, inode);
                self.send_following(program, directory, (inode, count), &mut send)?;
                self.prefetch_package(program, inode, &mut send)?;
                self.prefetch_tracked(program, inode, &mut send)
            }
            Some(Opcode::OpenDirectory) => {
                let reads_files = self.sequential.lock().walker.1;
                let count = if reads_files {
                    self.scans.lock().inherited_window(&Visit::Read)
                } else {
                    0
                };
                self.send_following(program, inode, (0, count), send)
            }
            _ => Ok(()),
        }
    }

    /// Records the open of `file`, and returns how many of the next files in `directory` to prefetch.
    fn window_after(&self, directory: u64, file: u64) -> usize {
        let was_skipped = self.sequential.lock().skipped.remove(&file);
        if was_skipped {
            // Once the withheld files turn out to be a data set, the scan must pass over them again.
            let is_released =
                self.last_advance(file) == Advance::Nothing && self.advance(file) == Advance::Contents;
            return match is_released {
                true => self.scans.lock().trend(&Visit::Read).window.max(1),
                false => 0,
            };
        }

        let latest = self.sequential.lock().latest.replace((directory, file));
        let (key, now, usual) = ((directory, Visit::Read), Instant::now(), self.reading_order());
        let last = self.scans.lock().get(&key, now).map(|scan| scan.last);
        let step = match (last, latest) {
            (Some(last), _) => self.children(directory, libc::S_IFREG).step((last, file), usual),
            (None, Some(latest)) if self.continues_walk(latest, (directory, file)) => Step::Next(usual),
            (None, _) => Step::Near,
        };

        let total = INTERLEAVED_FILES_MAX.min(self.files.tree.inodes.budget.limit() / DESCRIPTOR_SHARE);
        let mut scans = self.scans.lock();
        let window = scans.miss(&key, file, step, now);
        window.min(
            total
                .checked_div(scans.trend(&key.1).interleaved)
                .unwrap_or(window),
        )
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
        if count == 0 {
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
                .or_else(|| round.next_on_walk(directory));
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
        let files = self.children(directory, libc::S_IFREG);
        let (mut last, mut looked) = (None, 0);

        for (inode, _) in files.after(Some(after), self.reading_order()).take(count) {
            if round.bytes >= BYTES_MAX {
                break;
            }
            if self.is_secret(directory, inode).unwrap_or(true) {
                self.sequential.lock().skip(inode);
            } else {
                self.send_file(round, program, inode, Reading::Plain);
            }
            (last, looked) = (Some(inode), looked + 1);
            if round.answers.payload.len() >= PAYLOAD_BYTES {
                send(round.take_batch())?;
            }
        }

        if let Some(last) = last {
            self.sequential.lock().latest = Some((directory, last));
            self.scans
                .lock()
                .advance(&(directory, Visit::Read), last, Instant::now());
        }
        Ok(looked)
    }

    fn is_secret(&self, directory: u64, file: u64) -> Option<bool> {
        let tree = &self.files.tree;
        let (directory, file) = (tree.inodes.get(directory).ok()?, tree.inodes.get(file).ok()?);
        let stat = tree.stat(&file).ok()?;
        Some(self.sequential.lock().secrets.include(&directory, &file, &stat))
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
            None => self.sequential.lock().skip(inode),
            Some((path, pieces)) => {
                self.note_unfollowed(inode);
                self.expect_open(program, inode, path, Some(pieces), Vec::new());
            }
        }
    }

    /// Remembers a prefetched file or directory until the node reports that a guest has opened it.
    pub(super) fn expect_open(
        &self,
        program: Option<&Program>,
        inode: u64,
        path: Program,
        pieces: Option<u32>,
        companions: Vec<TraceEntry>,
    ) {
        let Some(program) = program.cloned() else { return };
        let unused = &mut self.sequential.lock().unused;
        if unused.len() >= UNUSED_MAX {
            unused.clear();
        }
        unused.insert(
            inode,
            PrefetchedFile {
                program,
                path,
                pieces,
                companions,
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
            && files(directory).first() == Some(&file)
            && files(before).last() == Some(&last)
    }

    /// Returns the next sibling of `directory`, so that prefetching can continue there. Returns `None` unless
    /// guests have recently read files in the previous sibling, which suggests that they visit the
    /// directories in order.
    fn next_directory(&self, directory: u64) -> Option<u64> {
        let parent = self.files.tree.inodes.get(directory).ok()?.parent()?;
        let all = self.ordered_children(parent, libc::S_IFDIR);
        let at = all.iter().position(|inode| *inode == directory)?;
        let before = (*all.get(at.checked_sub(1)?)?, Visit::Read);
        self.scans.lock().get(&before, Instant::now())?;
        all.get(at + 1).copied()
    }

    /// Returns the order that guests have last followed in reading files.
    fn reading_order(&self) -> Order {
        self.scans.lock().trend(&Visit::Read).order
    }

    /// Returns the inode IDs of the [`children`](Self::children) in that order.
    fn ordered_children(&self, directory: u64, kind: u32) -> Vec<u64> {
        let children = self.children(directory, kind);
        children
            .after(None, self.reading_order())
            .map(|(inode, _)| inode)
            .collect()
    }

    /// Returns a directory's entries of file type `kind`, as far as they are in the inode table.
    fn children(&self, directory: u64, kind: u32) -> Entries {
        let mut within = self.files.tree.inodes.children(directory, CHILDREN_MAX);
        within.retain(|inode| inode.identity.kind == kind);
        Entries::new(
            within
                .iter()
                .filter_map(|inode| Some((inode.id, inode.name()?.into_bytes().into()))),
        )
    }

    /// Records that guests have opened the prefetched files with inode IDs `inodes`. The node reports these
    /// opens, since it served them from its cache. When the same program next starts, these files are
    /// prefetched immediately.
    pub fn record_prefetch_hits(&self, inodes: &[u64]) {
        for inode in inodes {
            self.note_open(*inode);
            if let Ok(inode) = self.files.tree.inodes.get(*inode) {
                self.disclosure().note_hit(&inode);
            }
        }

        let mut reading = self.sequential.lock();
        let mut traces = TRACES.lock();
        for sent in inodes.iter().filter_map(|inode| reading.unused.remove(inode)) {
            for companion in sent.companions {
                traces.add(&sent.program, companion);
            }
            let mut add = |operation| {
                let path = (*sent.path).into();
                traces.add(&sent.program, TraceEntry { path, operation });
            };

            let Some(pieces) = sent.pieces else {
                add(TracedOperation::Listing);
                continue;
            };
            add(TracedOperation::Open { executes: false });
            (0..pieces).for_each(|piece| add(TracedOperation::Pieces(piece, piece + 1)));
        }
    }
}

impl Round<'_> {
    /// Opens a file before a guest asks for it. Sends the node the FUSE `OPEN` reply, and tells the node to
    /// fetch the file's data.
    ///
    /// Returns the file's path and its size in chunks. Returns `None` if the file is unexpectedly empty, too large or
    /// cannot be opened.
    fn prefetch_file(&mut self, inode: u64, reading: Reading) -> Option<(Program, u32)> {
        let size = self
            .files
            .tree
            .descriptor(inode)
            .and_then(|descriptor| stat_descriptor(&*descriptor));
        let size = size.ok()?.stx_size;
        if size > FILE_BYTES_MAX || (size == 0) != (reading == Reading::Empty) {
            return None;
        }
        let handle = match reading {
            Reading::Plain | Reading::Empty => self.open(inode, Opcode::Open, false)?,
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
