//! Gives members `inotify` instances that cover the files of both machines.
//!
//! Only home's kernel sees an edit at home, and only the node's sees one in a volume. A member therefore gets a socket on which each
//! message is an event. A thread of init merges the events of one real instance on each machine, and renumbers their watches.
//!
//! It is a datagram socket, because only there does `FIONREAD` give the size of what the next `read` returns. Its peer gets no hangup,
//! so the thread checks for the last close at intervals, and whenever the job creates another instance.

use std::collections::{HashMap, VecDeque};
use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;
use std::time::Duration;

use afield_abi::syscalls::nr;
use afield_guests::contained::{Channel, MemberCall};
use afield_guests::sys::memory;
use afield_linux::Errno;
use afield_linux::seccomp::Answer;
use afield_sync::Mutex;
use rustix::event::{PollFd, PollFlags, Timespec, epoll};
use rustix::fs::inotify::{self, CreateFlags, WatchFlags};
use rustix::fs::{Access, AtFlags, CWD, OFlags};
use rustix::net::{self, AddressFamily, SendFlags, SocketFlags, SocketType};

use super::Init;
use super::calls::{self, EXECUTE, SUCCESS, Verdict};
use crate::messages::{ToRelay, WatchReport, WatchRequest, watch_events};

/// Several times the default of `fs.inotify.max_queued_events`, since home's events arrive a whole queue at a time.
const EVENTS_MAX: usize = 4 * 16384;
/// Watches turn caches off, so the next command in a shell should find them gone.
const CLOSE_CHECK_INTERVAL: Duration = Duration::from_millis(50);

/// The channel to each instance's thread, by the inode of the members' socket.
#[derive(Default)]
pub(super) struct Watches(Mutex<HashMap<u64, Arc<Channel<MemberCall, ()>>>>);

/// A watch descriptor of one of the real instances.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
enum Watch {
    Node(i32),
    Home(i32),
}

struct Instance {
    members: OwnedFd,
    /// An `epoll` instance with the members' end, which is always writable, and is removed when they have closed it.
    presence: OwnedFd,
    calls: Channel<(), MemberCall>,
    node: OwnedFd,
    home: Channel<WatchRequest, WatchReport>,
    events: Events,
}

/// The events that members have yet to get, with their own watch descriptors.
#[derive(Default)]
struct Events {
    numbers: HashMap<Watch, i32>,
    last_number: i32,
    queue: VecDeque<Vec<u8>>,
}

/// Handles `inotify_init`, and serves the instance until all of its descriptors are closed.
pub(super) fn create(init: &Arc<Init>, call: &MemberCall) -> Verdict {
    let flags = if call.number == nr::INOTIFY_INIT1 {
        call.arguments[0] as u32
    } else {
        0
    };
    let flags = CreateFlags::from_bits_retain(flags);
    // Closed instances must not pile up. A thread whose channel is full is awake anyway.
    for instance in init.watches.0.lock().values() {
        let _ = instance.try_send(call);
    }
    let node = inotify::init(flags | CreateFlags::NONBLOCK)?;

    let (members, given) =
        net::socketpair(AddressFamily::UNIX, SocketType::DGRAM, SocketFlags::empty(), None)?;
    rustix::io::ioctl_fionbio(&given, flags.contains(CreateFlags::NONBLOCK))?;
    net::shutdown(&given, net::Shutdown::Write)?;
    let presence = epoll::create(epoll::CreateFlags::CLOEXEC)?;
    epoll::add(
        &presence,
        &given,
        epoll::EventData::new_u64(0),
        epoll::EventFlags::OUT,
    )?;
    let ((calls, callers), (home, relay)) = (Channel::pair()?, Channel::pair()?);
    init.relay.send_with(&ToRelay::Watch, relay)?;

    let inode = rustix::fs::fstat(&given)?.st_ino;
    init.watches.0.lock().insert(inode, Arc::new(callers.into()));
    calls::return_descriptor(init, call, given, flags.contains(CreateFlags::CLOEXEC))
        .inspect_err(|_| drop(init.watches.0.lock().remove(&inode)))?;

    // A program that silently missed changes would continue with old files.
    let mut instance = Instance {
        members,
        presence,
        calls,
        node,
        home,
        events: Events::default(),
    };
    if let Err(error) = instance.serve(init, inode) {
        init.fail(&error);
    }
    Ok(None)
}

/// Handles `inotify_add_watch` and `inotify_rm_watch`.
pub(super) fn change(init: &Arc<Init>, call: &MemberCall) -> Verdict {
    let socket = calls::descriptor(call)?;
    let Some(instance) = init
        .watches
        .0
        .lock()
        .get(&rustix::fs::fstat(&socket)?.st_ino)
        .cloned()
    else {
        return EXECUTE;
    };

    // The descriptor keeps the instance alive until it has answered.
    instance.send_with(call, socket)?;
    Ok(None)
}

impl Instance {
    fn serve(&mut self, init: &Init, inode: u64) -> io::Result<()> {
        loop {
            self.deliver();
            let has_room = if self.events.queue.is_empty() {
                PollFlags::empty()
            } else {
                PollFlags::OUT
            };
            let sources = [self.node.as_fd(), self.home.as_fd(), self.calls.as_fd()];
            let polls = sources
                .into_iter()
                .map(|file| PollFd::from_borrowed_fd(file, PollFlags::IN));
            let events = crate::wait(
                polls.chain([PollFd::new(&self.members, has_room)]).collect(),
                Some(CLOSE_CHECK_INTERVAL),
            )?;

            if !events[0].is_empty() {
                let mut bytes = [0; 8192];
                let count = rustix::io::read(&self.node, &mut bytes)?;
                self.events.add(Watch::Node, &bytes[..count]);
            }
            if !events[1].is_empty() {
                self.receive_from_home()?;
            }
            if !events[2].is_empty() {
                let (call, _socket) = self.calls.receive_with()?;
                let verdict = match call.number {
                    nr::INOTIFY_ADD_WATCH => self.add(init, &call),
                    nr::INOTIFY_RM_WATCH => self.remove(&call),
                    _ => Ok(None),
                };
                self.deliver();
                calls::answer(init, &call, verdict)?;
            }
            if self.is_closed()? {
                init.watches.0.lock().remove(&inode);
                return Ok(());
            }
        }
    }

    fn is_closed(&self) -> io::Result<bool> {
        let mut events = [std::mem::MaybeUninit::uninit()];
        let (ready, _) = epoll::wait(&self.presence, &mut events, Some(&Timespec::default()))?;
        Ok(ready.is_empty())
    }

    /// Sends events until the socket is full or closed.
    fn deliver(&mut self) {
        let send = |event: &Vec<u8>| {
            net::send(&self.members, event, SendFlags::DONTWAIT | SendFlags::NOSIGNAL).is_ok()
        };
        while self.events.queue.front().is_some_and(send) {
            self.events.queue.pop_front();
        }
    }

    /// Returns the result of adding a watch, if that is what has arrived.
    fn receive_from_home(&mut self) -> io::Result<Option<Result<i32, Errno>>> {
        match self.home.receive()? {
            WatchReport::Added(result) => return Ok(Some(result)),
            WatchReport::Events(bytes) => self.events.add(Watch::Home, &bytes),
        }
        Ok(None)
    }

    fn add(&mut self, init: &Init, call: &MemberCall) -> Verdict {
        if call.arguments[2] as u32 == 0 {
            return Err(Errno::EINVAL);
        }

        let (path, mask) = (
            memory::read_string(call.tid, call.arguments[1], libc::PATH_MAX as usize - 1)?,
            call.arguments[2] as u32,
        );
        let flags = if mask & libc::IN_DONT_FOLLOW != 0 {
            OFlags::NOFOLLOW
        } else {
            OFlags::empty()
        };
        let file = calls::as_caller(call, || {
            let file = calls::resolve(call, &path, flags)?;
            if call.has_other_user {
                rustix::fs::accessat(CWD, calls::link_to(&file), Access::READ_OK, AtFlags::EACCESS)?;
            }
            Ok(file)
        })?;

        let watch = if init.mounts.type_at_home(&file)?.is_some() {
            self.home.send(&WatchRequest::Add {
                path: calls::path_of(&file)?,
                mask,
            })?;
            loop {
                if let Some(result) = self.receive_from_home()? {
                    break Watch::Home(result?);
                }
            }
        } else {
            let mask = WatchFlags::from_bits_retain(mask & !libc::IN_DONT_FOLLOW);
            Watch::Node(inotify::add_watch(&self.node, calls::link_to(&file), mask)?)
        };
        Ok(Some(Answer::Result(self.events.number(watch).into())))
    }

    fn remove(&mut self, call: &MemberCall) -> Verdict {
        let number = call.arguments[1] as i32;
        let (watch, _) = self
            .events
            .numbers
            .extract_if(|_, other| *other == number)
            .next()
            .ok_or(Errno::EINVAL)?;
        self.events.push(event(number, libc::IN_IGNORED));

        match watch {
            Watch::Node(watch) => inotify::remove_watch(&self.node, watch)?,
            Watch::Home(watch) => self.home.send(&WatchRequest::Remove(watch))?,
        }
        SUCCESS
    }
}

impl Events {
    fn number(&mut self, watch: Watch) -> i32 {
        *self.numbers.entry(watch).or_insert_with(|| {
            self.last_number = self.last_number.checked_add(1).unwrap_or(1);
            self.last_number
        })
    }

    /// Adds what was read from one of the real instances.
    fn add(&mut self, side: fn(i32) -> Watch, bytes: &[u8]) {
        for record in watch_events(bytes) {
            let [watch, mask, ..] = *record.as_chunks().0 else {
                continue;
            };
            let (watch, mask) = (side(i32::from_ne_bytes(watch)), u32::from_ne_bytes(mask));
            if mask & libc::IN_Q_OVERFLOW != 0 {
                self.push(event(-1, mask));
            } else if let Some(number) = self.numbers.get(&watch) {
                self.push([&number.to_ne_bytes(), &record[4..]].concat());
            }

            if mask & libc::IN_IGNORED != 0 {
                self.numbers.remove(&watch);
            }
        }
    }

    /// Like the kernel, merges equal events and reports an overflow.
    fn push(&mut self, record: Vec<u8>) {
        let record = if self.queue.len() < EVENTS_MAX {
            record
        } else {
            event(-1, libc::IN_Q_OVERFLOW)
        };
        if self.queue.back() != Some(&record) {
            self.queue.push_back(record);
        }
    }
}

fn event(number: i32, mask: u32) -> Vec<u8> {
    [number.to_ne_bytes(), mask.to_ne_bytes(), [0; 4], [0; 4]].concat()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_bytes_give_whole_events_of_known_watches_in_a_bounded_queue() {
        let (mut random, mut events) = (fastrand::Rng::with_seed(1), Events::default());
        assert_eq!(
            [Watch::Node(1), Watch::Home(1), Watch::Node(1)].map(|watch| events.number(watch)),
            [1, 2, 1]
        );

        for _ in 0..10 * EVENTS_MAX {
            let words: Vec<u8> = (0..12).flat_map(|_| random.u32(..4).to_ne_bytes()).collect();
            events.add(Watch::Home, &words[..random.usize(..words.len())]);
        }

        assert_eq!(events.queue.pop_back(), Some(event(-1, libc::IN_Q_OVERFLOW)));
        assert_eq!(events.queue.len(), EVENTS_MAX);
        for record in events.queue {
            assert_eq!(record[..4], 2_i32.to_ne_bytes());
            assert_eq!(
                record[12..16],
                ((record.len() - size_of::<libc::inotify_event>()) as u32).to_ne_bytes()
            );
        }
    }
}
