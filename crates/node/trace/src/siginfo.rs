//! Stores the real siginfos of signals that are pending for guests.
//!
//! The kernel does not let a process forge another sender's siginfo, so the node queues a signal from home
//! with a placeholder. The node substitutes the real siginfo on delivery, in `sigtimedwait`, and in a
//! signalfd read.
//!
//! To intercept signalfd reads, the node adds a seccomp filter to each process that creates a signalfd.

use std::collections::{HashMap, VecDeque};

use afield_guests::sys::signals::{INFO_BYTES, info};
use afield_linux::Pid;
use afield_sync::{Mutex, MutexGuard};

/// Tag in the upper half of `si_value` that identifies a signal relayed from home. The lower half is the key
/// of its stored original siginfo.
const MARK: u64 = 0xaf1e_1d00 << 32;

/// The kernel's first real-time signal number.
const FIRST_REAL_TIME: i32 = 32;

/// Maximum number of siginfos stored per process for one non-real-time signal. The node stores the siginfo of
/// a signal relayed from home until the signal is delivered.
///
/// The kernel keeps only one instance of such a signal pending, normally the first. But the process may have
/// discarded that instance, so the node stores later siginfos too.
const STANDARD_MAX: usize = 8;

/// Maximum number of siginfos stored per process. The kernel's own limit on queued signals is lower.
const SIGINFOS_MAX: usize = 1 << 16;

/// A signal's number, code and sender.
pub(crate) type SignalOrigin = [i32; 3];

pub(crate) fn origin_of(siginfo: &[u8; INFO_BYTES]) -> SignalOrigin {
    [info::SIGNAL, info::CODE, info::PID]
        .map(|at| siginfo[at..].first_chunk().copied().map_or(0, i32::from_ne_bytes))
}

/// The original siginfos of pending signals relayed from home.
///
/// The kernel does not let afield forge a signal's sender. So afield stores the siginfo here, and restores it
/// with ptrace when the signal is delivered.
#[derive(Debug, Default)]
pub struct SignalInfos {
    stored: Mutex<Stored>,
}

#[derive(Debug, Default)]
struct Stored {
    /// Each process's stored siginfos, in sending order.
    processes: HashMap<Pid, VecDeque<SignalInfo>>,
    last_key: u32,
}

#[derive(Debug)]
struct SignalInfo {
    key: u32,
    signal: i32,
    siginfo: [u8; INFO_BYTES],
}

impl SignalInfos {
    fn lock(&self) -> MutexGuard<'_, Stored> {
        self.stored.lock()
    }

    /// Saves the siginfo of a signal that is about to be relayed to guest `pid`, and returns a lookup key.
    ///
    /// The kernel does not let the node forge another sender's siginfo. Send the key as the signal's
    /// `si_value`, so that the node can substitute the saved siginfo on delivery.
    pub(super) fn store(&self, pid: Pid, signal: i32, siginfo: &[u8; INFO_BYTES]) -> u64 {
        let mut stored = self.lock();
        stored.last_key = stored.last_key.wrapping_add(1);
        let key = stored.last_key;

        let siginfos = stored.processes.entry(pid).or_default();
        if signal < FIRST_REAL_TIME {
            let mut same = siginfos
                .iter()
                .enumerate()
                .filter(|(_, info)| info.signal == signal);
            // Evict from the middle: the pending signal is either the first or among the latest.
            if same.clone().count() >= STANDARD_MAX
                && let Some((index, _)) = same.nth(STANDARD_MAX / 2)
            {
                siginfos.remove(index);
            }
        }
        if siginfos.len() >= SIGINFOS_MAX {
            siginfos.pop_front();
        }

        siginfos.push_back(SignalInfo {
            key,
            signal,
            siginfo: *siginfo,
        });
        MARK | u64::from(key)
    }

    /// Discards the saved siginfo of a signal that could not be sent to guest `pid`. `value` is the key that
    /// `store` returned for the siginfo.
    pub(super) fn drop_unsent(&self, pid: Pid, value: u64) {
        if let Some(siginfos) = self.lock().processes.get_mut(&pid) {
            siginfos.retain(|info| info.key != value as u32);
        }
    }

    /// Removes and returns the original siginfo of a signal relayed from home. `shown` is the siginfo that
    /// the kernel delivered, with the lookup key in its `si_value`. Returns `None` if it carries no key.
    pub(super) fn take(&self, pid: Pid, shown: &[u8; INFO_BYTES]) -> Option<[u8; INFO_BYTES]> {
        let key = key_in(shown)?;
        let mut stored = self.lock();
        let siginfos = stored.processes.get_mut(&pid)?;
        let index = siginfos.iter().position(|info| info.key == key)?;
        let info = siginfos.remove(index)?;
        if info.signal < FIRST_REAL_TIME {
            // The kernel has discarded earlier instances of this signal.
            let mut position = 0;
            siginfos.retain(|other| {
                position += 1;
                position > index || other.signal != info.signal
            });
        }
        Some(info.siginfo)
    }

    /// Removes and returns the oldest siginfo that the node has saved for `signal` and guest `pid`. Use this
    /// when the delivered signal's `si_value` does not identify a saved siginfo.
    pub(super) fn take_unmarked(&self, pid: Pid, signal: i32) -> Option<[u8; INFO_BYTES]> {
        let mut stored = self.lock();
        let siginfos = stored.processes.get_mut(&pid)?;
        let index = siginfos.iter().position(|info| info.signal == signal)?;
        siginfos.remove(index).map(|info| info.siginfo)
    }

    /// Returns the saved siginfo of a signal relayed from home to guest `pid`, without removing it. `shown`
    /// is the siginfo that the node's kernel delivered; its `si_value` identifies the saved one.
    pub(super) fn peek(&self, pid: Pid, shown: &[u8]) -> Option<[u8; INFO_BYTES]> {
        let key = key_in(shown.first_chunk()?)?;
        let stored = self.lock();
        let mut siginfos = stored.processes.get(&pid)?.iter();
        siginfos.find(|info| info.key == key).map(|info| info.siginfo)
    }

    /// Returns whether a siginfo for `signal` is stored for process `pid`.
    pub(super) fn has(&self, pid: Pid, signal: i32) -> bool {
        let stored = self.lock();
        stored
            .processes
            .get(&pid)
            .into_iter()
            .flatten()
            .any(|info| info.signal == signal)
    }

    /// Discards the stored siginfos of an exited process.
    pub(super) fn forget(&self, pid: Pid) {
        self.lock().processes.remove(&pid);
    }
}

/// Returns whether a signal appears to come from a process outside the guests' sandbox. `shown` is the
/// siginfo from the node's kernel.
///
/// Returns false for signals that afield relays from home. Also returns false for `tgkill` signals, because
/// only afield is expected to send those from outside.
pub(super) fn is_from_outside(shown: &[u8; INFO_BYTES]) -> bool {
    let sent = [libc::SI_USER, libc::SI_QUEUE];
    sent.contains(&word_in(shown, info::CODE)) && word_in(shown, info::PID) == 0 && key_in(shown).is_none()
}

fn word_in(shown: &[u8; INFO_BYTES], at: usize) -> i32 {
    i32::from_ne_bytes([shown[at], shown[at + 1], shown[at + 2], shown[at + 3]])
}

/// Extracts the lookup key from the placeholder siginfo of a signal relayed from home. The key is in
/// `si_value` and identifies the saved original siginfo. Returns `None` if `shown` is not a placeholder.
fn key_in(shown: &[u8; INFO_BYTES]) -> Option<u32> {
    let value = (info::VALUE..info::VALUE + 8)
        .rev()
        .fold(0u64, |value, at| value << 8 | u64::from(shown[at]));
    // A guest could forge pid 0, but would only deceive itself.
    let is_marked = word_in(shown, info::CODE) == libc::SI_QUEUE
        && word_in(shown, info::PID) == 0
        && value & !0xffff_ffff == MARK;
    is_marked.then_some(value as u32)
}

#[cfg(test)]
mod tests {
    use afield_guests::sys::signals::queued_info;

    use super::*;

    fn siginfo(signal: i32, number: u8) -> [u8; INFO_BYTES] {
        let mut siginfo = [number; INFO_BYTES];
        siginfo[..4].copy_from_slice(&signal.to_ne_bytes());
        siginfo
    }

    #[test]
    fn the_first_of_equal_signals_is_the_one_that_is_seen() {
        let siginfos = SignalInfos::default();
        let values: Vec<u64> = (0..100)
            .map(|number| siginfos.store(Pid::new(7), libc::SIGUSR1, &siginfo(libc::SIGUSR1, number)))
            .collect();
        let shown = queued_info(libc::SIGUSR1, values[0]);
        assert_eq!(siginfos.take(Pid::new(8), &shown), None);
        assert_eq!(
            siginfos.take(Pid::new(7), &shown),
            Some(siginfo(libc::SIGUSR1, 0))
        );
        assert_eq!(siginfos.take(Pid::new(7), &shown), None);
        // The process ignored the signal for a while, so a later instance is pending.
        let shown = queued_info(libc::SIGUSR1, values[99]);
        assert_eq!(
            siginfos.take(Pid::new(7), &shown),
            Some(siginfo(libc::SIGUSR1, 99))
        );
        assert!(siginfos.lock().processes[&Pid::new(7)].is_empty());
    }

    #[test]
    fn each_real_time_signal_has_its_own() {
        let siginfos = SignalInfos::default();
        let values: Vec<u64> = (0..100)
            .map(|number| siginfos.store(Pid::new(7), 40, &siginfo(40, number)))
            .collect();
        for (number, value) in values.iter().enumerate() {
            let shown = queued_info(40, *value);
            assert_eq!(
                siginfos.take(Pid::new(7), &shown),
                Some(siginfo(40, number as u8))
            );
        }
        // Signals sent by guests keep their own siginfo.
        assert_eq!(siginfos.take(Pid::new(7), &queued_info(40, 12)), None);
        siginfos.store(Pid::new(7), 40, &siginfo(40, 1));
        siginfos.forget(Pid::new(7));
        assert!(siginfos.lock().processes.is_empty());
    }
}
