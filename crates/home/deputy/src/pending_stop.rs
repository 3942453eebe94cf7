//! Keeps a copy of `SIGTSTP` pending while the original travels to the guest.
//!
//! Only the node knows whether that signal stops the process. A deputy that raised it again after the answer would discard a
//! `SIGCONT` that has just arrived. A copy is instead discarded *by* that `SIGCONT`, as the original would have been. It belongs to
//! a thread of its own, since any other would read it from the `signalfd`.

use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Barrier, OnceLock};

use afield_home_sys::process;
use afield_home_sys::signals::{self, only};
use afield_linux::Pid;

const STACK_BYTES: usize = 64 << 10;

#[derive(Debug)]
pub(crate) struct PendingStop {
    tid: OnceLock<Pid>,
    /// A channel would allocate, which the thread must not do while the deputy forks.
    turn: Barrier,
    was_pending: AtomicBool,
}

impl PendingStop {
    /// Starts the thread, which lasts as long as the deputy.
    pub fn start() -> io::Result<Arc<Self>> {
        let this = Arc::new(Self {
            tid: OnceLock::new(),
            turn: Barrier::new(2),
            was_pending: AtomicBool::new(false),
        });

        let shared = Arc::clone(&this);
        std::thread::Builder::new()
            .stack_size(STACK_BYTES)
            .spawn(move || shared.serve())?;
        Ok(this)
    }

    fn serve(&self) {
        signals::set_blocked(signals::ALL);
        self.tid.get_or_init(process::thread_id);

        loop {
            self.turn.wait();
            let is_pending = signals::is_pending(libc::SIGTSTP);
            if is_pending {
                signals::set_blocked(signals::unblock(only(libc::SIGTSTP)));
            }
            self.was_pending.store(is_pending, Ordering::SeqCst);
            self.turn.wait();
        }
    }

    /// Makes the copy. The original must still be pending: its absence afterwards is the only trace of a discarded `SIGCONT`.
    pub fn copy(&self) {
        process::send_to_thread(*self.tid.wait(), libc::SIGTSTP);
    }

    /// Lets the copy stop the deputy, and returns once that has continued. Returns `false` if there is no copy.
    pub fn deliver(&self) -> bool {
        self.turn.wait();
        self.turn.wait();
        self.was_pending.load(Ordering::SeqCst)
    }
}
