//! Hands invalidations to the thread that applies them, and waits briefly for it.

use std::time::{Duration, Instant};

use afield_fuse_device::kernel_cache::Invalidation;
use afield_pause_points::PausePoint;
use afield_sync::mpsc::{Receiver, Sender, channel};
use afield_sync::{Condvar, Mutex};

/// Maximum time that the thread handling home's frames waits for the kernel to finish a cache invalidation.
/// After that, incoming frames are queued until the invalidation finishes.
const WAIT: Duration = Duration::from_micros(500);

#[derive(Debug, Default)]
struct Progress {
    /// True once the node's kernel has applied the latest batch of file cache invalidations.
    done: bool,
    /// True if the wait for the kernel to invalidate its file caches has timed out. Messages from home must
    /// not overtake the invalidation, so the node now queues them. The invalidating thread must resume their
    /// delivery when it finishes.
    detached: bool,
}

/// The channel to the thread that applies invalidations.
#[derive(Debug)]
pub struct Barrier {
    progress: Mutex<Progress>,
    changed: Condvar,
    work: Mutex<Sender<Vec<Invalidation>>>,
    works: Mutex<Option<Receiver<Vec<Invalidation>>>>,
}

impl Default for Barrier {
    fn default() -> Self {
        let (work, works) = channel();
        Self {
            progress: Mutex::default(),
            changed: Condvar::new(),
            work: Mutex::new(work),
            works: Mutex::new(Some(works)),
        }
    }
}

impl Barrier {
    /// Hands kernel cache invalidations to the thread that applies them. If `waits` is true, waits briefly
    /// for them to complete. Returns false if they may still be running. The previous batch must have
    /// completed.
    #[must_use]
    pub fn apply(&self, notices: Vec<Invalidation>, waits: bool) -> bool {
        *self.progress.lock() = Progress {
            done: false,
            detached: !waits,
        };
        // The receiver lives as long as the session.
        let _ = self.work.lock().send(notices);
        if !waits {
            return false;
        }

        let deadline = Instant::now() + WAIT;
        let mut progress = self.progress.lock();
        while !progress.done {
            let left = deadline.saturating_duration_since(Instant::now());
            if left.is_zero() {
                progress.detached = true;
                return false;
            }
            (progress, _) = self.changed.wait_timeout(progress, left);
        }
        true
    }

    /// Runs the thread that invalidates the kernel's file caches, until shutdown. Calls `tell` to apply each
    /// invalidation. If home's frames were held back for a batch of invalidations, calls `open` afterwards to
    /// resume their delivery.
    pub fn run(&self, mut tell: impl FnMut(Invalidation), mut open: impl FnMut()) {
        let Some(works) = self.works.lock().take() else {
            return;
        };
        for notices in works {
            PausePoint::SessionInvalidate.reach();
            notices.into_iter().for_each(&mut tell);
            let left = {
                let mut progress = self.progress.lock();
                progress.done = true;
                progress.detached
            };
            if left {
                open();
            } else {
                self.changed.notify_one();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering};
    use std::thread;

    use afield_sync::mpsc;

    use super::*;

    fn name() -> Vec<Invalidation> {
        vec![Invalidation::Name {
            directory: 1,
            name: (*b"n").into(),
        }]
    }

    #[test]
    fn only_a_slow_batch_reports_its_end() {
        let barrier = Arc::new(Barrier::default());
        let (release, held) = mpsc::channel::<()>();
        let (opened, opens) = mpsc::channel();
        let telling = Arc::clone(&barrier);
        let notified = Arc::new(AtomicUsize::new(0));
        let count = Arc::clone(&notified);
        thread::spawn(move || {
            telling.run(
                |_| {
                    count.fetch_add(1, Ordering::SeqCst);
                    let _ = held.recv();
                },
                || {
                    let _ = opened.send(());
                },
            );
        });
        assert!(!barrier.apply(name(), true));
        assert!(opens.try_recv().is_err());
        release.send(()).unwrap();
        opens.recv().unwrap();

        // A batch that completes in time does not call `open`. With the sender dropped, `tell` no longer
        // blocks.
        drop(release);
        while !barrier.apply(name(), true) {
            opens.recv().unwrap();
        }
        assert!(opens.try_recv().is_err());
        assert!(notified.load(Ordering::SeqCst) >= 2);
    }
}
