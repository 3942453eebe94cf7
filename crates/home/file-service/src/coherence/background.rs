//! The thread that sends invalidations to idle nodes.

use std::fs::File;
use std::io;
use std::os::fd::OwnedFd;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use afield_linux::proc::mountinfo::MOUNTS;
use rustix::event::{PollFd, PollFlags, Timespec, poll};

use super::Coherence;
use super::listener::Notifier;

/// Minimum pause between rounds of sending file cache invalidations in the background. The pause lets a busy
/// node's invalidations accumulate into batches.
const PAUSE: Duration = Duration::from_millis(4);

/// Maximum sleep of the thread that sends invalidations to idle nodes. The thread sleeps longer and longer
/// while fanotify events affect no node. Such events are common: processes on a busy home open libraries
/// thousands of times per second.
const PAUSE_MAX: Duration = Duration::from_millis(32);

/// The `poll` timeout of the cache invalidation thread when it is idle. After each timeout, the thread exits
/// if `Coherence` has been dropped.
const IDLE_POLL_INTERVAL: Duration = Duration::from_secs(10);

impl Coherence {
    /// Starts the thread that sends cache invalidations to idle nodes.
    pub fn start() -> io::Result<Arc<Self>> {
        let coherence = Self::without_thread()?;
        let weak = Arc::downgrade(&coherence);
        let ready = rustix::io::fcntl_dupfd_cloexec(&coherence.lock().sources.ready, 3)?;
        let mounts = File::open(MOUNTS)?;
        std::thread::Builder::new()
            .name("file watch".to_owned())
            .stack_size(256 << 10)
            .spawn(move || watch(&ready, &mounts, &weak))?;
        Ok(coherence)
    }
}

/// Main loop of the thread that sends file cache invalidations to idle nodes.
fn watch(ready: &OwnedFd, mounts: &File, coherence: &Weak<Coherence>) {
    let mut left = false;
    let mut pause = PAUSE;

    loop {
        let begun = Instant::now();
        let mut polls = [
            PollFd::new(ready, PollFlags::IN),
            PollFd::new(mounts, PollFlags::PRI),
        ];
        let limit = if left { PAUSE } else { IDLE_POLL_INTERVAL };
        let limit = Timespec {
            tv_sec: limit.as_secs() as i64,
            tv_nsec: limit.subsec_nanos().into(),
        };
        // The result is irrelevant: all sources are checked below, even after `EINTR`.
        let _ = poll(&mut polls, Some(&limit));
        let Some(coherence) = coherence.upgrade() else {
            return;
        };
        let is_busy;
        let tellers: Vec<Notifier> = {
            let mut state = coherence.lock();
            coherence.drain(&mut state);
            is_busy = state.sources.is_busy();
            left = state.sources.has_backlog();
            let all = state.listeners.values();
            all.filter(|listener| listener.has_news())
                .filter_map(|listener| listener.notifier.clone())
                .collect()
        };
        left |= !tellers.is_empty();
        tellers.iter().for_each(|tell| tell());
        drop((tellers, coherence));
        pause = match left || is_busy || begun.elapsed() > PAUSE_MAX {
            true => PAUSE,
            false => (pause * 2).min(PAUSE_MAX),
        };
        std::thread::sleep(pause);
    }
}
