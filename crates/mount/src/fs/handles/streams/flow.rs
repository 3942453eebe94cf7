//! What is known of one connection.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};

use afield_link::fd_channel::Connection;
use afield_link::streams::{
    self, BEHIND, EAGER_BYTES, EVENT, HELD, MORE, OUTPUT, UNKNOWN, WHOLE, WINDOW_BYTES, WRITE_BYTES_MAX, cost,
};

use super::IN;
use crate::session::{MemoryTask, STAT_BYTES};

/// Most bytes of all streams of a session that wait to be read here.
pub(super) const AHEAD_BYTES_MAX: usize = 256 << 20;

pub(super) const BROKEN: u32 = (libc::POLLRDHUP | libc::POLLHUP | libc::POLLERR) as u32;

const ENDED: u32 = (libc::POLLRDHUP | libc::POLLERR) as u32;

#[derive(Debug, Default)]
pub(super) struct Flow {
    /// Held while something about it is sent home.
    pub(super) order: Mutex<()>,
    pub(super) state: Mutex<State>,
}

#[derive(Debug, Default)]
pub(super) struct State {
    /// Home has told of it, and has not been asked since.
    pub(super) known: bool,
    /// It is an output of the job's: all that is known is for how much there is room.
    pub(super) output: bool,
    /// What `fstat` says of that, if home has told.
    pub(super) status: Vec<u8>,
    /// The frame id of the last that it was asked.
    pub(super) last: u64,
    pub(super) ahead: Come,
    /// In place of that: the connection itself, of which may be taken what home has said has come.
    pub(super) here: Option<Here>,
    /// There is more of it at home.
    pub(super) more: bool,
    /// And it does not come by itself.
    pub(super) held: bool,
    /// `POLL*`.
    pub(super) ready: u32,
    /// Something was written by way of home since it told of all: not all of that may be in the connection.
    pub(super) written: bool,
    /// Writes in a row for which home was asked, so that it has nothing left to do.
    pub(super) settling: u32,
    /// Cost of all that was written without an answer.
    pub(super) spent: u64,
    pub(super) limit: u64,
    /// Reads of so many bytes, which are on their way.
    pub(super) parked: Vec<Parked>,
    /// An error that home reports only once, stored for the next call.
    pub(super) failed: Option<i32>,
}

/// A read that waits for what home is about to tell, and what makes it again.
pub(super) struct Parked {
    pub(super) size: usize,
    pub(super) again: MemoryTask,
}

impl std::fmt::Debug for Parked {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(formatter, "Parked({})", self.size)
    }
}

/// A connection that home has handed over.
#[derive(Debug)]
pub(super) struct Here {
    pub(super) connection: Arc<Connection>,
    /// How much has come and how much was taken since home told of all.
    pub(super) come: u64,
    pub(super) taken: u64,
}

/// What has come, in pieces.
#[derive(Debug, Default)]
pub(super) struct Come {
    pub(super) pieces: VecDeque<Vec<u8>>,
    /// Bytes of the first piece that have been read.
    pub(super) start: usize,
    pub(super) length: usize,
    /// Those of all streams.
    pub(super) all: Arc<AtomicUsize>,
}

impl Drop for Come {
    fn drop(&mut self) {
        self.clear();
    }
}

impl Come {
    pub(super) fn clear(&mut self) {
        self.all.fetch_sub(self.length, Ordering::Relaxed);
        (self.start, self.length) = (0, 0);
        self.pieces = VecDeque::new();
    }

    /// Whether there is room for so many more bytes.
    pub(super) fn has_room(&self, bytes: usize) -> bool {
        self.length + bytes <= WINDOW_BYTES && self.all.load(Ordering::Relaxed) + bytes <= AHEAD_BYTES_MAX
    }

    pub(super) fn push(&mut self, bytes: &[u8]) {
        if !bytes.is_empty() {
            self.all.fetch_add(bytes.len(), Ordering::Relaxed);
            self.length += bytes.len();
            self.pieces.push_back(bytes.to_vec());
        }
    }

    /// The first bytes, of which there must be so many; with `peek` they stay.
    pub(super) fn take(&mut self, count: usize, peek: bool) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(count);
        let (mut index, mut start) = (0, self.start);
        while let Some(piece) = self.pieces.get(index).filter(|_| bytes.len() < count) {
            let end = piece.len().min(start + count - bytes.len());
            bytes.extend_from_slice(&piece[start..end]);
            (index, start) = match end == piece.len() {
                true => (index + 1, 0),
                false => (index, end),
            };
        }
        if !peek {
            self.pieces.drain(..index);
            self.start = start;
            self.length -= bytes.len();
            self.all.fetch_sub(bytes.len(), Ordering::Relaxed);
        }
        bytes
    }
}

impl State {
    /// Whether what is missing of so many bytes is on its way: home tells of so many whether they are read or not.
    pub(super) fn expects(&self, size: usize) -> bool {
        self.known && self.more && !self.held && self.there() < size && size <= EAGER_BYTES
    }

    /// How much there is to be read without asking.
    pub(super) fn there(&self) -> usize {
        match &self.here {
            Some(here) => usize::try_from(here.come.saturating_sub(here.taken)).unwrap_or(usize::MAX),
            None => self.ahead.length,
        }
    }

    /// Reads that need not wait any longer.
    pub(super) fn unpark(&mut self) -> Vec<MemoryTask> {
        if self.parked.is_empty() {
            return Vec::new();
        }
        let parked = std::mem::take(&mut self.parked);
        let waits = |read: &Parked| self.expects(read.size);
        let (stay, go): (Vec<_>, Vec<_>) = parked.into_iter().partition(waits);
        self.parked = stay;
        go.into_iter().map(|read| read.again).collect()
    }

    pub(super) fn forget(&mut self) {
        self.known = false;
        self.status.clear();
        self.ahead.clear();
    }

    /// All that has come is read.
    pub(super) fn note_empty(&mut self) {
        // At its end a connection can be read, and a pipe has lost its writers.
        if self.there() == 0 && !self.more && self.ready & ENDED == 0 {
            self.ready &= !IN;
        }
    }

    /// Home is asked something.
    pub(super) fn begin(&mut self, id: u64) {
        self.forget();
        self.last = id;
    }

    pub(super) fn has_room(&self, bytes: usize) -> bool {
        self.known
            && self.ready & BROKEN == 0
            && (self.output || bytes <= WRITE_BYTES_MAX)
            && self.spent.saturating_add(self.cost(bytes)) <= self.limit
    }

    /// What a write takes of the room.
    pub(super) fn cost(&self, bytes: usize) -> u64 {
        match self.output {
            true => bytes as u64,
            false => cost(bytes),
        }
    }

    /// Whether it is known what it is ready for, and what there is to read.
    pub(super) fn is_told(&self) -> bool {
        self.known && !self.output
    }

    /// True if somebody may have waited for that.
    pub(super) fn hear(&mut self, news: &streams::News<'_>) -> bool {
        let flags = news.head.flags.get();
        // What was asked last is answered: by what comes right behind this.
        let current = self.last == news.head.after.get();
        if flags & UNKNOWN != 0 {
            if current {
                self.forget();
            }
            return !self.output;
        }
        let whole = flags & WHOLE != 0;
        if !current || !(whole || self.known) {
            // The state is stale, but home reports an edge only once: the answer to the request may come without news.
            return flags & EVENT != 0;
        }
        if flags & OUTPUT != 0 {
            if news.data.len() == STAT_BYTES {
                self.status = news.data.to_vec();
            }
            (self.known, self.output) = (true, true);
            self.limit = news.head.limit.get();
            return false;
        }
        // Also what those who poll it have been told before home was asked: what has happened since is an event.
        let before = self.ready;
        if whole {
            self.ahead.clear();
            self.written = flags & BEHIND != 0;
        }
        if !self.ahead.has_room(news.data.len()) {
            // Home tells more than it may, or there is too much of all: it is asked.
            self.forget();
            return true;
        }
        match (news.here(), &mut self.here) {
            (Some(come), Some(here)) => {
                here.come = come;
                if whole {
                    here.taken = 0;
                }
            }
            (None, None) => self.ahead.push(news.data),
            // Home is asked.
            _ => {
                self.forget();
                return true;
            }
        }
        self.known = true;
        self.more = flags & MORE != 0;
        self.held = flags & HELD != 0;
        self.ready = news.head.ready.get();
        self.limit = news.head.limit.get();
        self.note_empty();
        self.ready & !before != 0 || flags & EVENT != 0
    }
}
