//! Releases and renews a session's devices and volumes between its jobs.

use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use afield_devices::{Lender, Loan};
use afield_link::secure::Fingerprint;
use afield_sync::Mutex;
use tracing::debug;

use crate::admission::{AuthorizedHomes, Limits};

/// Time that killed guests get to exit.
const EXIT_TIME_MAX: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

#[derive(Debug)]
pub struct LoanState {
    lender: Lender,
    /// The file that has admitted the home, and the home's key. `None` on the embedded node.
    admission: Option<(PathBuf, Fingerprint)>,
    is_held: AtomicBool,
    /// The last valid limits that a new guest has found in that file.
    granted: Mutex<Option<Limits>>,
}

impl LoanState {
    pub fn new(lender: Lender, admission: Option<(PathBuf, Fingerprint)>) -> Self {
        Self {
            lender,
            admission,
            is_held: AtomicBool::new(true),
            granted: Mutex::default(),
        }
    }

    /// Returns whether guests may start.
    pub fn is_held(&self) -> bool {
        self.is_held.load(Ordering::SeqCst)
    }

    /// Returns the limits that a lent node's owner grants now. A damaged file changes nothing, and the daemon ends the
    /// sessions of a removed key.
    pub fn granted(&self) -> Option<Limits> {
        let is_lent = self.lender.directories.is_some();
        let (path, key) = self.admission.as_ref().filter(|_| is_lent)?;

        let mut granted = self.granted.lock();
        match AuthorizedHomes::load(path).map(|homes| homes.admit(*key)) {
            Ok(Ok(limits)) => *granted = Some(limits),
            Ok(Err(why)) => debug!("keeping the last valid limits: {why}"),
            Err(error) => debug!("keeping the last valid limits: {error}"),
        }
        granted.clone()
    }

    /// Releases the loan once the sandbox `is_empty`. Returns false if it stays in use.
    #[must_use]
    pub fn release(&self, loan: &Loan, is_empty: impl Fn() -> bool) -> bool {
        self.is_held.store(false, Ordering::SeqCst);
        let deadline = Instant::now() + EXIT_TIME_MAX;
        while !is_empty() {
            if Instant::now() >= deadline {
                return false;
            }
            std::thread::sleep(POLL_INTERVAL);
        }

        if let Err(error) = loan.release() {
            debug!("unlocking a volume: {error}");
        }
        true
    }

    /// Reserves the loan again, unless it is outdated or the owner has changed the session's `limits`.
    pub fn renew(&self, loan: &Loan, limits: &Limits) -> bool {
        let is_granted = self.admission.as_ref().is_none_or(|(path, key)| {
            AuthorizedHomes::load(path).is_ok_and(|homes| homes.admit(*key).as_ref() == Ok(limits))
        });

        let is_renewed = is_granted && self.lender.renew(loan);
        self.is_held.fetch_or(is_renewed, Ordering::SeqCst);
        is_renewed
    }
}
