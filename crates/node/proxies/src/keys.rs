//! Gets a key to readline in one message, instead of three and a half round trips.
//!
//! For each key, readline waits in `pselect`, reads one byte, and polls for more. A terminal's input cannot be inspected or put
//! back, so it is not read ahead like that of a pipe. Instead, home executes these three calls together
//! ([`NextKey`](afield_link::wire::Variant::NextKey)), while the guest is in the first. The node answers the other two from that reply.
//!
//! The guest must then read the byte. So this applies only to the wait in `rl_getc`, which always reads when its wait succeeds.
//! That wait is recognized by its signal mask, a private variable of readline.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use afield_linux::Pid;
use afield_linux::arch::nr;
use afield_linux::proc::CurrentCall;
use afield_sync::Mutex;

use crate::symbols;

/// How long after a key a poll may still report what followed that key.
const SAMPLE_LIFETIME: Duration = Duration::from_millis(50);

/// A `pselect` without a timeout, for input on descriptor 0 only.
#[derive(Debug, Clone, Copy)]
pub(super) struct Wait {
    /// Points to the address and size of the signal mask.
    mask: u64,
}

impl Wait {
    pub(super) fn of(call: CurrentCall) -> Option<Self> {
        let [count, _, writable, exceptional, timeout, mask] = call.arguments;
        let is_endless = count as u32 == 1 && [writable, exceptional, timeout] == [0; 3];
        (call.number == nr::PSELECT6 && is_endless && mask != 0).then_some(Self { mask })
    }

    /// Reads the memory of the waiting thread `tid`.
    pub(super) fn is_in_readline(self, tid: Pid) -> bool {
        let mask = symbols::element::<u64>(tid, self.mask, 0);
        mask.is_some_and(|mask| {
            symbols::range_of(tid, b"_rl_orig_sigset", mask).is_some_and(|found| found.start == mask)
        })
    }
}

/// The result of the last wait for a key.
#[derive(Debug)]
struct Arrival {
    tid: Pid,
    time: Instant,
    /// The byte that home has read, until the guest has.
    key: Option<u8>,
    /// Whether more input followed it. `None` if home could not read it.
    has_more: Option<bool>,
}

/// The state of the terminals that readline uses, by handle.
#[derive(Debug, Default)]
pub struct Keys(Mutex<HashMap<u64, Arrival>>);

impl Keys {
    /// Returns whether a guest has yet to read a key that is no longer at home.
    pub fn is_held(&self, handle: u64) -> bool {
        self.0
            .lock()
            .get(&handle)
            .is_some_and(|arrival| arrival.key.is_some())
    }

    /// Returns whether waits must be ordinary polls until the next read.
    pub(super) fn is_refused(&self, handle: u64) -> bool {
        self.0
            .lock()
            .get(&handle)
            .is_some_and(|arrival| arrival.has_more.is_none())
    }

    /// Returns whether the terminal is readable, if the node knows. A poll that `may_block` needs a later notification.
    pub(super) fn poll(&self, handle: u64, tid: Pid, may_block: bool) -> Option<bool> {
        let mut arrivals = self.0.lock();
        let arrival = arrivals
            .get(&handle)
            .filter(|arrival| arrival.tid == tid && arrival.has_more.is_some())?;
        if arrival.key.is_some() {
            return Some(true);
        }

        let arrival = arrivals.remove(&handle)?;
        arrival
            .has_more
            .filter(|_| !may_block && arrival.time.elapsed() < SAMPLE_LIFETIME)
    }

    /// Records a read of `size` bytes, and returns its result if the node has it.
    pub(super) fn read(&self, handle: u64, size: usize) -> Option<u8> {
        let mut arrivals = self.0.lock();
        let key = arrivals.get_mut(&handle).filter(|_| size > 0)?.key.take();
        if key.is_none() {
            arrivals.remove(&handle);
        }
        key
    }

    /// Records the key that home has read for thread `tid`, and whether more input follows.
    pub(super) fn arrived(&self, handle: u64, tid: Pid, key: Option<(u8, bool)>) {
        let ((key, has_more), time) = (key.unzip(), Instant::now());
        self.0.lock().insert(
            handle,
            Arrival {
                tid,
                time,
                key,
                has_more,
            },
        );
    }

    pub(super) fn forget(&self, handle: u64) {
        self.0.lock().remove(&handle);
    }
}
