//! Connections that guests read and write without asking home.
//!
//! A connection (of TCP, or of UNIX sockets) that a guest has made or accepted, and used a few times, is told of *ahead*: before any message goes to the node, the
//! session looks at those where something has happened, and what has come on them, whether they have ended and for how much they have room
//! goes first ([`afield_link::streams`]). So a guest that can have heard of something from anybody at home can also see it. The node
//! gives guests what has come, and takes what they write, as far as it knows what home's kernel would say; it tells home of both, in the link's order, and
//! asks about everything else. Whatever it asks makes void what it was told.
//!
//! What a guest writes must be where its other end is before anybody hears of it. On the node that can be a guest, who hears of it at once. So
//! connections both ends of which guests of one node have are read ahead, but not written behind: home knows the addresses of all of them.
//!
//! **Reading ahead.** Data is only looked at (`MSG_PEEK`), up to some 4 MiB, and stays in home's kernel until the guest has read it, so the
//! peer's window, `FIONREAD`, and the fate of unread bytes at the end are as natively. If as much prefetched data went unread, only its
//! existence is told. Home looks again when the node has less than 256 KiB left or half as much again has arrived. Home's kernel sizes its
//! receive buffer by the distance of the peer, which is at home; for a guest that is far away the agent makes it grow (`SO_RCVLOWAT`, for a
//! moment).
//!
//! **Writing behind.** The agent executes such writes in the reader's turn, before anything later from that node. Room is counted with what the
//! kernel needs for each packet. If the kernel has less room after all, the rest waits in the agent, and later writes, closing and descriptor
//! passing wait behind it (`passing`). `shutdown` succeeds at once and is done when the rest has gone.
//!
//! **UNIX sockets** are read ahead as long as nothing but bytes comes, and are not written behind: who has the other end does not show.
//!
//! **Who else may read it ends it.** A connection that is passed to a process at home, came from one, or was inherited is not told of ahead;
//! nor is one with urgent data, `SO_RCVLOWAT`, `TCP_NOTSENT_LOWAT` or an upper protocol (`TCP_ULP`).
//!
//! **Signals first.** A signal that a process at home sends before it writes a byte reaches the guest before the byte, although it takes
//! another path: before the node is told of arrivals, the agent checks whether the deputy has signals (`DeputyEntry::has_news`, which looks
//! at where the deputy's main thread waits in the kernel). If it has, the node is told to ask, and the deputy's answer comes behind them. The
//! same holds for other objects that the guest polls: it sees that they are ready when it reads a byte that was written later.
//!
//! **Inherited pipes, terminals and regular files** are written behind, too, if the node is on another machine. Home tells the node only how many bytes
//! they have room for, since other processes may write to them as well. A job's exit waits until all that its guests have written is there. Inherited pipes are read
//! ahead like connections, with `tee` in place of `MSG_PEEK`, as long as no process at home may read them (`readers`).
//!
//! **On one machine** the node gets the connection itself instead of its data (`link::fd_channel`), and with each record how much of it may be
//! read. These descriptors are in a table that the session's first thread does not have, so `ss -p` and `fuser -k` do not show the session.

mod flow;
mod input;
mod output;
mod passing;
mod readers;
#[cfg(test)]
mod tests;

use std::collections::{HashMap, HashSet, VecDeque};
use std::mem::MaybeUninit;
use std::net::SocketAddr;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, Weak};

use afield_link::fd_channel::FdChannel;
use afield_link::piggyback::{News as Going, Piggyback};
use afield_link::streams;
use rustix::event::{EventfdFlags, Timespec, epoll, eventfd};
use tracing::{debug, warn};

use self::flow::{Flow, Guests, Notes, TooMuch, unknown};
use self::input::Input;
use self::output::Output;
pub(super) use self::passing::{Cancelled, Exit, Passing};
use self::readers::Others;
use super::deputies::DeputyEntry;
use super::facts::Facts;
use super::lock;
use super::session::{Outstanding, Session, SessionError};
use crate::deputy::course_of;
use crate::messages::ToDeputy;
use crate::sys::stream::Course;

/// How often a connection is read or written before it is told of ahead: it takes some work to begin.
const MOVES_MIN: u32 = 3;

/// Most connections that are told of ahead for one node; and no more than this part of the descriptors that the agent may have.
const FLOWS_MAX: usize = 4096;
const DESCRIPTORS_PART: u64 = 4;

/// Most bytes of contents that go ahead of one message, to another machine and on this one. Of the rest is told that it is there.
const AHEAD_BYTES: usize = 60 << 10;
const AHEAD_BYTES_NEAR: usize = 128 << 10;

/// How often in a row is told what does not go at once.
const ROUNDS_MAX: usize = 16;

const EVENTS: usize = 64;

/// Who keeps a connection open.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) enum Holder {
    /// A guest.
    Guest(u32),
    /// The child of a fork that has been asked for under this id.
    Fork(u64),
    /// The agent, for guests who get it from others.
    Agent,
}

/// A guest's connection.
#[derive(Debug, Default)]
struct Entry {
    holders: HashSet<Holder>,
    local: Option<SocketAddr>,
    /// Nobody but guests has it, and no urgent data has come.
    own: bool,
    /// A job has it from home, and it is no connection.
    inherited: bool,
    /// A guest has moved away with it.
    taken_along: bool,
    moves: u32,
    /// What has been asked about it and not been answered.
    asked: u32,
    /// The last of that.
    after: u64,
    /// The deputy has been asked for it.
    wanted: bool,
    flow: Option<Box<Flow>>,
}

impl Entry {
    /// It is not told of ahead any more, nor will be.
    fn give_up(&mut self) {
        self.own = false;
        if let Some(flow) = &mut self.flow {
            flow.give_up();
        }
    }
}

#[derive(Debug, Default)]
struct Known {
    entries: HashMap<u64, Entry>,
    /// Requests that have not been answered, and what they are about.
    asked: HashMap<u64, u64>,
    /// How many connections of guests begin at an address.
    locals: HashMap<SocketAddr, u32>,
    /// Those that are told of, by where they end.
    peers: HashMap<SocketAddr, Vec<u64>>,
    /// Those of guests.
    deputies: HashMap<u32, Weak<DeputyEntry>>,
    /// Where something may have happened; true if the kernel says so.
    news: HashMap<u64, bool>,
    /// Those that have ended here and may come back, each with the last request about it. They count as flows until the node is told.
    withdrawn: Vec<(u64, u64)>,
    /// Those where what had to wait may go on.
    free: VecDeque<u64>,
    /// Ends of guests that wait until what they have written is there.
    exits: Vec<Exit>,
    /// The request that goes on now, and whether its guest does not wait for it any longer.
    passing: Option<(u64, bool)>,
    scratch: Vec<u8>,
}

/// The connections of a session's guests.
#[derive(Debug)]
pub(super) struct Streams {
    known: Mutex<Known>,
    entries: AtomicUsize,
    flows: AtomicUsize,
    /// All that are told of, and what says that there is something to do.
    epoll: OwnedFd,
    wake: OwnedFd,
    unfinished: AtomicBool,
    /// Who goes on until nothing is left.
    telling: AtomicUsize,
    budget: usize,
    most_flows: usize,
    /// Where a node on this machine gets connections themselves.
    fd_channel: Option<Arc<FdChannel>>,
}

impl Streams {
    /// For a node that is on this machine, and gets connections there, or is not.
    pub fn new(fd_channel: Option<Arc<FdChannel>>) -> std::io::Result<Self> {
        let epoll = epoll::create(epoll::CreateFlags::CLOEXEC)?;
        let wake = eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK)?;
        let descriptors = rustix::process::getrlimit(rustix::process::Resource::Nofile).current;
        Ok(Self {
            known: Mutex::default(),
            entries: AtomicUsize::new(0),
            flows: AtomicUsize::new(0),
            epoll,
            wake,
            unfinished: AtomicBool::new(false),
            telling: AtomicUsize::new(0),
            budget: match fd_channel {
                Some(_) => AHEAD_BYTES_NEAR,
                None => AHEAD_BYTES,
            },
            most_flows: descriptors.map_or(FLOWS_MAX, |most| {
                FLOWS_MAX.min((most / DESCRIPTORS_PART) as usize)
            }),
            fd_channel,
        })
    }

    /// For the epoll instance of the thread that listens: events of streams, and calls by other threads. These have a descriptor of their own, since every
    /// thread that tells the node something takes the events.
    pub fn calls(&self) -> [BorrowedFd<'_>; 2] {
        [self.epoll.as_fd(), self.wake.as_fd()]
    }

    /// Whether no guest has a connection that matters here.
    pub fn is_empty(&self) -> bool {
        self.entries.load(Ordering::Acquire) == 0
    }

    /// Whether something is left to be told.
    pub fn is_unfinished(&self) -> bool {
        self.unfinished.load(Ordering::Acquire)
    }

    /// A guest has a connection that begins at `local`, if it is one of TCP; `own` if it has made or accepted it.
    pub fn connected(&self, pid: u32, handle: u64, local: Option<SocketAddr>, own: bool) {
        let mut known = lock(&self.known);
        let known = &mut *known;
        let entry = known.entries.entry(handle).or_default();
        entry.holders.insert(Holder::Guest(pid));
        entry.own = own;
        let before = std::mem::replace(&mut entry.local, local);
        if let Some(local) = local {
            *known.locals.entry(local).or_default() += 1;
        }
        if let Some(before) = before {
            release(&mut known.locals, before);
        }
        // Its other end is a guest's from now on.
        let others = local.and_then(|local| known.peers.get(&local));
        for other in others.into_iter().flatten() {
            if let Some(flow) = known.entries.get_mut(other).and_then(|entry| entry.flow.as_mut()) {
                flow.writes = false;
                known.news.entry(*other).or_default();
            }
        }
        self.entries.store(known.entries.len(), Ordering::Release);
    }

    /// A guest has inherited a pipe, or a terminal or regular file that it may write.
    pub fn inherited(&self, pid: u32, handle: u64) {
        if self.fd_channel.is_some() {
            return;
        }
        let mut known = lock(&self.known);
        let entry = known.entries.entry(handle).or_default();
        entry.holders.insert(Holder::Guest(pid));
        // Programs print, and read, more than once: the first time is enough.
        (entry.inherited, entry.own, entry.moves) = (true, true, MOVES_MIN - 1);
        self.entries.store(known.entries.len(), Ordering::Release);
    }

    /// For a guest there may not be as much room in files as there was.
    pub fn look_at_outputs(&self, pid: u32) {
        if self.is_empty() {
            return;
        }
        let mut known = lock(&self.known);
        let known = &mut *known;
        for (&handle, entry) in &known.entries {
            if entry.inherited && entry.holders.contains(&Holder::Guest(pid)) {
                known.news.entry(handle).or_default();
            }
        }
    }

    /// Somebody has it as well.
    pub fn hold(&self, handle: u64, holder: Holder) {
        if self.is_empty() {
            return;
        }
        if let Some(entry) = lock(&self.known).entries.get_mut(&handle) {
            entry.holders.insert(holder);
        }
    }

    /// Somebody has closed it.
    pub fn let_go(&self, handle: u64, holder: Holder) {
        if self.is_empty() {
            return;
        }
        let mut known = lock(&self.known);
        if let Some(entry) = known.entries.get_mut(&handle) {
            entry.holders.remove(&holder);
        }
        self.clear(&mut known, handle);
    }

    /// There is a deputy for a guest.
    pub fn joined(&self, deputy: &Arc<DeputyEntry>) {
        let deputies = &mut lock(&self.known).deputies;
        deputies.insert(deputy.pid, Arc::downgrade(deputy));
    }

    /// A guest has ended.
    pub fn left(&self, pid: u32) {
        lock(&self.known).deputies.remove(&pid);
        if self.is_empty() {
            return;
        }
        self.await_not(pid);
        self.replace(Holder::Guest(pid), None);
    }

    /// A deputy does nothing now: it has ended, or somebody has stopped it. What others print does not wait for it.
    pub fn await_not(&self, pid: u32) {
        self.await_no_longer(|(other, _)| *other != pid);
    }

    /// What is written to outputs waits only for those deputies and orders any more for which `is_left` is true.
    fn await_no_longer(&self, is_left: impl Fn(&(u32, u64)) -> bool) {
        let mut known = lock(&self.known);
        let known = &mut *known;
        for (&handle, entry) in &mut known.entries {
            let Some(flow) = &mut entry.flow else { continue };
            let before = flow.awaited.len();
            flow.awaited.retain(&is_left);
            if flow.awaited.len() == before {
                continue;
            }
            if flow.is_clear() {
                known.free.push_back(handle);
            }
            known.news.entry(handle).or_default();
            self.unfinished.store(true, Ordering::Release);
            self.call_listener();
        }
    }

    /// A guest is about to fork: its child will have all that it has.
    pub fn forking(&self, pid: u32, id: u64) {
        if self.is_empty() {
            return;
        }
        for entry in lock(&self.known).entries.values_mut() {
            if entry.holders.contains(&Holder::Guest(pid)) {
                entry.holders.insert(Holder::Fork(id));
            }
        }
    }

    /// A guest has forked: its child has all that it has.
    pub fn forked_at_once(&self, pid: u32, child: u32) {
        if self.is_empty() {
            return;
        }
        for entry in lock(&self.known).entries.values_mut() {
            if entry.holders.contains(&Holder::Guest(pid)) {
                entry.holders.insert(Holder::Guest(child));
            }
        }
    }

    /// It has forked, or has not.
    pub fn forked(&self, id: u64, child: Option<u32>) {
        if !self.is_empty() {
            self.replace(Holder::Fork(id), child.map(Holder::Guest));
        }
    }

    fn replace(&self, holder: Holder, by: Option<Holder>) {
        let mut known = lock(&self.known);
        let mut had = Vec::new();
        for (&handle, entry) in &mut known.entries {
            if entry.holders.remove(&holder) {
                entry.holders.extend(by);
                had.push(handle);
            }
        }
        for handle in had {
            self.clear(&mut known, handle);
        }
    }

    /// Forgets a connection that nobody has.
    fn clear(&self, known: &mut Known, handle: u64) {
        let stays = |entry: &Entry| {
            !entry.holders.is_empty() || entry.flow.as_ref().is_some_and(|flow| flow.keeps(u64::MAX))
        };
        if known.entries.get(&handle).is_none_or(stays) {
            return;
        }
        let Some(entry) = known.entries.remove(&handle) else {
            return;
        };
        if let Some(local) = entry.local {
            release(&mut known.locals, local);
        }
        known.news.remove(&handle);
        if let Some(flow) = entry.flow {
            if let Some(list) = flow.peer.and_then(|peer| known.peers.get_mut(&peer)) {
                list.retain(|other| *other != handle);
            }
            if let Some(peer) = flow.peer
                && known.peers.get(&peer).is_some_and(Vec::is_empty)
            {
                known.peers.remove(&peer);
            }
            // Somebody else at home may have it.
            let _ = epoll::delete(&self.epoll, &flow.file);
            flow.close();
            if entry.inherited || entry.taken_along {
                // The node may still have it open when a guest moves there with it. That guest must not use room that nobody here keeps.
                known.withdrawn.push((handle, entry.after));
            } else {
                self.flows.fetch_sub(1, Ordering::AcqRel);
            }
        }
        self.entries.store(known.entries.len(), Ordering::Release);
    }

    /// It gets out of guests' hands.
    pub fn give_away(&self, handle: u64) {
        if self.is_empty() {
            return;
        }
        let mut known = lock(&self.known);
        let known = &mut *known;
        if let Some(entry) = known.entries.get_mut(&handle) {
            entry.give_up();
            known.news.entry(handle).or_default();
        }
    }

    /// A deputy has given its connection, which it has not watched since that `course`.
    fn begin(&self, handle: u64, file: OwnedFd, course: Course) {
        let peer = rustix::net::getpeername(&file)
            .ok()
            .flatten()
            .and_then(|address| SocketAddr::try_from(address).ok())
            .map(canonical);
        let mut known = lock(&self.known);
        let known = &mut *known;
        if !known.entries.contains_key(&handle) {
            return;
        }
        let is_socket = rustix::net::sockopt::socket_type(&file).is_ok();
        if !is_socket {
            return self.begin_inherited(known, handle, file, course);
        }
        let flags = epoll::EventFlags::IN
            | epoll::EventFlags::OUT
            | epoll::EventFlags::RDHUP
            | epoll::EventFlags::PRI
            | epoll::EventFlags::ET;
        if let Err(errno) = epoll::add(&self.epoll, &file, epoll::EventData::new_u64(handle), flags) {
            return debug!("cannot read ahead on a connection: {errno}");
        }
        // What it is ready for is told of when it is added, and is no news.
        self.look(known);
        let happened = course_of(file.as_fd()) != course;
        let Some(entry) = known.entries.get_mut(&handle) else {
            return;
        };
        let guests = peer.is_some_and(|peer| known.locals.contains_key(&peer));
        if let Some(peer) = peer {
            known.peers.entry(peer).or_default().push(handle);
        }
        let mut flow = Flow::new(file, peer, !guests, self.fd_channel.is_some());
        if !entry.own {
            flow.give_up();
        }
        entry.flow = Some(Box::new(flow));
        known.news.insert(handle, happened);
        self.unfinished.store(true, Ordering::Release);
        self.flows.fetch_add(1, Ordering::AcqRel);
    }

    /// The same of what is no connection.
    fn begin_inherited(&self, known: &mut Known, handle: u64, file: OwnedFd, course: Course) {
        let flow = match input::is_input(file.as_fd()) {
            true => {
                let input = file.try_clone().ok().and_then(Input::new);
                Some(match input {
                    Some((input, own)) => Flow::input(own, input),
                    // Only that something has happened is told: nobody else tells that any more.
                    None => Flow::new(file, None, false, false),
                })
            }
            false => Output::new(file).map(|(output, file)| Flow::output(file, output)),
        };
        let Some(flow) = flow else { return };
        let flags = match &flow.output {
            None => Some(epoll::EventFlags::IN),
            Some(output) => output.tells().then_some(epoll::EventFlags::OUT),
        };
        if let Some(flags) = flags
            && let data = epoll::EventData::new_u64(handle)
            && let Err(errno) = epoll::add(&self.epoll, &flow.file, data, flags | epoll::EventFlags::ET)
        {
            return debug!("cannot stream an inherited descriptor: {errno}");
        }
        self.look(known);
        let happened = flow.output.is_none() && course_of(flow.file.as_fd()) != course;
        if let Some(entry) = known.entries.get_mut(&handle) {
            let is_input = flow.output.is_none();
            let flow = entry.flow.insert(Box::new(flow));
            // Others may read a pipe, as long as it is not known who has it.
            if !entry.own || is_input {
                flow.give_up();
            }
            known.news.insert(handle, happened);
            self.unfinished.store(true, Ordering::Release);
            self.flows.fetch_add(1, Ordering::AcqRel);
        }
    }

    /// It is known who else has a pipe open that guests read.
    fn know_others(&self, handle: u64, others: Others) {
        let mut known = lock(&self.known);
        let known = &mut *known;
        if let Some(entry) = known.entries.get_mut(&handle).filter(|entry| entry.own)
            && let Some(flow) = &mut entry.flow
        {
            flow.know_others(others);
            known.news.entry(handle).or_default();
            self.unfinished.store(true, Ordering::Release);
            self.call_listener();
        }
    }

    /// A guest goes on elsewhere: others may read what it leaves to the others here. What it has from home that is no connection.
    pub fn leaves(&self, pid: u32) -> Vec<u64> {
        if self.is_empty() {
            return Vec::new();
        }
        let mut known = lock(&self.known);
        let known = &mut *known;
        let mut inherited = Vec::new();
        for (&handle, entry) in &mut known.entries {
            if !entry.holders.contains(&Holder::Guest(pid)) {
                continue;
            }
            entry.taken_along = true;
            if entry.inherited {
                inherited.push(handle);
            }
            // Who else has a pipe that nobody has read yet is found out when somebody does.
            let is_untouched = entry.inherited && entry.flow.is_none();
            if entry.holders.len() > 1 && !is_untouched {
                entry.give_up();
                known.news.entry(handle).or_default();
            }
        }
        inherited
    }

    /// The guest has read what the node was told of. True if there may be something to tell.
    pub fn consume(&self, handle: u64, count: u64) -> bool {
        self.with_flow(handle, |flow| {
            if count == streams::NOT_HERE {
                return flow.leave();
            }
            let result = usize::try_from(count).map_err(|_| libc::EINVAL);
            result
                .and_then(|count| flow.consume(count))
                .unwrap_or_else(|errno| {
                    // The node is wrong, or somebody at home has read what is a guest's.
                    debug!(handle, errno, "data that a guest has read is missing at home");
                    flow.give_up();
                    true
                })
        })
    }

    /// Whether a write to a pipe or terminal has to wait until the writer's deputy has finished its earlier orders. If so, the caller asks the deputy to say
    /// when. Writes to regular files do not wait: other guests may read the file by its name.
    pub fn awaits(&self, handle: u64, writer: &DeputyEntry) -> bool {
        let mut known = lock(&self.known);
        let flow = known
            .entries
            .get_mut(&handle)
            .and_then(|entry| entry.flow.as_mut());
        let has_reader = |flow: &Flow| flow.output.as_ref().is_some_and(Output::tells);
        let Some((flow, order)) = flow.filter(|flow| has_reader(flow)).zip(writer.last_owed()) else {
            return false;
        };
        let awaited = (writer.pid, order);
        if !flow.awaited.contains(&awaited) {
            flow.awaited.push(awaited);
        }
        writer.asks_about(order)
    }

    /// A deputy has carried out orders about which it was asked.
    pub fn is_done(&self, deputy: &DeputyEntry) {
        if let Some(last) = deputy.has_carried_out() {
            let is_left = |(pid, order): &(u32, u64)| *pid != deputy.pid || *order > last;
            self.await_no_longer(is_left);
        }
    }

    /// The guest `writer` has written. True if there may be something to tell.
    ///
    /// # Errors
    /// There cannot have been room.
    pub fn append(&self, handle: u64, writer: Option<u32>, data: &[u8]) -> Result<bool, TooMuch> {
        let (mut result, mut is_taken) = (Ok(()), false);
        let tells = self.with_flow(handle, |flow| {
            is_taken = true;
            let tells = flow.append(data).unwrap_or_else(|error| {
                result = Err(error);
                false
            });
            if !flow.is_clear() {
                flow.writers.extend(writer);
            }
            tells
        });
        // Writes of a guest that home has killed may still arrive, so this must not end the session.
        if let (false, Some(pid)) = (is_taken, writer) {
            warn!(
                pid,
                handle,
                bytes = data.len(),
                "a write is lost: home has no buffer for it"
            );
        }
        result.map(|()| tells)
    }

    /// Whether all that a guest has written to its connections is on its way.
    pub fn are_clear(&self, pid: u32) -> bool {
        if self.is_empty() {
            return true;
        }
        let known = lock(&self.known);
        let mut its = known
            .entries
            .values()
            .filter(|entry| entry.holders.contains(&Holder::Guest(pid)));
        its.all(|entry| entry.flow.as_ref().is_none_or(|flow| flow.is_clear()))
    }

    /// Guests who have a connection.
    pub fn guests_of(&self, handle: u64) -> Vec<u32> {
        let known = lock(&self.known);
        let holders = known.entries.get(&handle).map(|entry| &entry.holders);
        let guest = |holder: &Holder| match holder {
            Holder::Guest(pid) => Some(*pid),
            _ => None,
        };
        holders.into_iter().flatten().filter_map(guest).collect()
    }

    fn with_flow(&self, handle: u64, work: impl FnOnce(&mut Flow) -> bool) -> bool {
        let mut known = lock(&self.known);
        let known = &mut *known;
        let flow = known
            .entries
            .get_mut(&handle)
            .and_then(|entry| entry.flow.as_mut());
        let tells = flow.is_some_and(|flow| work(flow));
        if tells {
            known.news.entry(handle).or_default();
            self.unfinished.store(true, Ordering::Release);
        }
        tells
    }

    /// Appends what has happened.
    fn tell(&self, payload: &mut Vec<u8>) {
        if self.flows.load(Ordering::Acquire) == 0 {
            return;
        }
        let mut known = lock(&self.known);
        let known = &mut *known;
        for (handle, after) in known.withdrawn.drain(..) {
            streams::encode(payload, unknown(handle, after), &[]);
            self.flows.fetch_sub(1, Ordering::AcqRel);
        }
        self.look(known);
        let mut notes = Notes {
            payload,
            budget: self.budget,
            scratch: &mut known.scratch,
            fd_channel: self.fd_channel.as_deref(),
        };
        let mut left = HashMap::new();
        for (handle, happened) in known.news.drain() {
            let Some(entry) = known.entries.get_mut(&handle) else {
                continue;
            };
            let Some(flow) = &mut entry.flow else {
                continue;
            };
            if !flow.is_clear() && flow.flush() {
                known.free.push_back(handle);
                // Whoever listens passes them on.
                self.call_listener();
            }
            if entry.asked > 0 {
                // Who polls it meanwhile has to ask again.
                if happened {
                    streams::encode(notes.payload, unknown(handle, entry.after), &[]);
                }
                continue;
            }
            let holders = &entry.holders;
            let has_news = || {
                holders.iter().any(|holder| {
                    let Holder::Guest(pid) = holder else { return false };
                    let deputy = known.deputies.get(pid).and_then(Weak::upgrade);
                    deputy.is_some_and(|deputy| deputy.has_news())
                })
            };
            let is_limited = || {
                let limits =
                    |holder: &Holder| matches!(holder, Holder::Guest(pid) if output::is_limited(*pid));
                holders.iter().any(limits)
            };
            let guests = Guests {
                has_news: &has_news,
                is_limited: &is_limited,
            };
            if !flow.tell(handle, entry.after, happened, &guests, &mut notes) {
                left.insert(handle, false);
            }
        }
        self.unfinished.store(!left.is_empty(), Ordering::Release);
        if !left.is_empty() && self.telling.load(Ordering::Acquire) == 0 {
            self.call_listener();
        }
        known.news = left;
    }

    /// Whoever listens looks here.
    fn call_listener(&self) {
        let _ = rustix::io::write(&self.wake, &1u64.to_ne_bytes());
    }

    /// Has `tell` tell until nothing is left, or the others need a turn; false from it says that it cannot now. Whether something is left,
    /// which whoever listens has to tell.
    pub fn tell_on<E>(&self, mut tell: impl FnMut() -> Result<bool, E>) -> Result<bool, E> {
        self.telling.fetch_add(1, Ordering::AcqRel);
        let mut result = Ok(true);
        for _ in 0..ROUNDS_MAX {
            result = tell();
            if !matches!(result, Ok(true)) || !self.is_unfinished() {
                break;
            }
        }
        self.telling.fetch_sub(1, Ordering::AcqRel);
        if !result? {
            // What has happened meanwhile is said once.
            self.unfinished.store(true, Ordering::Release);
        }
        Ok(self.is_unfinished())
    }

    /// Asks the kernel what has happened.
    fn look(&self, known: &mut Known) {
        let mut events = [const { MaybeUninit::<epoll::Event>::uninit() }; EVENTS];
        let now = Timespec {
            tv_sec: 0,
            tv_nsec: 0,
        };
        loop {
            let Ok((events, rest)) = epoll::wait(&self.epoll, &mut events[..], Some(&now)) else {
                return;
            };
            for event in events.iter() {
                let handle = event.data.u64();
                if known.entries.contains_key(&handle) {
                    known.news.insert(handle, true);
                }
            }
            if !rest.is_empty() {
                return;
            }
        }
    }
}

impl Drop for Streams {
    fn drop(&mut self) {
        let entries = std::mem::take(&mut lock(&self.known).entries);
        entries
            .into_values()
            .filter_map(|entry| entry.flow)
            .for_each(|flow| flow.close());
    }
}

fn release(locals: &mut HashMap<SocketAddr, u32>, local: SocketAddr) {
    if let Some(count) = locals.get_mut(&local) {
        *count -= 1;
        if *count == 0 {
            locals.remove(&local);
        }
    }
}

/// The same address for the same place, whichever family it was asked in.
pub(crate) fn canonical(address: SocketAddr) -> SocketAddr {
    SocketAddr::new(address.ip().to_canonical(), address.port())
}

/// What the link asks before each frame.
#[derive(Debug)]
pub(super) struct Teller {
    pub facts: Arc<Facts>,
    pub files: Option<Arc<dyn Piggyback>>,
    pub streams: Arc<Streams>,
}

impl Piggyback for Teller {
    fn piggyback(&self, about: Option<u64>, news: &mut Going) {
        // What has come on a connection may speak of a change. So changes are looked for later, and go first.
        self.streams.tell(&mut news.streams);
        self.facts.piggyback(&mut news.changes);
        if let Some(files) = &self.files {
            files.piggyback(about, news);
        }
    }
}

impl Session {
    /// Asks a deputy for a connection that is to be told of ahead.
    pub(super) fn want_stream(&self, deputy: &Arc<DeputyEntry>, handle: u64) -> Result<(), SessionError> {
        let id = self
            .pending
            .insert_unnumbered(Outstanding::Stream(Arc::clone(deputy), handle))?;
        self.tell(deputy, id, &ToDeputy::ReadAhead { handle }, None)
    }

    /// It has come.
    pub(super) fn begin_stream(
        &self,
        deputy: &Arc<DeputyEntry>,
        id: u64,
        course: Course,
        file: Option<OwnedFd>,
    ) -> Result<(), SessionError> {
        let handle = self.pending.with(id, |what| match what {
            Some(Outstanding::Stream(of, handle)) if Arc::ptr_eq(of, deputy) => Some(*handle),
            _ => None,
        });
        let (Some(handle), Some(file)) = (handle, file) else {
            warn!(
                pid = deputy.pid,
                id, "a deputy shared an object that was not requested"
            );
            return Ok(());
        };
        self.pending.remove(id);
        let pipe = input::is_input(file.as_fd()).then(|| file.try_clone());
        self.streams.begin(handle, file, course);
        let looked = pipe.map(|pipe| self.look_for_readers(handle, pipe?));
        if let Some(Err(error)) = looked {
            debug!(handle, "a pipe is not read ahead: {error}");
        }
        self.tell_streams()
    }

    /// Finds out whether anybody but guests of this session may read a pipe; what else afield has open itself it does not read.
    fn look_for_readers(&self, handle: u64, pipe: OwnedFd) -> std::io::Result<()> {
        let streams = Arc::clone(&self.streams);
        let agent = self.agent.get().and_then(Weak::upgrade);
        let look = move || {
            let guests = streams.guests_of(handle);
            let sessions = agent.map(|agent| agent.sessions()).unwrap_or_default();
            let is_deputy = |pid: u32| sessions.iter().any(|session| session.deputy(pid).is_some());
            let is_own = |pid: u32| readers::is_afield(pid) && !is_deputy(pid);
            match Others::of(&pipe, |pid| guests.contains(&pid), is_own) {
                Some(others) => streams.know_others(handle, others),
                None => debug!(handle, "a pipe is not read ahead, since others may read it"),
            }
        };
        let thread = std::thread::Builder::new().name("readers".to_owned());
        thread.spawn(look).map(drop)
    }

    /// Tells the node what is new of connections.
    pub(super) fn tell_streams(&self) -> Result<(), SessionError> {
        if self.streams.tell_on(|| self.writer.write_ahead())? {
            self.streams.call_listener();
        }
        Ok(())
    }
}
