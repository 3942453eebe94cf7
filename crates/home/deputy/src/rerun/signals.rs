//! Repeats the signals of a mispredicted run for the second run.
//!
//! The sender may have waited for a file to learn that the program is ready for the signal. So the second run gets
//! no signal until it has changed as many names as the first. In between, the signals are pending in the deputy.

use std::sync::Mutex;
use std::time::{Duration, Instant};

use afield_home_sys::signals::{self, INFO_BYTES, Set, only};
use afield_home_sys::thread::lock;
use afield_rerun::{Journal, Severity};

use super::journal;

/// Maximum number of signals that are repeated or withheld.
const SIGNALS_MAX: usize = 64;

/// Maximum time for which a signal is withheld. The second run may take another course and never catch up.
const DELAY_MAX: Duration = Duration::from_secs(10);

/// Interval at which the deputy checks whether the second run has caught up.
pub(crate) const CHECK_PERIOD: Duration = Duration::from_millis(10);

/// Returns the signals that may wait for the second run. The others are likely to be meant for the whole process
/// group, so the program could not get them alone later.
pub(super) fn deferrable(has_children: bool) -> Set {
    let from_terminal = [
        libc::SIGINT,
        libc::SIGQUIT,
        libc::SIGTSTP,
        libc::SIGTTIN,
        libc::SIGTTOU,
    ];
    let terminating = [libc::SIGTERM, libc::SIGHUP].into_iter().filter(|_| has_children);
    let urgent = from_terminal.into_iter().chain(terminating);
    urgent.fold(signals::ALL, |set, signal| set & !only(signal))
}

/// The signals that a job's first process has received in its first run, or has yet to receive in its second.
#[derive(Debug, Default)]
pub(crate) struct SignalLog(Mutex<Vec<(Instant, [u8; INFO_BYTES])>>);

impl SignalLog {
    /// Records a signal, and returns whether the guest gets it now.
    pub(crate) fn admit(
        &self,
        info: &[u8; INFO_BYTES],
        is_first_process: bool,
        has_children: impl FnOnce() -> bool,
    ) -> bool {
        let signal = i32::from(info[0]);
        let Some(journal) =
            journal().filter(|journal| journal.record_signal(signal, is_first_process) && is_first_process)
        else {
            return true;
        };

        let mut log = lock(&self.0);
        if log.len() == SIGNALS_MAX {
            journal.rule_out(Severity::Noticeable, "it has received too many signals");
            return true;
        }
        let is_early = journal.is_catching_up() && deferrable(has_children()) & only(signal) != 0;
        if is_early || journal.can_hide_misprediction() {
            log.push((Instant::now(), *info));
        }
        !is_early
    }

    /// Returns whether the second run has signals to come.
    pub(crate) fn is_withholding(&self) -> bool {
        journal().is_some_and(Journal::was_mispredicted) && !lock(&self.0).is_empty()
    }

    /// Removes the withheld signals if the guest is to get them now.
    pub(crate) fn take_due(&self) -> Vec<[u8; INFO_BYTES]> {
        let Some(journal) = journal().filter(|journal| journal.was_mispredicted()) else {
            return Vec::new();
        };
        let mut log = lock(&self.0);
        match log.first() {
            Some((since, _)) if journal.is_catching_up() && since.elapsed() < DELAY_MAX => Vec::new(),
            _ => log.drain(..).map(|(_, info)| info).collect(),
        }
    }

    /// Makes the first run's signals pending again, so that they are no obstacle to the second.
    pub(super) fn repeat(&self, journal: &Journal) {
        if !journal.forget_signals() {
            return;
        }
        for (_, info) in lock(&self.0).drain(..) {
            if let Err(error) = signals::raise(&info) {
                journal.rule_out(
                    Severity::Final,
                    &format!("signal {} cannot be repeated: {error}", info[0]),
                );
            }
        }
    }
}
