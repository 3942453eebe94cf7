//! The thread that reports guests' programs and exits to home, in the order of the tracer's events.
//!
//! A report reads `/proc` and writes to the link. That costs as much as all ptrace stops of a compiler, and unlike
//! those is not tied to the tracer's thread.

use std::sync::Arc;

use afield_context::threads;
use afield_sync::mpsc::{Sender, channel};
use afield_sync::{Condvar, Mutex};
use tracing::warn;

type Report = Box<dyn FnOnce() + Send>;

/// The queue has at most two reports for each guest whose exit home has yet to learn of.
pub(crate) struct Reports {
    queue: Sender<Report>,
    /// The number of reports that are not complete.
    pending: Arc<(Mutex<usize>, Condvar)>,
}

impl Reports {
    pub fn start() -> Self {
        let (queue, reports) = channel::<Report>();
        if let Err(error) = threads::start("reports", move || reports.into_iter().for_each(|report| report()))
        {
            warn!("the tracer makes its reports itself: {error}");
        }
        Self {
            queue,
            pending: Arc::default(),
        }
    }

    pub fn add(&self, report: impl FnOnce() + Send + 'static) {
        let pending = Arc::clone(&self.pending);
        *pending.0.lock() += 1;
        let counted = move || {
            report();
            *pending.0.lock() -= 1;
            pending.1.notify_one();
        };

        if let Err(refused) = self.queue.send(Box::new(counted)) {
            (refused.0)();
        }
    }

    /// Waits until all reports are complete. None of them waits for the tracer.
    pub fn settle(&self) {
        let (count, changed) = &*self.pending;
        drop(changed.wait_while(count.lock(), |count| *count > 0));
    }
}
