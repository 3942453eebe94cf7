//! Circuits: messages of guests that do not pass home ([`afield_coordination::circuits`]).
//!
//! A guest's connection to a mailbox is home's, as all its sockets are, and its deputy reads and writes it. While home has *lent* it, this session answers in the deputy's place:
//! what the guest writes goes to the circuit's other end, and what comes from there the guest reads, whether it waits, polls or does neither. Nothing else of it is served. Any other request waits until home has
//! taken the connection back, and goes there then; so do those that wait for a message. All of it happens where requests leave for home: neither the doors nor the tracer know of it.
//!
//! **The beginning.** Home lends a connection when nothing is under way on it as far as it can see. It takes effect here when that is so for the guest as well: nothing that it has asked is
//! unanswered. A read that waits at home is interrupted there, and waits here.
//!
//! **Who polls** is told by the node's kernel, as of all objects of home's: the file door knows who sleeps ([`Handles::set_lent`](crate::fs::handles::Handles::set_lent)), and its sleepers are woken when a message comes, and when home has the
//! connection again, which does not know of them. Whoever writes never has to wait.
//!
//! **Off where it cannot be right**: for sockets that have options set or were given to others, and with an embedded node, which is no nearer than home. What is known of a socket goes with its guest to another
//! node ([`moving`]).
//!
//! The ends of a circuit are in one session, or in those of two nodes ([`channel`]).

mod channel;
mod clock;
mod marks;
pub mod moving;
mod requests;
mod state;
mod traffic;

use std::net::IpAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::Sender;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::{Duration, Instant};

use afield_coordination::circuits::Returned;
use afield_link::control::MailSocket;
use afield_link::frame::{FILE_ID, Frame, Kind};
use afield_link::secure::Fingerprint;
use afield_link::wire::{self, CallHeader, HandleHeader, HandleReply};
use tracing::debug;
use zerocopy::IntoBytes;

use self::channel::{Channel, Presence, Said, Way};
pub use self::channel::{listen, reach};
use self::requests::{Request, Wish, place_of};
use self::state::{Socket, Stage, State};
use self::traffic::{Traffic, uncounted};
use crate::Doors;
use crate::calls;
use crate::descriptors::look_up;

/// Most sockets of mailboxes that are looked after.
const SOCKETS_MAX: usize = 4096;

/// How long home may take to have a connection back that others are to get.
const RETURN_TIME_MAX: Duration = Duration::from_secs(5);

/// What is done when the state is not locked any more. Requests are named by their frame ids, ends of circuits and channels by the numbers that home has given them.
#[derive(Debug)]
enum Task {
    /// Answer a guest's request.
    Answer(Kind, u64, Vec<u8>),
    /// Ask home to interrupt a request.
    Cancel(u64),
    /// Tell home that messages pass this end from now on: it has got all others.
    Lent(u64),
    /// Ask home to take an end back.
    GiveUp(u64),
    /// Give home what an end that it takes back still has.
    Returned(u64, Returned),
    /// Tell home that a message of so many bytes was read, before anything that its reader does then.
    Passed(u64, u32),
    /// Send a request home.
    Send(Kind, u64, Vec<u8>),
    /// Have home pass on a mark to the other node of a channel.
    Mark(u64, u64),
    /// Tell home that a channel is closed.
    Part(u64),
    /// Send what a channel has in its outbox.
    Flush(Arc<Channel>),
    /// Have those look again who poll the object with this handle.
    Wake(u64),
    /// Have the clock look then at what is due.
    WakeAt(Instant),
}

/// The circuits of a session.
#[derive(Debug, Default)]
pub struct Circuits {
    /// What goes to home and comes from there.
    pub traffic: Arc<Traffic>,
    presence: Presence,
    /// Some guest has a mailbox's socket.
    in_use: AtomicBool,
    state: Mutex<State>,
    /// One has been given back.
    returned: Condvar,
    /// To the thread that does what is due later.
    clock: OnceLock<Sender<Instant>>,
}

impl Circuits {
    /// Home reaches this session under that address.
    pub fn set_address(&self, address: IpAddr) {
        self.presence.set_address(address);
    }

    /// The key by which other nodes know it.
    pub fn key(&self) -> Result<Fingerprint, String> {
        self.presence.key()
    }

    fn has_way(&self, number: u64) -> bool {
        self.lock().ways.contains_key(&number)
    }

    /// False if there is one already.
    fn add_way(&self, way: Way) -> bool {
        let mut state = self.lock();
        let is_new = !state.ways.contains_key(&way.channel.number);
        if is_new {
            state.ways.insert(way.channel.number, way);
        }
        is_new
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// What the calling thread may do.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Thread {
    /// Everything.
    Free,
    /// It serves files, and must not touch guest memory.
    Files,
    /// It reads the link, and must not write to it either.
    Link,
}

/// A guest is about to connect a socket to this address.
pub fn connects(doors: &Doors, handle: u64, (tid, pid, descriptor): (i32, u32, u32), address: &[u8]) {
    let Some(place) = place_of(address).filter(|_| doors.mount.leases.is_none()) else {
        return;
    };
    let waits = look_up(tid, descriptor).is_some_and(|found| found.flags & libc::O_NONBLOCK as u64 == 0);
    let mut state = doors.circuits.lock();
    state.forget_ended(doors);
    if state.sockets.len() < SOCKETS_MAX {
        let socket = Socket {
            waits,
            ..Socket::new(pid, place)
        };
        state.sockets.insert(handle, socket);
        doors.circuits.in_use.store(true, Ordering::Release);
    }
}

/// Sees to an operation that is to go home, if it is about a mailbox's socket.
pub fn take_operation(doors: &Arc<Doors>, header: &HandleHeader, data: &[u8], id: u64) -> bool {
    if !doors.circuits.in_use.load(Ordering::Acquire) {
        return false;
    }
    let mut state = doors.circuits.lock();
    if !state.sockets.contains_key(&header.handle.get()) {
        return false;
    }
    let wish = Wish::of(header, data);
    let request = Request {
        kind: Kind::Handle,
        id,
        pid: header.pid.get(),
        frame: [header.as_bytes(), data].concat(),
        read: match wish {
            Wish::Read(read) => Some(read),
            _ => None,
        },
        writes: matches!(wish, Wish::Write(_)),
        limit: None,
        until: None,
    };
    state.take(doors, header.handle.get(), request, wish);
    let thread = if id & FILE_ID == 0 {
        Thread::Free
    } else {
        Thread::Files
    };
    finish(doors, state, thread);
    true
}

/// The same for a call on an object.
pub fn take_call(doors: &Arc<Doors>, handle: u64, payload: &[u8], id: u64) -> bool {
    if !doors.circuits.in_use.load(Ordering::Acquire) {
        return false;
    }
    let Ok((header, buffers)) = wire::split::<CallHeader>(payload, "call") else {
        return false;
    };
    let wish = Wish::of_call(header, buffers);
    let request = Request {
        kind: Kind::Call,
        id,
        pid: header.pid.get(),
        frame: payload.to_vec(),
        read: None,
        writes: false,
        limit: match wish {
            Wish::Limit(limit) => Some(limit),
            _ => None,
        },
        until: None,
    };
    let mut state = doors.circuits.lock();
    if !state.sockets.contains_key(&handle) {
        return false;
    }
    state.take(doors, handle, request, wish);
    finish(doors, state, Thread::Free);
    true
}

/// A signal wants the caller of a request. False if home is to be asked to interrupt it.
pub fn interrupt(doors: &Arc<Doors>, id: u64) -> bool {
    if !doors.circuits.in_use.load(Ordering::Acquire) {
        return false;
    }
    let mut state = doors.circuits.lock();
    let is_here = state.interrupt(id);
    finish(doors, state, Thread::Link);
    is_here
}

/// Home has answered a request. True if nobody else is to hear that.
pub fn hear_answer(doors: &Arc<Doors>, frame: &Frame) -> bool {
    let is_answer = matches!(frame.kind, Kind::CallReply | Kind::HandleReply);
    if !is_answer || !doors.circuits.in_use.load(Ordering::Acquire) {
        return false;
    }
    // A value comes first in both.
    let result = frame
        .payload
        .first_chunk()
        .map_or(0, |bytes| i64::from_le_bytes(*bytes));
    let mut state = doors.circuits.lock();
    let is_own = state.hear_answer(doors, frame.id, result);
    finish(doors, state, Thread::Link);
    is_own
}

/// Home lends a connection.
pub fn lend(doors: &Arc<Doors>, number: u64, wanted: &MailSocket, way: u64) {
    doors.circuits.traffic.discount();
    let mut state = doors.circuits.lock();
    state.lend(doors, number, wanted, way);
    finish(doors, state, Thread::Link);
}

/// Home wants it back.
pub fn recall(doors: &Arc<Doors>, number: u64) {
    doors.circuits.traffic.discount();
    let mut state = doors.circuits.lock();
    let returned = match state.lent(number) {
        Some(lent) => {
            lent.stage = Stage::Over;
            lent.end.give_back()
        }
        None => Returned::default(),
    };
    state.tasks.push(Task::Returned(number, returned));
    finish(doors, state, Thread::Link);
}

/// Home has passed on a mark of another node.
pub fn pass_mark(doors: &Arc<Doors>, way: u64, mark: u64) {
    doors.circuits.traffic.discount();
    let mut state = doors.circuits.lock();
    state.pass_mark(doors, way, mark);
    finish(doors, state, Thread::Link);
}

/// Another node has said something.
fn hear_peer(doors: &Arc<Doors>, way: u64, said: Said) {
    let mut state = doors.circuits.lock();
    state.hear_peer(doors, way, said);
    finish(doors, state, Thread::Free);
}

/// It says nothing any more.
fn part(doors: &Arc<Doors>, way: u64) {
    let mut state = doors.circuits.lock();
    state.part(way);
    finish(doors, state, Thread::Free);
}

/// Home has it, and all that was in it.
pub fn restore(doors: &Arc<Doors>, number: u64) {
    doors.circuits.traffic.discount();
    doors.with_memory(Box::new(move |doors| {
        loop {
            let mut state = doors.circuits.lock();
            let Some(handle) = state.ends.get(&number).copied() else {
                return;
            };
            if !state.send_held(handle) {
                state.ends.remove(&number);
                state.end_loan(handle);
                drop(state);
                doors.mount.files.handles.set_lent(handle, false);
                doors.mount.files.wake(handle);
                doors.circuits.returned.notify_all();
                return;
            }
            finish(doors, state, Thread::Free);
        }
    }));
}

/// Processes at home, or on other nodes, are about to get these sockets: home takes them back first, and does not lend them any more. False if it has not within
/// [`RETURN_TIME_MAX`]. Not for the memory thread, which has a part in that.
pub fn give_away(doors: &Arc<Doors>, handles: &[u64]) -> bool {
    if !doors.circuits.in_use.load(Ordering::Acquire) {
        return true;
    }
    take_back(doors, handles, |socket| socket.is_changed = true)
}

/// Has home take sockets back that are not to be lent after this change; false if it has not in time.
fn take_back(doors: &Arc<Doors>, handles: &[u64], change: impl Fn(&mut Socket)) -> bool {
    let until = Instant::now() + RETURN_TIME_MAX;
    let mut state = doors.circuits.lock();
    for handle in handles {
        if let Some(socket) = state.sockets.get_mut(handle) {
            change(socket);
            state.give_up(*handle);
        }
    }
    finish(doors, state, Thread::Free);
    let mut state = doors.circuits.lock();
    let is_lent = |state: &State| {
        let of = |handle| state.sockets.get(handle);
        handles.iter().filter_map(of).any(|socket| socket.lent.is_some())
    };
    while is_lent(&state) {
        let left = until.saturating_duration_since(Instant::now());
        if left.is_zero() {
            return false;
        }
        let waited = doors.circuits.returned.wait_timeout(state, left);
        (state, _) = waited.unwrap_or_else(PoisonError::into_inner);
    }
    true
}

/// Does what is left to be done, in its order, where that is possible.
fn finish(doors: &Arc<Doors>, mut state: MutexGuard<'_, State>, thread: Thread) {
    let tasks = std::mem::take(&mut state.tasks);
    drop(state);
    if tasks.is_empty() {
        return;
    }
    match thread {
        Thread::Link => doors.with_memory(Box::new(move |doors| {
            tasks.into_iter().for_each(|task| task.execute(doors, true));
        })),
        _ => tasks
            .into_iter()
            .for_each(|task| task.execute(doors, thread == Thread::Free)),
    }
}

/// Has the clock look then at what is due. Gives why it cannot.
fn wake_at(doors: &Arc<Doors>, time: Instant) -> Option<String> {
    let clock = doors.circuits.clock.get_or_init(|| clock::start(doors));
    clock.send(time).err().map(|error| error.to_string())
}

impl Task {
    fn execute(self, doors: &Arc<Doors>, touches_memory: bool) {
        let failed = match self {
            Self::Answer(kind, id, payload) if id & FILE_ID == 0 => {
                let replied = match kind {
                    Kind::Call => calls::reply(doors, id, payload),
                    _ => calls::handle_reply(doors, id, payload),
                };
                match replied {
                    Ok(Some(task)) if touches_memory => {
                        task(doors);
                        None
                    }
                    Ok(task) => {
                        task.into_iter().for_each(|task| doors.with_memory(task));
                        None
                    }
                    Err(error) => Some(error.to_string()),
                }
            }
            Self::Answer(_, id, payload) => {
                let replied = doors
                    .mount
                    .files
                    .handle_replied(&doors.mount, id & !FILE_ID, &payload);
                replied.err().map(|error| error.to_string())
            }
            Self::Cancel(id) => {
                let sent = doors.mount.writer.write_frame(Kind::Cancel, id, &[]);
                sent.err().map(|error| error.to_string())
            }
            Self::Send(kind, id, frame) => {
                let sent = doors.mount.writer.write_frame(kind, id, &[&frame]);
                // Somebody may have wanted it back before it had gone.
                let is_taken_back = id != 0 && doors.circuits.lock().note_sent(id);
                if is_taken_back {
                    return Self::Cancel(id).execute(doors, touches_memory);
                }
                sent.err().map(|error| error.to_string())
            }
            Self::Mark(way, mark) => {
                let passed = uncounted(|| doors.mount.home.mark(way, mark));
                passed.err().map(|error| error.to_string())
            }
            Self::Passed(number, bytes) => {
                match doors.circuits.traffic.pass(&doors.mount.writer, number, bytes) {
                    Ok(due) => due.and_then(|due| wake_at(doors, due)),
                    Err(error) => Some(error.to_string()),
                }
            }
            Self::Part(way) => doors.mount.home.part(way).err().map(|error| error.to_string()),
            Self::Flush(channel) => {
                channel.flush();
                None
            }
            Self::Wake(handle) => {
                doors.mount.files.wake(handle);
                None
            }
            Self::WakeAt(time) => wake_at(doors, time),
            Self::Lent(number) => doors.mount.home.lent(number).err().map(|error| error.to_string()),
            Self::GiveUp(number) => doors
                .mount
                .home
                .give_up(number)
                .err()
                .map(|error| error.to_string()),
            Self::Returned(number, returned) => match wire::encode(&returned) {
                Ok(state) => {
                    let told = doors.mount.home.returned(number, state);
                    told.err().map(|error| error.to_string())
                }
                Err(error) => Some(error.to_string()),
            },
        };
        if let Some(why) = failed {
            debug!("direct messaging between nodes: {why}");
        }
    }
}

/// Answers have their result first.
const _: () = assert!(std::mem::offset_of!(HandleReply, result) == 0);
