//! Records what guests watch with `inotify`, so that home can avoid the optimizations that a watch would reveal.
//!
//! For example, prefetching a file raises an event for an open that no guest has made.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use afield_linux::Limit;
use afield_sync::Mutex;

use super::inodes::InodeIdentity;
use super::{READING, Tree};

/// Maximum number of `inotify` instances that are told apart. The watches of further ones count until no guest is left.
const INSTANCES_MAX: usize = 1024;

/// With more places, guests count as watching everything.
const PLACES_MAX: Limit = Limit::new(1 << 16, 2);

#[derive(Debug)]
pub struct GuestWatches {
    tree: Arc<Tree>,
    state: Mutex<State>,
    /// The events of all instances together.
    events: AtomicU32,
}

#[derive(Debug, Default)]
struct State {
    /// The events (`IN_*`) by the handle of the instance.
    instances: HashMap<Option<u64>, u32>,
    /// The files and directories that are watched for [`READING`]. They stay until the last such instance has ended.
    places: HashSet<InodeIdentity>,
    is_everywhere: bool,
}

impl GuestWatches {
    pub(super) fn new(tree: &Arc<Tree>) -> Self {
        Self {
            tree: Arc::clone(tree),
            state: Mutex::default(),
            events: AtomicU32::new(0),
        }
    }

    /// Records that a guest is about to watch for these events.
    pub fn add(&self, instance: u64, events: u32) {
        self.change(|State { instances, .. }| {
            let instance = (instances.len() < INSTANCES_MAX).then_some(instance);
            *instances.entry(instance).or_default() |= events;
        });
    }

    /// Records where a guest is about to watch for reading. An unknown `inode` stands for everywhere.
    pub(super) fn add_place(&self, inode: u64) {
        let identity = self.tree.inodes.get(inode).map(|it| it.identity);
        let mut state = self.state.lock();
        match identity {
            Ok(identity) if state.places.len() < PLACES_MAX.get() => _ = state.places.insert(identity),
            _ => state.is_everywhere = true,
        }
    }

    /// Forgets an instance that guests have closed.
    pub(super) fn end(&self, instance: u64) {
        self.change(|state| {
            let has_reader = |state: &State| state.instances.values().any(|it| it & READING != 0);
            let ended = state.instances.remove(&Some(instance));
            if ended.is_some_and(|it| it & READING != 0) && !has_reader(state) {
                (state.places, state.is_everywhere) = Default::default();
            }
        });
    }

    /// Forgets all instances. Call when no guest is left, since a session can last all day.
    pub fn forget(&self) {
        self.change(|state| *state = State::default());
    }

    fn change(&self, change: impl FnOnce(&mut State)) {
        let mut state = self.state.lock();
        change(&mut state);
        let events = state.instances.values().fold(0, |sum, events| sum | events);
        self.events.store(events, Ordering::Release);
    }

    /// Returns whether a guest watches for one of `events` anywhere.
    pub(super) fn has(&self, events: u32) -> bool {
        self.events.load(Ordering::Acquire) & events != 0
    }

    /// Returns whether a guest may get an event if home opens or reads `inode`.
    pub(super) fn sees_reading(&self, inode: u64) -> bool {
        let is_watched = || {
            let inode = self.tree.inodes.get(inode).ok()?;
            let parent = self.tree.inodes.get(inode.parent()?).ok()?;
            let state = self.state.lock();
            // Without any place, another instance has ended just as this one began.
            Some(
                state.is_everywhere
                    || state.places.is_empty()
                    || [inode, parent]
                        .iter()
                        .any(|it| state.places.contains(&it.identity)),
            )
        };
        self.has(READING) && is_watched().unwrap_or(true)
    }
}
