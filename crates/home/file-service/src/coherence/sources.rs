//! The kernel's queues of file events.
//!
//! fanotify is preferred, because it tells the agent's own accesses from others. A btrfs subvolume needs a
//! group of its own. inotify serves wherever fanotify refuses, as on subvolumes before Linux 6.8, and on shared
//! file systems. Its events have no pid, so a node is also notified of its own changes.
//!
//! The agent uses at most half of `fs.inotify.max_user_watches`.

use std::collections::{HashMap, HashSet};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use afield_linux::file_systems::BTRFS;
use afield_linux::{Limit, Pid};
use rustix::event::epoll;
use rustix::fs::inotify::{self, CreateFlags, ReadFlags, WatchFlags};
use rustix::io::Errno;
use tracing::debug;

use super::event::{self, DIRECTORY_MASK, Event, FILE_MASK, Key, LINK_MASK, NAME_EVENTS};
use super::mounts::FileSystem;
use super::sys;
use crate::files::proc_path;

type Result<T> = std::result::Result<T, Errno>;

/// Maximum number of fanotify groups. By default, all of a user's programs together may have 128.
const GROUPS_MAX: usize = 16;

/// Maximum number of events taken from a queue at once. More count as an overflow.
const EVENTS_MAX: Limit = Limit::new(1 << 18, 64);

/// Number of events in one read from which the queues count as filling quickly.
const BURST_EVENTS_MIN: usize = 256;

/// The handle type of a key that holds an inotify watch descriptor. Real types are not negative.
const INOTIFY_KIND: i32 = -1;

/// The handle type of a key that holds a device and an inode number. No event has it.
const SILENT_KIND: i32 = -2;

/// The best interface to use. Tests lower it to simulate older kernels.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Interface {
    Fanotify,
    /// Before Linux 5.17, an event about a directory entry does not identify the entry's inode.
    FanotifyWithoutTargets,
    Inotify,
}

impl Interface {
    pub(super) fn from_environment() -> Self {
        if std::env::var_os("AFIELD_TEST_NO_FANOTIFY").is_some() {
            Self::Inotify
        } else if std::env::var_os("AFIELD_TEST_NO_TARGET_FID").is_some() {
            Self::FanotifyWithoutTargets
        } else {
            Self::Fanotify
        }
    }

    fn new_group(self) -> Result<OwnedFd> {
        match self {
            Self::Fanotify => match sys::new_group(libc::FAN_REPORT_DFID_NAME_TARGET) {
                Err(Errno::INVAL) => Self::FanotifyWithoutTargets.new_group(),
                group => group,
            },
            Self::FanotifyWithoutTargets => sys::new_group(libc::FAN_REPORT_DFID_NAME | libc::FAN_REPORT_FID),
            Self::Inotify => Err(Errno::NOSYS),
        }
    }
}

impl Key {
    /// Returns the key of a file that raises no events.
    pub(super) fn of_silent(file: BorrowedFd<'_>) -> Result<Self> {
        let status = rustix::fs::fstat(file)?;
        Ok(Self {
            file_system: status.st_dev.to_ne_bytes(),
            kind: SILENT_KIND,
            handle: status.st_ino.to_ne_bytes().into(),
        })
    }

    fn of_watch(watch: i32) -> Self {
        Self {
            file_system: [0; 8],
            kind: INOTIFY_KIND,
            handle: watch.to_ne_bytes().into(),
        }
    }

    /// Returns whether fanotify's events about `file` carry this key.
    pub(super) fn identifies(&self, file: BorrowedFd<'_>) -> bool {
        sys::handle(file).is_ok_and(|(kind, handle)| kind == self.kind && *handle == *self.handle)
            && sys::file_system(file).is_ok_and(|(_, id)| id == self.file_system)
    }

    /// Returns the watch descriptor, if inotify watches the inode.
    pub(super) fn inotify_watch(&self) -> Option<i32> {
        let bytes = self.handle.first_chunk().filter(|_| self.kind == INOTIFY_KIND)?;
        Some(i32::from_ne_bytes(*bytes))
    }
}

/// The fanotify groups and the inotify instance, each created on first use.
#[derive(Debug)]
pub(super) struct Sources {
    interface: Interface,
    /// An epoll instance that is readable while any queue is.
    pub(super) ready: OwnedFd,
    /// The groups by subvolume. `None` stands for all other file systems.
    groups: HashMap<Option<[u8; 8]>, OwnedFd>,
    inotify: Option<Inotify>,
    buffer: Vec<u8>,
    /// The events that [`make_room`](Self::make_room) has taken from the queues.
    backlog: Result<Vec<Event>>,
    /// Number of events that the last [`read`](Self::read) has returned.
    last_count: usize,
}

#[derive(Debug)]
struct Inotify {
    queue: OwnedFd,
    watches: HashSet<i32>,
    /// Half of the user's limit. Editors and build tools fail if they get no watches.
    watches_max: usize,
}

impl Sources {
    pub(super) fn new(interface: Interface) -> Result<Self> {
        Ok(Self {
            interface,
            ready: epoll::create(epoll::CreateFlags::CLOEXEC)?,
            groups: HashMap::new(),
            inotify: None,
            buffer: vec![0; event::BUFFER_BYTES],
            backlog: Ok(Vec::new()),
            last_count: 0,
        })
    }

    pub(super) fn queues(&self) -> impl Iterator<Item = &OwnedFd> {
        self.groups
            .values()
            .chain(self.inotify.as_ref().map(|inotify| &inotify.queue))
    }

    pub(super) fn uses_inotify(&self) -> bool {
        self.inotify
            .as_ref()
            .is_some_and(|inotify| !inotify.watches.is_empty())
    }

    /// Subscribes to the `FAN_*` events in `mask` on `file`, and returns the key that they will carry.
    pub(super) fn add(&mut self, on: FileSystem, mask: u64, file: BorrowedFd<'_>) -> Result<Key> {
        match on {
            FileSystem::Local => match self.add_mark(mask, file) {
                Err(errno @ (Errno::ACCESS | Errno::NOSPC | Errno::NOMEM)) => Err(errno),
                marked => marked.or_else(|_| self.add_watch(mask, file)),
            },
            FileSystem::Shared(_) => self.add_watch(mask, file),
            _ => Err(Errno::OPNOTSUPP),
        }
    }

    fn add_mark(&mut self, mask: u64, file: BorrowedFd<'_>) -> Result<Key> {
        // The ID is not cached: a new subvolume may have the device number of a deleted one.
        let (magic, file_system) = sys::file_system(file)?;
        if file_system == [0; 8] {
            return Err(Errno::NODEV);
        }
        let (kind, handle) = sys::handle(file)?;

        let subvolume = (magic == BTRFS).then_some(file_system);
        if !self.groups.contains_key(&subvolume) && self.groups.len() < GROUPS_MAX {
            let group = self.register(self.interface.new_group()?)?;
            self.groups.insert(subvolume, group);
        }
        let group = self.groups.get(&subvolume).ok_or(Errno::MFILE)?;

        sys::add_mark(group.as_fd(), mask, &proc_path(file))?;
        Ok(Key {
            file_system,
            kind,
            handle: handle.into(),
        })
    }

    fn add_watch(&mut self, mask: u64, file: BorrowedFd<'_>) -> Result<Key> {
        let instance = match self.inotify.take() {
            Some(instance) => instance,
            None => Inotify {
                queue: self.register(inotify::init(CreateFlags::CLOEXEC | CreateFlags::NONBLOCK)?)?,
                watches: HashSet::new(),
                watches_max: user_watches_max() / 2,
            },
        };
        let instance = self.inotify.insert(instance);
        if instance.watches.len() >= instance.watches_max {
            return Err(Errno::NOSPC);
        }

        // Both interfaces use the same bits. Without `MASK_ADD`, an existing watch would briefly miss events.
        let flags = WatchFlags::from_bits_retain((mask & !libc::FAN_ONDIR) as u32) | WatchFlags::MASK_ADD;
        let watch = inotify::add_watch(&instance.queue, &*proc_path(file), flags)?;
        instance.watches.insert(watch);
        Ok(Key::of_watch(watch))
    }

    pub(super) fn register(&self, queue: OwnedFd) -> Result<OwnedFd> {
        epoll::add(
            &self.ready,
            &queue,
            epoll::EventData::new_u64(0),
            epoll::EventFlags::IN,
        )?;
        Ok(queue)
    }

    /// Unsubscribes from an inode. Without `file`, a fanotify mark remains until [`clear`](Self::clear).
    pub(super) fn remove(&mut self, key: &Key, file: Option<BorrowedFd<'_>>) {
        let file = file.filter(|_| key.kind != SILENT_KIND);
        let group = self.groups.get(&Some(key.file_system)).or(self.groups.get(&None));
        let removed = match (key.inotify_watch().zip(self.inotify.as_mut()), group.zip(file)) {
            (Some((watch, instance)), _) => {
                instance.watches.remove(&watch);
                inotify::remove_watch(&instance.queue, watch)
            }
            (None, Some((group, file))) => sys::remove_mark(
                group.as_fd(),
                DIRECTORY_MASK | FILE_MASK | LINK_MASK,
                &proc_path(file),
            ),
            (None, None) => Ok(()),
        };
        if let Err(errno) = removed {
            debug!("cannot stop watching a file: {errno}");
        }
    }

    /// Unsubscribes from all inodes.
    pub(super) fn clear(&mut self) {
        for group in self.groups.values() {
            if let Err(errno) = sys::remove_all_marks(group.as_fd()) {
                tracing::warn!("cannot remove the fanotify marks: {errno}");
            }
        }

        // A new instance would reuse watch descriptors, which ended marks still have as keys.
        let watches = self
            .inotify
            .as_mut()
            .map(|inotify| std::mem::take(&mut inotify.watches));
        for watch in watches.into_iter().flatten() {
            self.remove(&Key::of_watch(watch), None);
        }
    }

    /// Empties the kernel's queues, which hold only 16,384 events by default. The next [`read`](Self::read) returns
    /// their events.
    pub(super) fn make_room(&mut self) {
        self.backlog = self.read();
    }

    /// Returns whether there are events that no queue signals.
    pub(super) fn has_backlog(&self) -> bool {
        !self.backlog.as_ref().is_ok_and(Vec::is_empty)
    }

    /// Returns whether the next read should come soon.
    pub(super) fn is_busy(&self) -> bool {
        self.last_count >= BURST_EVENTS_MIN || self.has_backlog()
    }

    /// Takes all queued events. After an error, some may have been lost.
    pub(super) fn read(&mut self) -> Result<Vec<Event>> {
        let mut events = std::mem::replace(&mut self.backlog, Ok(Vec::new()))?;
        for group in self.groups.values() {
            read_group(group, &mut self.buffer, &mut events)?;
        }
        if let Some(inotify) = &mut self.inotify {
            inotify.read(&mut events)?;
        }
        self.last_count = events.len();
        Ok(events)
    }
}

fn read_group(group: &OwnedFd, buffer: &mut [u8], events: &mut Vec<Event>) -> Result<()> {
    let agent = Pid::current();
    while events.len() < EVENTS_MAX.get() {
        let mut rest = match rustix::io::retry_on_intr(|| rustix::io::read(group, &mut *buffer)) {
            Ok(0) | Err(Errno::AGAIN) => return Ok(()),
            count => &buffer[..count?],
        };
        while let Some((event, after)) = event::next_event(rest).map_err(|_| Errno::BADMSG)? {
            // Each test for writers raises such an event.
            if (event.mask, event.pid) != (libc::FAN_OPEN, agent) {
                events.push(event);
            }
            rest = after;
        }
    }
    Err(Errno::OVERFLOW)
}

impl Inotify {
    fn read(&mut self, events: &mut Vec<Event>) -> Result<()> {
        let mut buffer = [MaybeUninit::uninit(); 4096];
        let mut reader = inotify::Reader::new(&self.queue, &mut buffer);

        for _ in 0..EVENTS_MAX.get() {
            let event = match reader.next() {
                Err(Errno::AGAIN) => return Ok(()),
                Err(Errno::INTR) => continue,
                event => event?,
            };
            if event.events().contains(ReadFlags::IGNORED) {
                self.watches.remove(&event.wd());
                continue;
            }

            let (mask, key) = (u64::from(event.events().bits()), Key::of_watch(event.wd()));
            let (entry, target) = match event.file_name() {
                None => (None, Some(key)),
                Some(name) if mask & NAME_EVENTS != 0 => (Some((key, name.to_bytes().to_vec())), None),
                // A directory's watch repeats the events of its entries, which have their own watches.
                Some(_) => continue,
            };
            events.push(Event {
                mask,
                pid: Pid::NONE,
                entry,
                target,
            });
        }
        Err(Errno::OVERFLOW)
    }
}

fn user_watches_max() -> usize {
    /// The lowest default of any kernel.
    const ASSUMED: usize = 8192;
    std::fs::read_to_string("/proc/sys/fs/inotify/max_user_watches")
        .map_or(ASSUMED, |text| text.trim().parse().unwrap_or(ASSUMED))
}
