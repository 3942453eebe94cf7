//! Passes home's frames to the file client, and its invalidations to the kernel.
//!
//! An invalidation can block until a FUSE request is answered, so it runs on a thread of its own (`barrier`).
//! The thread that reads from home waits briefly for it. After that, the client queues frames or lets them overtake,
//! and guests that receive a reply stay stopped.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use afield_context::tracer::TracerCommand;
use afield_file_client::Client;
use afield_fuse_device::connections::{self, ConnectionSet};
use afield_fuse_device::kernel_cache::Invalidation;
use afield_fuse_device::notifier::{KernelNotifier, NotifierDescriptors};
use afield_fuse_device::revalidator::Revalidator;
use afield_link::frame::{FILE_ID, Frame, Kind};
use afield_link::invalidation;
use afield_link::stream::LinkError;
use afield_sync::MutexGuard;
use afield_sync::mpsc::Sender;

use crate::home::{self, Sending, step};
use crate::moved_directories::changed_directories;
use crate::{FuseServer, timeout};

/// Maximum time for which a call waits for a delayed invalidation while the link works.
const SETTLING_TIME_MAX: Duration = Duration::from_secs(30);

#[derive(Debug, Default)]
pub(super) struct Delays {
    /// Whether an invalidation has outlasted its wait. The notifier's thread then has the queued frames delivered.
    is_delayed: bool,
    /// The number of such delays that have ended.
    ended: u64,
}

/// The right to handle frames from home.
#[derive(Debug)]
pub struct Delivery<'a> {
    server: &'a Arc<FuseServer>,
    delays: MutexGuard<'a, Delays>,
}

impl<'a> Delivery<'a> {
    pub fn begin(server: &'a Arc<FuseServer>) -> Self {
        let delays = server.delivery.lock();
        Self { server, delays }
    }

    /// Returns a frame that has just arrived, unless it must wait for an invalidation.
    pub fn admit(&mut self, frame: Frame) -> Result<Option<Frame>, LinkError> {
        let unique = frame.id & !FILE_ID;
        let paged = match frame.kind {
            Kind::HandleReply if frame.id & FILE_ID != 0 => self.server.proxies.pages_of(unique),
            _ => None,
        };

        if self.server.proxies.mappings().has_pages() {
            let read = || {
                self.server
                    .tree
                    .cached()
                    .read_by(unique)
                    .filter(|_| frame.kind == Kind::FileReply)
            };
            self.invalidate_pages(self.server.proxies.mappings().outdated(paged.or_else(read)));
        }
        Ok(step(self.server, Sending::Later, |client| {
            client.admit(frame, paged.is_some())
        })?)
    }

    /// Handles a [`FileReply`](Kind::FileReply) frame.
    pub fn reply(&mut self, frame: Frame) -> Result<(), LinkError> {
        home::replied(self.server, frame.id & !FILE_ID, frame.payload)?;
        // The thread that receives this reply holds a lock that its invalidations need.
        self.invalidate(false);
        Ok(())
    }

    /// Handles an [`Invalidate`](Kind::Invalidate) frame.
    pub fn changes(&mut self, frame: &Frame) -> Result<(), LinkError> {
        let news = invalidation::decode(&frame.payload)?;
        if let Some(stamp) = news.stamp {
            home::cached_opens::note_changes(self.server, stamp, &news.changes);
        }
        if news.process_info_stale {
            self.server.context.facts.invalidate_all();
        }
        news.changes
            .iter()
            .for_each(|change| self.server.terminal_directory.changed(change));

        let (changes, directories) = (news.changes.clone(), changed_directories(&news));
        step(self.server, Sending::Later, |client| client.handle_changes(news));
        self.server.programs.note_changes(self.server, &changes);
        self.invalidate(true);
        home::cached_opens::note_applied(self.server);
        self.server.note_moved(directories, &changes);
        Ok(())
    }

    /// Handles a [`Prefetch`](Kind::Prefetch) frame.
    pub fn prefetch(&mut self, frame: &Frame) -> Result<(), LinkError> {
        Ok(step(self.server, Sending::Later, |client| {
            client.handle_prefetch(frame.id, &frame.payload)
        })?)
    }

    /// Makes the kernel drop its pages of the given files before the next frame.
    pub(super) fn invalidate_pages(&mut self, inodes: Vec<u64>) {
        self.server.tree.client().invalidate_pages(inodes);
        self.invalidate(true);
    }

    /// Gives up the right, and waits until the kernel has applied the invalidations so far.
    pub(super) fn settle(self) -> io::Result<()> {
        let (ended, condition) = (self.delays.ended, &self.server.delay_ended);
        let goes_on = |delays: &Delays| delays.is_delayed && delays.ended == ended;
        let is_excused = || timeout::is_link_delayed(self.server);

        let delays = timeout::wait_while(condition, self.delays, SETTLING_TIME_MAX, is_excused, goes_on);
        match goes_on(&delays) {
            true => Err(io::Error::new(
                io::ErrorKind::TimedOut,
                "the node cannot drop outdated pages, because a file request is stuck at home",
            )),
            false => Ok(()),
        }
    }

    /// Passes the client's invalidations to the kernel. With `may_wait`, they are often complete on return.
    fn invalidate(&mut self, may_wait: bool) {
        if !self.server.tree.cached().is_invalidating() {
            return;
        }
        let Some(mut batch) = self.server.tree.client().poll_invalidations() else {
            return;
        };
        self.server
            .expiry
            .restrict(&self.server.context.guests, &mut batch);
        if may_wait {
            self.server.invalidate_nonblocking(&mut batch);
        }

        if batch.is_empty()
            || self
                .server
                .barrier
                .apply(batch, may_wait && !self.delays.is_delayed)
        {
            self.server.tree.client().handle_invalidated();
        } else if !std::mem::replace(&mut self.delays.is_delayed, true) {
            self.server.order(TracerCommand::HoldStopped);
        }
    }

    /// Records that a delayed invalidation has finished. Then call [`next_waiting`](Self::next_waiting).
    pub fn invalidated(&mut self) {
        debug_assert!(
            self.delays.is_delayed,
            "frames were not held back during an invalidation"
        );
        self.server.tree.client().handle_invalidated();
        self.invalidate(false);
    }

    /// Returns the next frame that has waited, up to the next invalidation. After the last, stopped guests resume.
    pub fn next_waiting(&mut self) -> Option<Frame> {
        let mut client = self.server.tree.client();
        let (frame, is_invalidating) = (client.poll_frame(), client.is_invalidating());
        drop(client);

        if frame.is_none() && !is_invalidating {
            self.delays.is_delayed = false;
            self.delays.ended += 1;
            self.server.delay_ended.notify_all();
            self.server.order(TracerCommand::ReleaseStopped);
        }
        frame
    }
}

impl FuseServer {
    /// Makes a `change` to the file client that home has not caused, and waits until the kernel has applied its invalidations.
    pub fn change_tree(self: &Arc<Self>, change: impl FnOnce(&mut Client)) -> io::Result<()> {
        let mut delivery = Delivery::begin(self);
        change(&mut self.tree.client());
        delivery.invalidate(true);
        delivery.settle()
    }

    /// Runs the thread that invalidates the kernel's caches, until shutdown. `finished` is signalled after each
    /// invalidation that has outlasted its wait.
    pub fn run_notifier(&self, descriptors: NotifierDescriptors, finished: &Sender<()>) {
        let NotifierDescriptors {
            devices,
            liveness: _liveness,
            revalidator,
        } = descriptors;
        let mut revalidator = Revalidator::new(revalidator);
        let apply = |invalidation: Invalidation| {
            if let Invalidation::Revalidate { inode, attributes } = invalidation {
                return self.revalidate(&mut revalidator, inode, attributes);
            }
            for device in connections::select(&devices, self.connections_for(&invalidation)) {
                KernelNotifier(device).invalidate(&invalidation);
            }
        };
        // If the receiver is gone, the session is ending.
        self.barrier.run(apply, || _ = finished.send(()));
    }

    /// Applies and removes the invalidations that cannot block.
    pub(super) fn invalidate_nonblocking(&self, batch: &mut Vec<Invalidation>) {
        // A leading revalidation must run before all invalidations.
        if !matches!(batch.first(), Some(Invalidation::Revalidate { .. })) {
            batch.retain(|invalidation| {
                let mut devices = self.context.kernel.select(self.connections_for(invalidation));
                !devices.all(|device| KernelNotifier(device).try_invalidate(invalidation))
            });
        }
    }

    fn connections_for(&self, invalidation: &Invalidation) -> ConnectionSet {
        self.tree
            .cached()
            .kernel_cache()
            .connections(invalidation.inode())
    }
}
