//! Files beside one that is opened. Whoever reads the files of a directory in turn, or a compiler its headers, finds those that follow
//! open, with what is in them, before he asks.
//!
//! Programs go through a directory as it is listed, in which order files are numbered, or by name, as shells expand patterns. The order in which
//! one file closely follows the last one is taken. How many go ahead is bounded by what is used of them: a question about a file that follows all
//! that were told says that those were read, and the next time it is twice as many. A question about another one halves it. Directories that are opened
//! after others have been read in turn bring their first files at once. Where a directory ends, the one beside it goes on, if the one before was read, too: so
//! does whoever searches a tree.
//!
//! The node says which of them a program has opened ([`FileService::opened_beside`]). Those are noted as if the program had asked, so that its next
//! start on a new node has them at once.
//!
//! Of a directory with few files all go ahead when the second is opened: a program that reads its own in an order of its own, such as
//! those of a locale, needs most of them.

use std::cmp::Ordering;
use std::collections::{HashMap, HashSet};
use std::ffi::CString;
use std::sync::Arc;
use std::time::Instant;

use afield_abi::fuse::{OPEN_FOR_EXECUTION, Opcode, OpenRequest, ReplyHeader};
use afield_link::contents::PIECE_BYTES;
use afield_link::prefetch::Item;
use zerocopy::FromBytes;

use super::round::Round;
use super::traces::{Ask, Program, What};
use super::{AGAIN, Answers, LATELY_MAX, PAYLOAD_BYTES, TRACES, is_due, lock};
use crate::files::decode::Request;
use crate::files::nodes::stat_descriptor;
use crate::files::{FileService, READING};

/// Files that go ahead at first, and at most.
const FILES_MIN: usize = 8;
const FILES_MAX: usize = 256;

/// A directory with no more than this has few.
const FEW: usize = 32;

/// A file follows another one if there are fewer than so many between them: a program may want only those of one kind.
const BETWEEN_MAX: usize = 16;

/// So many were used before a directory brings files when it is opened.
const FILES_SURE: usize = 32;

/// Largest file that goes ahead.
const FILE_BYTES_MAX: u64 = 256 << 10;

/// Most bytes that go ahead at a time, but for the last file.
const BYTES_MAX: usize = 512 << 10;

/// Most files of a directory that are looked at.
const WITHIN_MAX: usize = 4096;

/// Most files that went ahead and are remembered for whoever opens them.
const UNUSED_MAX: usize = 8192;

/// How a program goes through a directory.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
enum Order {
    /// As it is listed.
    #[default]
    Listed,
    /// As a shell sorts it.
    Named,
}

/// How a session's guests read files.
#[derive(Debug, Default)]
pub(super) struct Reading {
    /// How many files were last worth sending, and in which order.
    window: usize,
    order: Order,
    /// The last file of a directory that was asked for or sent, and when.
    directories: HashMap<u64, (u64, Instant)>,
    /// The last of all, with its directory.
    latest: Option<(u64, u64)>,
    /// Directories of which more than one file was asked for.
    several: HashSet<u64>,
    /// What went ahead, and nobody is known to have opened.
    unused: HashMap<u64, Sent>,
    /// Files among those that could not: an empty one, or a large one. To open them says nothing.
    skipped: HashSet<u64>,
}

/// A file that went ahead.
#[derive(Debug)]
struct Sent {
    /// Who was reading files beside it.
    program: Program,
    path: Program,
    pieces: u32,
}

impl Reading {
    /// The last file of a directory that was asked for or sent, if that is worth comparing with this one.
    fn last(&self, directory: u64, file: u64, now: Instant) -> Option<u64> {
        let (last, since) = *self.directories.get(&directory)?;
        let is_recent = now.duration_since(since) < AGAIN;
        (is_recent && !self.skipped.contains(&file)).then_some(last)
    }

    /// Whether files of a directory were asked for or sent lately.
    fn is_read(&self, directory: u64, now: Instant) -> bool {
        let last = self.directories.get(&directory);
        last.is_some_and(|(_, since)| now.duration_since(*since) < AGAIN)
    }

    /// A file was opened, and home was asked; `follows` is the order in which it follows the [last](Self::last) one, if in any. How many that follow it are to go ahead.
    fn opened(&mut self, directory: u64, file: u64, now: Instant, follows: Option<Order>) -> usize {
        if self.directories.len() >= LATELY_MAX {
            self.directories
                .retain(|_, (_, since)| now.duration_since(*since) < AGAIN);
        }
        if self.directories.len() >= LATELY_MAX || self.skipped.remove(&file) {
            return 0;
        }
        let is_first = self.last(directory, file, now).is_none();
        self.sent(directory, file, now);
        match follows {
            Some(order) => {
                self.order = order;
                self.window = (2 * self.window).clamp(FILES_MIN, FILES_MAX);
                self.window
            }
            None if is_first => match self.is_sure() {
                true => self.window,
                false => 0,
            },
            None => {
                self.window /= 2;
                0
            }
        }
    }

    /// Whether this is the second file of a directory that home is asked for. To be called before that is noted.
    fn is_second(&mut self, directory: u64) -> bool {
        if self.several.len() >= LATELY_MAX {
            self.several.clear();
        }
        self.directories.contains_key(&directory) && self.several.insert(directory)
    }

    fn is_sure(&self) -> bool {
        self.window >= FILES_SURE
    }

    /// A file went ahead.
    fn expect(&mut self, node: u64, sent: Sent) {
        if self.unused.len() >= UNUSED_MAX {
            self.unused.clear();
        }
        self.unused.insert(node, sent);
    }

    /// A file did not go with those around it.
    fn skip(&mut self, node: u64) {
        if self.skipped.len() >= UNUSED_MAX {
            self.skipped.clear();
        }
        self.skipped.insert(node);
    }

    /// These went ahead, up to this one.
    fn sent(&mut self, directory: u64, last: u64, now: Instant) {
        self.directories.insert(directory, (last, now));
        self.latest = Some((directory, last));
    }
}

impl FileService {
    /// Before a request is answered that opens a file to read it, or a directory: what will be opened next, as it seems. `send` is given that.
    ///
    /// # Errors
    /// Those of `send`.
    pub fn beside_early<E>(
        &self,
        program: Option<&Program>,
        request: &[u8],
        reply: &[u8],
        mut send: impl FnMut(Answers) -> Result<(), E>,
    ) -> Result<(), E> {
        let failed = ReplyHeader::read_from_prefix(reply).is_ok_and(|(header, _)| header.error != 0);
        let Ok(mut request) = Request::new(request) else {
            return Ok(());
        };
        if self.early.is_off() || failed {
            return Ok(());
        }
        let node = request.header.node;
        match Opcode::from_wire(request.header.opcode) {
            Some(Opcode::Open) => {
                let flags = request
                    .record::<OpenRequest>()
                    .map_or(u32::MAX, |open| open.flags);
                let others = (libc::O_ACCMODE | libc::O_TRUNC) as u32 | OPEN_FOR_EXECUTION;
                let directory = self.nodes.get(node).ok().and_then(|node| node.parent());
                match directory.filter(|_| flags & others == libc::O_RDONLY as u32) {
                    Some(directory) => {
                        let now = Instant::now();
                        let (last, latest, order) = {
                            let reading = lock(&self.early.beside);
                            (reading.last(directory, node, now), reading.latest, reading.order)
                        };
                        let order = match (last, latest) {
                            (Some(last), _) => {
                                follows(&self.within(directory, libc::S_IFREG), (last, node), order)
                            }
                            (None, Some(latest)) => self.goes_on(latest, (directory, node)).then_some(order),
                            (None, None) => None,
                        };
                        let (is_second, count) = {
                            let mut reading = lock(&self.early.beside);
                            let is_second = reading.is_second(directory);
                            (is_second, reading.opened(directory, node, now, order))
                        };
                        match is_second && self.nodes.within(directory, FEW + 1).len() <= FEW {
                            true => self.send_beside(program, directory, (0, FEW), send),
                            false => self.send_beside(program, directory, (node, count), send),
                        }
                    }
                    None => Ok(()),
                }
            }
            Some(Opcode::OpenDirectory) => {
                self.walk_early(node, &mut send)?;
                let count = {
                    let reading = lock(&self.early.beside);
                    if reading.is_sure() { reading.window } else { 0 }
                };
                self.send_beside(program, node, (0, count), send)
            }
            _ => Ok(()),
        }
    }

    /// Sends up to `count` files of a directory after this one, and of directories beside it; if there is none, from the first on, and the names there
    /// if they have not been sent.
    fn send_beside<E>(
        &self,
        program: Option<&Program>,
        mut directory: u64,
        (mut after, mut count): (u64, usize),
        mut send: impl FnMut(Answers) -> Result<(), E>,
    ) -> Result<(), E> {
        // Who watches files would see them opened.
        if count == 0 || self.guests_see(READING) {
            return Ok(());
        }
        let Some(mut round) = Round::new(self) else {
            return Ok(());
        };
        loop {
            if after == 0 && is_due(&self.early.listed, directory) {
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

    /// The part of one directory. How many files were looked at.
    fn send_files<E>(
        &self,
        round: &mut Round<'_>,
        program: Option<&Program>,
        directory: u64,
        (after, count): (u64, usize),
        send: &mut impl FnMut(Answers) -> Result<(), E>,
    ) -> Result<usize, E> {
        let files = self.within_in_order(directory, libc::S_IFREG);
        let at = files.iter().position(|(node, _)| *node == after);
        let (mut last, mut looked) = (None, 0);
        for (node, _) in files.into_iter().skip(at.map_or(0, |at| at + 1)).take(count) {
            if round.bytes >= BYTES_MAX {
                break;
            }
            match (round.beside(node), program) {
                (None, _) => lock(&self.early.beside).skip(node),
                (Some((path, pieces)), Some(program)) => {
                    let program = Arc::clone(program);
                    let sent = Sent {
                        program,
                        path,
                        pieces,
                    };
                    lock(&self.early.beside).expect(node, sent);
                }
                (Some(_), None) => {}
            }
            (last, looked) = (Some(node), looked + 1);
            if round.answers.payload.len() >= PAYLOAD_BYTES {
                send(round.cut())?;
            }
        }
        if let Some(last) = last {
            lock(&self.early.beside).sent(directory, last, Instant::now());
        }
        Ok(looked)
    }

    /// Whether a file is the first in its directory, and the one before was the last in another, on the way through a tree.
    fn goes_on(&self, (before, last): (u64, u64), (directory, file): (u64, u64)) -> bool {
        let files = |directory| self.within_in_order(directory, libc::S_IFREG);
        before != directory
            && self.is_walked()
            && files(directory).first().is_some_and(|(node, _)| *node == file)
            && files(before).last().is_some_and(|(node, _)| *node == last)
    }

    /// The directory that follows one beside it, if files of the one before it have been read as well.
    fn next_directory(&self, directory: u64) -> Option<u64> {
        let parent = self.nodes.get(directory).ok()?.parent()?;
        let all = self.within_in_order(parent, libc::S_IFDIR);
        let at = all.iter().position(|(node, _)| *node == directory)?;
        let (before, _) = all.get(at.checked_sub(1)?)?;
        let was_read = lock(&self.early.beside).is_read(*before, Instant::now());
        all.get(at + 1).filter(|_| was_read).map(|(node, _)| *node)
    }

    /// What of one kind was found in a directory, in the order in which files are read.
    pub(super) fn within_in_order(&self, directory: u64, kind: u32) -> Vec<(u64, CString)> {
        let mut all = self.within(directory, kind);
        let order = lock(&self.early.beside).order;
        all.sort_unstable_by(|one, other| order.compare(one, other));
        all
    }

    /// What of one kind was found in a directory, with names.
    fn within(&self, directory: u64, kind: u32) -> Vec<(u64, CString)> {
        let mut within = self.nodes.within(directory, WITHIN_MAX);
        within.retain(|node| node.identity.kind == kind);
        within
            .iter()
            .filter_map(|node| Some((node.id, node.name()?)))
            .collect()
    }

    /// Guests have opened these files without asking home. Those that went ahead are noted as opened and read by their programs.
    pub fn opened_beside(&self, nodes: &[u64]) {
        let mut reading = lock(&self.early.beside);
        let mut traces = lock(&TRACES);
        for sent in nodes.iter().filter_map(|node| reading.unused.remove(node)) {
            let pieces = (0..sent.pieces).map(|piece| What::Pieces(piece, piece + 1));
            for what in std::iter::once(What::Open { executes: false }).chain(pieces) {
                let path = (*sent.path).into();
                traces.add(&sent.program, Ask { path, what });
            }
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

/// In which order a file closely follows another one, if in any; the one in use is tried first.
fn follows(files: &[(u64, CString)], (last, file): (u64, u64), used: Order) -> Option<Order> {
    let find = |wanted| files.iter().find(|(node, _)| *node == wanted);
    let (last, file) = (find(last)?, find(file)?);
    let other = match used {
        Order::Listed => Order::Named,
        Order::Named => Order::Listed,
    };
    [used, other].into_iter().find(|order| {
        let is_on_the_way =
            |one: &&(u64, CString)| order.compare(last, one).is_lt() && order.compare(one, file).is_le();
        (1..=BETWEEN_MAX).contains(&files.iter().filter(is_on_the_way).count())
    })
}

impl Round<'_> {
    /// Opens a file for whoever will ask, and has its contents fetched if they do not go with that. Its path and how many pieces it has, if
    /// that was done.
    fn beside(&mut self, node: u64) -> Option<(Program, u32)> {
        let size = self.files.descriptor(node).and_then(|way| stat_descriptor(&*way));
        let Ok(size @ 1..=FILE_BYTES_MAX) = size.map(|stat| stat.stx_size) else {
            return None;
        };
        let handle = self.open(node, Opcode::Open, false)?;
        let end = size.div_ceil(PIECE_BYTES as u64) as u32;
        if end > 1 {
            self.push([node, 0], &Item::Pieces { node, first: 1, end });
        }
        // As long as it is open, there is a way to it.
        let path = self.files.path_of(node);
        // What nobody uses is not held open, so that it is in nobody's way. It is opened again when it is read.
        let _ = self.files.rest(handle, node);
        Some((path?, end))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn more_goes_ahead_while_it_is_used() {
        let now = Instant::now();
        let mut reading = Reading::default();
        let mut next = 1;
        let mut told = Vec::new();
        for turn in 0..7 {
            let follows = (turn > 0).then_some(Order::Listed);
            let count = reading.opened(1, next, now, follows);
            reading.sent(1, next + count as u64, now);
            next += count as u64 + 1;
            told.push(count);
        }
        assert_eq!(told, [0, 8, 16, 32, 64, 128, 256]);
        // Another directory is read as the first one was.
        assert_eq!(reading.opened(2, 5000, now, None), 256);
        // Who jumps about gets less, and then nothing.
        let back: Vec<_> = (0..6).map(|_| reading.opened(1, 3, now, None)).collect();
        assert_eq!((back, reading.window), (vec![0; 6], 4));
        assert_eq!(reading.opened(3, 9000, now, None), 0);
        assert_eq!(reading.opened(3, 9001, now + AGAIN, None), 0);
        assert!(!reading.is_second(4));
        reading.opened(4, 9100, now, None);
        assert!(reading.is_second(4) && !reading.is_second(4));
        // In a tree, the first file of a directory follows the last one of another.
        assert_eq!(reading.opened(5, 9200, now, Some(Order::Listed)), 8);
    }

    #[test]
    fn files_follow_as_they_are_listed_or_by_name() {
        // Listed as 0, 1, 2 and so on.
        let files: Vec<_> = (0..100)
            .map(|node| (node, CString::new(format!("f{node}")).unwrap()))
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
