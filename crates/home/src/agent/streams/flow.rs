//! One stream that is read and written ahead: what the node has been told of it, and what it has done since.
//!
//! What has come stays in home's kernel until the guest has read it; the node has a copy. So whatever else is asked of the
//! connection meanwhile is answered by the kernel as ever.

use std::collections::{HashSet, VecDeque};
use std::net::SocketAddr;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use afield_link::fd_channel::{self, FdChannel, Given};
use afield_link::streams::{
    self, BEHIND, EAGER_BYTES, EVENT, HELD, HERE, Head, MORE, OUTPUT, UNKNOWN, WHOLE, WINDOW_BYTES, cost,
};
use rustix::event::PollFlags;
use rustix::net::{AddressFamily, Shutdown};

use super::input::Input;
use super::output::Output;
use super::passing::Waiting;
use super::readers::Others;
use crate::deputy::ready_for;
use crate::sys::stream;

/// So much is told for nothing of a connection that is read in larger pieces than are told, or read and written at once; from then on only
/// that there is something.
const WASTED_BYTES_MAX: usize = WINDOW_BYTES / 2;

/// Most bytes that are looked at at once, behind those that the node has been told of: a look begins with these.
const LOOK_BYTES: usize = 512 << 10;

/// Most bytes for which home's kernel is to have room, as far as its settings allow it.
const ROOM_BYTES_MAX: usize = WINDOW_BYTES;

/// Most bytes that wait on one connection.
pub(super) const KEPT_BYTES_MAX: usize = 64 << 20;

/// A node sends what none of ours does.
#[derive(Debug, thiserror::Error)]
#[error("a write to a connection exceeded its credit")]
pub struct TooMuch;

/// What the node knows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Told {
    ready: PollFlags,
    more: bool,
    /// Home's kernel did not have all that was written.
    behind: bool,
    /// How much has come since the connection was made.
    arrived: u64,
    /// How much has come, if the node takes it itself.
    come: u64,
    limit: u64,
    /// What of the limit was left when it was told.
    room: u64,
}

/// Whether a node takes what has come from a connection itself, when it has been told of that.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Here {
    No,
    /// It gets the connection when it is told of it.
    Soon,
    /// It does. So much had been taken when it was told of all.
    Since(u64),
}

/// Where there is room for what is told.
#[derive(Debug)]
pub(super) struct Notes<'a> {
    pub payload: &'a mut Vec<u8>,
    /// Bytes of contents that may be added.
    pub budget: usize,
    /// For looking at what has come.
    pub scratch: &'a mut Vec<u8>,
    /// Where a node on this machine gets connections.
    pub fd_channel: Option<&'a FdChannel>,
}

/// What there is to know of the guests who have a stream.
pub(super) struct Guests<'a> {
    /// Whether there is a signal or something else for one of them, of which the node is told first.
    pub has_news: &'a dyn Fn() -> bool,
    /// Whether home's kernel limits the size of files for one.
    pub is_limited: &'a dyn Fn() -> bool,
}

/// A stream.
#[derive(Debug)]
pub(super) struct Flow {
    pub file: OwnedFd,
    pub peer: Option<SocketAddr>,
    /// It is no connection, and only written.
    pub output: Option<Output>,
    /// It is a pipe, and only read.
    input: Option<Input>,
    /// It is no connection of TCP, and so much was taken from it in the guest's name: the kernel does not count that.
    taken_locally: Option<u64>,
    /// Whether the node takes what has come from the connection itself.
    here: Here,
    /// `None`: nothing that would still hold.
    told: Option<Told>,
    /// Bytes of which the node has a copy.
    pushed: usize,
    /// Those behind them that have been looked at, but for the first `spoken`.
    seen: Vec<u8>,
    spoken: usize,
    /// Bytes that the node was told of for nothing, less those that were of use.
    wasted: usize,
    /// Cost of all that was written behind.
    spent: u64,
    /// The node has been told to ask, and has not: what it has read before it heard of that may be on its way.
    void: bool,
    /// It is not read or written ahead any more.
    off: bool,
    /// It may be written behind: nobody on the node has the other end, and this one is not shut.
    pub writes: bool,
    /// Its options may have changed.
    pub doubtful: bool,
    /// What was written, and home's kernel had no room for after all.
    backlog: VecDeque<u8>,
    /// Lengths of writes to an output in it: one of up to `PIPE_BUF` bytes is written at once, so that other writers do not cut it in two.
    pieces: VecDeque<usize>,
    /// Guests that have written that, and their parents once they have ended.
    pub writers: HashSet<u32>,
    /// Deputies that are still to do what their guests did before they wrote to this output, each with its last order.
    pub awaited: Vec<(u32, u64)>,
    /// Why it has broken while that was written.
    failed: Option<i32>,
    /// Nothing comes behind it.
    pub ends: bool,
    /// What goes after that.
    pub waiting: VecDeque<Waiting>,
    /// The one of them that goes on now.
    pub freed: Option<u64>,
    /// Bytes of those.
    pub waiting_bytes: usize,
}

const WATCHED: PollFlags = PollFlags::IN
    .union(PollFlags::PRI)
    .union(PollFlags::OUT)
    .union(PollFlags::RDHUP);

const BROKEN: PollFlags = PollFlags::PRI
    .union(PollFlags::ERR)
    .union(PollFlags::HUP)
    .union(PollFlags::NVAL);

impl Flow {
    /// `here`: the node may get it as well.
    pub fn new(file: OwnedFd, peer: Option<SocketAddr>, writes: bool, here: bool) -> Self {
        let is_local = rustix::net::sockopt::socket_domain(&file) == Ok(AddressFamily::UNIX);
        let writes = writes && stream::is_whole(file.as_fd());
        Self {
            file,
            peer,
            output: None,
            input: None,
            taken_locally: is_local.then_some(0),
            here: if here && !is_local { Here::Soon } else { Here::No },
            told: None,
            pushed: 0,
            seen: Vec::new(),
            spoken: 0,
            wasted: 0,
            spent: 0,
            void: false,
            off: peer.is_none() && !is_local,
            writes,
            doubtful: true,
            backlog: VecDeque::new(),
            pieces: VecDeque::new(),
            writers: HashSet::new(),
            awaited: Vec::new(),
            failed: None,
            ends: false,
            waiting: VecDeque::new(),
            freed: None,
            waiting_bytes: 0,
        }
    }

    /// Something that is only written.
    pub fn output(file: OwnedFd, output: Output) -> Self {
        Self {
            output: Some(output),
            off: false,
            ..Self::new(file, None, true, false)
        }
    }

    /// A pipe that is only read.
    pub fn input(file: OwnedFd, input: Input) -> Self {
        Self {
            input: Some(input),
            taken_locally: Some(0),
            off: false,
            ..Self::new(file, None, false, false)
        }
    }

    /// The node asks something: it forgets what it was told.
    pub fn asked(&mut self) {
        self.told = None;
        self.wasted += std::mem::take(&mut self.pushed);
        self.see(&[]);
        self.void = false;
    }

    /// Others may read and write it from now on. With an output that is so from the beginning.
    pub fn give_up(&mut self) {
        self.off = self.output.is_none();
    }

    /// These have the pipe as well that guests read.
    pub fn know_others(&mut self, others: Others) {
        if let Some(input) = &mut self.input {
            input.others = Some(others);
            self.off = false;
        }
    }

    /// Whether what was written is on its way.
    pub fn is_clear(&self) -> bool {
        self.backlog.is_empty() && self.awaited.is_empty()
    }

    /// Tells the node what is new, or that it has to ask. `happened`: home's kernel has said that something has. False if there is more to tell.
    pub fn tell(
        &mut self,
        handle: u64,
        after: u64,
        happened: bool,
        guests: &Guests<'_>,
        notes: &mut Notes<'_>,
    ) -> bool {
        if let Some(output) = &mut self.output {
            let room = output
                .room(self.file.as_fd(), self.spent, guests.is_limited)
                .filter(|_| !self.void);
            return self.tell_room((handle, after), room, notes);
        }
        if std::mem::take(&mut self.doubtful) && !stream::is_plain(self.file.as_fd()) {
            // Until its options change again.
            self.doubtful = true;
            return self.tell_nothing((handle, after), happened, notes);
        }
        let others = self.input.as_ref().and_then(|input| input.others.as_ref());
        self.off |= others.is_some_and(|others| !others.wait());
        if self.off || self.void {
            return self.tell_nothing((handle, after), happened, notes);
        }
        let (mut count, mut more) = (0, false);
        let held = self.wasted > WASTED_BYTES_MAX;
        let looked = self.taken().and_then(|taken| {
            let (ready, arrived) = self.standing()?;
            let come = taken.map(|taken| arrived.checked_sub(taken).ok_or(libc::EIO));
            Ok((ready, arrived, come.transpose()?))
        });
        let (mut ready, arrived, come) = match looked {
            Ok(looked) => looked,
            // More comes all the time. The node asks once more.
            Err(libc::EAGAIN) => return self.tell_nothing((handle, after), happened, notes),
            Err(_) => {
                self.off = true;
                return self.tell_nothing((handle, after), happened, notes);
            }
        };
        // That a pipe's writers have gone is its end, which is read behind what is in it.
        let ends = match self.input {
            Some(_) => PollFlags::HUP,
            None => PollFlags::RDHUP,
        };
        if ready.difference(ends).intersects(BROKEN) {
            // Urgent data leaves a mark, at which counting ends.
            self.off |= ready.contains(PollFlags::PRI);
            return self.tell_nothing((handle, after), happened, notes);
        }
        let behind = !self.is_clear();
        if behind {
            ready.remove(PollFlags::OUT);
        }
        let come_flags = PollFlags::IN.union(ends);
        let has_come = ready.intersects(come_flags)
            && self.told.is_none_or(|told| {
                told.arrived != arrived || !told.ready.contains(ready.intersection(come_flags))
            });
        if come.is_none() && ready.contains(PollFlags::IN) {
            let Some(there) = self.look(held, notes.scratch) else {
                self.off = true;
                return self.tell_nothing((handle, after), happened, notes);
            };
            count = (self.seen.len() - self.spoken).min(notes.budget);
            more = there > self.pushed + count;
        }
        // Asked after the look: what was sent before any byte that is told now is known by now.
        if (has_come || count > 0) && (guests.has_news)() {
            // Who asks the deputy hears of the signal before.
            return self.tell_nothing((handle, after), happened, notes);
        }
        // What was seen before the kernel said so is no news when it does, or who waits for edges would have one too many.
        let happened = self.told.map_or(happened, |told| {
            told.arrived != arrived || !told.ready.contains(ready)
        });
        let room = match self.writes && ready.contains(PollFlags::OUT) {
            true => stream::room(self.file.as_fd()),
            false => 0,
        };
        let now = Told {
            ready,
            more,
            behind,
            arrived,
            come: come.unwrap_or_default(),
            limit: self.spent + room,
            room,
        };
        let news = self.told.is_none_or(|told| {
            let left = told.limit.saturating_sub(self.spent);
            happened
                || count > 0
                || (told.ready, told.more, told.come, told.behind) != (now.ready, now.more, now.come, behind)
                || left < room / 2
                || !self.writes && told.limit > self.spent
        });
        if news {
            if self.here == Here::Soon {
                // Whoever is told of it takes it from there, and nobody else does.
                let given = notes.fd_channel.is_some_and(|fd_channel| {
                    fd_channel
                        .give(Given::Connection(handle), self.file.as_fd())
                        .is_ok()
                });
                self.here = if given { Here::Since(0) } else { Here::No };
                return self.tell(handle, after, happened, guests, notes);
            }
            let flags = match self.told {
                None => WHOLE,
                Some(_) => 0,
            } | if more { MORE } else { 0 }
                | if happened { EVENT } else { 0 }
                | if held { HELD } else { 0 }
                | if behind { BEHIND } else { 0 }
                | if come.is_some() { HERE } else { 0 };
            let bytes = now.come.to_le_bytes();
            let data = match come {
                Some(_) => &bytes[..],
                None => &self.seen[self.spoken..][..count],
            };
            streams::encode(notes.payload, self.head(handle, after, now, flags), data);
            notes.budget -= count;
            self.pushed += count;
            self.spoken += count;
            self.told = Some(now);
        }
        if self.spoken == self.seen.len() && !more {
            // There are many connections, most of them quiet.
            (self.seen, self.spoken) = (Vec::new(), 0);
        }
        // It counts on being told of so much.
        self.spoken == self.seen.len() && (!more || held || self.pushed > EAGER_BYTES)
    }

    /// Tells for how much an output has room, if it has become much more; or that the node has to ask.
    fn tell_room(&mut self, (handle, after): (u64, u64), room: Option<u64>, notes: &mut Notes<'_>) -> bool {
        let is_broken = ready_for(self.file.as_fd(), PollFlags::OUT).intersects(BROKEN);
        let Some(room) = room.filter(|_| !is_broken) else {
            return self.tell_nothing((handle, after), false, notes);
        };
        let room = if self.is_clear() { room } else { 0 };
        let left = self.told.map_or(0, |told| told.limit.saturating_sub(self.spent));
        if left < room / 2 {
            let now = Told {
                ready: PollFlags::OUT,
                more: false,
                behind: false,
                arrived: 0,
                come: 0,
                limit: self.spent + room,
                room,
            };
            // It holds until the node asks something.
            let status = match (&self.output, self.told) {
                (Some(output), None) => output.status(self.file.as_fd()),
                _ => Vec::new(),
            };
            let head = self.head(handle, after, now, WHOLE | OUTPUT);
            streams::encode(notes.payload, head, &status);
            self.told = Some(now);
        }
        true
    }

    /// What the connection is ready for when so much has come; `EAGAIN` if it comes too fast to tell.
    fn standing(&self) -> Result<(PollFlags, u64), i32> {
        const LOOKS: usize = 64;
        let mut before = self.arrived()?;
        for _ in 0..LOOKS {
            let ready = ready_for(self.file.as_fd(), WATCHED);
            let after = self.arrived()?;
            if before == after {
                return Ok((ready, after));
            }
            before = after;
        }
        Err(libc::EAGAIN)
    }

    /// How much has come so far; of UNIX sockets since the node was last told anew.
    fn arrived(&self) -> Result<u64, i32> {
        match self.taken_locally {
            Some(taken) => stream::waiting(self.file.as_fd()).map(|waiting| taken + waiting as u64),
            None => stream::received(self.file.as_fd()),
        }
    }

    /// How much had been taken when the node was told of all, if it takes it itself.
    fn taken(&mut self) -> Result<Option<u64>, i32> {
        let taken = match self.here {
            Here::No => return Ok(None),
            Here::Since(taken) if self.told.is_some() => taken,
            // The node takes nothing until it is told.
            _ => stream::taken(self.file.as_fd())?,
        };
        if let Here::Since(since) = &mut self.here {
            *since = taken;
        }
        Ok(Some(taken))
    }

    /// The node does not have it any more: it is to be told what has come. False if that is known.
    pub fn leave(&mut self) -> bool {
        let left = std::mem::replace(&mut self.here, Here::No) != Here::No;
        if left {
            self.told = None;
        }
        left
    }

    /// What was looked at last.
    fn see(&mut self, bytes: &[u8]) {
        self.seen.clear();
        self.seen.extend_from_slice(bytes);
        self.spoken = 0;
    }

    /// How much there is, that of which the node has a copy included; `None` if somebody else has taken something. Looks at some
    /// of it, if the node is to be told of more.
    fn look(&mut self, held: bool, scratch: &mut Vec<u8>) -> Option<usize> {
        let there = stream::waiting(self.file.as_fd()).ok()?;
        let unseen = there.checked_sub(self.pushed + self.seen.len() - self.spoken)?;
        // What it has is enough to go on with, and would be copied again for little.
        let is_enough =
            self.pushed > EAGER_BYTES && (unseen < self.pushed / 2 || self.pushed > WINDOW_BYTES / 2);
        if held || unseen == 0 || self.spoken < self.seen.len() || is_enough {
            return Some(there);
        }
        match &mut self.input {
            // A pipe is made to hold 64 KiB.
            Some(input) if there > EAGER_BYTES / 8 => input.grow(self.file.as_fd()),
            None if there > EAGER_BYTES / 4 => stream::grow(self.file.as_fd(), ROOM_BYTES_MAX),
            _ => {}
        }
        let most = there.min(self.pushed + LOOK_BYTES);
        if scratch.len() < most {
            scratch.resize(most, 0);
        }
        let (file, room) = (self.file.as_fd(), &mut scratch[..most]);
        let looked = match (&mut self.input, self.taken_locally) {
            (Some(input), _) => input.peek(file, room),
            (None, Some(_)) => stream::peek_bytes(file, room),
            (None, None) => stream::peek(file, room),
        };
        let count = looked.ok()?;
        self.see(scratch.get(self.pushed..count)?);
        Some(there)
    }

    fn tell_nothing(&mut self, (handle, after): (u64, u64), happened: bool, notes: &mut Notes<'_>) -> bool {
        let was_told = self.told.take().is_some();
        self.void |= was_told;
        if was_told || happened {
            streams::encode(notes.payload, unknown(handle, after), &[]);
        }
        true
    }

    fn head(&self, handle: u64, after: u64, now: Told, flags: u32) -> Head {
        Head {
            handle: handle.into(),
            after: after.into(),
            limit: now.limit.into(),
            ready: u32::from(now.ready.bits()).into(),
            flags: flags.into(),
            length: 0.into(),
        }
    }

    /// The guest has read so much of what the node was told. True if there may be more to tell; false if that cannot be.
    pub fn consume(&mut self, count: usize) -> Result<bool, i32> {
        if count > self.pushed {
            return Err(libc::EINVAL);
        }
        let taken = match &mut self.taken_locally {
            Some(all) => {
                let taken = match &self.input {
                    Some(input) => input.take(self.file.as_fd(), count)?,
                    None => stream::take_bytes(self.file.as_fd(), count)?,
                };
                *all += taken as u64;
                taken
            }
            None => stream::consume(self.file.as_fd(), count)?,
        };
        if taken != count {
            return Err(libc::EIO);
        }
        self.pushed -= count;
        self.wasted = self.wasted.saturating_sub(count);
        let Some(told) = &mut self.told else {
            return Ok(false);
        };
        if self.pushed == 0 && !told.more && !told.ready.contains(PollFlags::RDHUP) {
            // The node knows it by itself.
            told.ready.remove(PollFlags::IN);
        }
        Ok(told.more)
    }

    /// The guest has written. True if there may be more to tell.
    ///
    /// # Errors
    /// It has written far more than the node knew of room for.
    pub fn append(&mut self, data: &[u8]) -> Result<bool, TooMuch> {
        if self.backlog.len() + data.len() > KEPT_BYTES_MAX {
            return Err(TooMuch);
        }
        self.spent += match self.output {
            Some(_) => data.len() as u64,
            None => cost(data.len()),
        };
        if self.is_clear() {
            // What becomes of a write to a broken connection is for the next call to say, and it must not be said to this one.
            if ready_for(self.file.as_fd(), PollFlags::empty()).intersects(BROKEN) {
                return Ok(false);
            }
            match write(&mut self.output, self.file.as_fd(), data) {
                Ok(count) => self.keep_bytes(&data[count..]),
                Err(libc::EAGAIN) => self.keep_bytes(data),
                Err(errno) => self.fail(errno),
            }
        } else {
            self.keep_bytes(data);
        }
        let is_slow = self.output.as_ref().is_some_and(Output::is_slow);
        let tells =
            |told: Told| is_slow || !self.is_clear() || told.limit.saturating_sub(self.spent) < told.room / 2;
        Ok(self.told.is_some_and(tells))
    }

    /// They are written later.
    fn keep_bytes(&mut self, data: &[u8]) {
        self.backlog.extend(data);
        if self.output.is_some() && !data.is_empty() {
            self.pieces.push_back(data.len());
        }
    }

    /// Lets go of the connection.
    pub fn close(self: Box<Self>) {
        fd_channel::close(self.file);
    }

    /// Writes what was left over. True if nothing is left of it now.
    pub fn flush(&mut self) -> bool {
        if !self.awaited.is_empty() {
            return false;
        }
        while !self.backlog.is_empty() {
            // Why, the next call hears from the kernel.
            if ready_for(self.file.as_fd(), PollFlags::empty()).contains(PollFlags::HUP) {
                self.abandon();
                break;
            }
            let part = match self.pieces.front() {
                Some(length) => &self.backlog.make_contiguous()[..*length],
                None => self.backlog.as_slices().0,
            };
            match write(&mut self.output, self.file.as_fd(), part) {
                Ok(count) => {
                    self.backlog.drain(..count);
                    match self.pieces.front_mut() {
                        Some(length) if *length > count => *length -= count,
                        _ => drop(self.pieces.pop_front()),
                    }
                }
                Err(libc::EAGAIN) => return false,
                Err(errno) => self.fail(errno),
            }
        }
        if std::mem::take(&mut self.ends) {
            // It may have broken.
            let _ = rustix::net::shutdown(&self.file, Shutdown::Write);
        }
        self.writers.clear();
        true
    }

    /// What is left is not written.
    pub fn abandon(&mut self) {
        self.backlog.clear();
        self.pieces.clear();
    }

    /// It has broken just then, and home's kernel says why only once. That it is closed it says to everybody.
    fn fail(&mut self, errno: i32) {
        self.abandon();
        if errno != libc::EPIPE {
            self.failed = Some(errno);
        }
    }

    /// Why it has broken, if nobody has been told.
    pub fn take_failure(&mut self) -> Option<i32> {
        self.failed.take()
    }
}

fn write(output: &mut Option<Output>, file: BorrowedFd<'_>, data: &[u8]) -> Result<usize, i32> {
    match output {
        Some(output) => output.write(file, data),
        None => stream::append(file, data),
    }
}

/// Says that the node has to ask.
pub(super) fn unknown(handle: u64, after: u64) -> Head {
    Head {
        handle: handle.into(),
        after: after.into(),
        limit: 0.into(),
        ready: 0.into(),
        flags: UNKNOWN.into(),
        length: 0.into(),
    }
}
