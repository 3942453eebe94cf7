//! Releases, renews and replaces a session's devices and volumes between its jobs.

use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use afield_devices::{Lender, Loan};
use afield_link::resources::{Claims, NodeDirectory, Volume, VolumeRequest};
use afield_link::secure::Fingerprint;
use afield_link::wire::SessionRefusal;
use afield_sync::Mutex;
use tracing::debug;

use crate::admission::{AuthorizedHomes, Limits};
use crate::sandbox::ReplacementError;

/// Time that killed guests get to exit.
const EXIT_TIME_MAX: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Why a session cannot have other volumes.
#[derive(Debug, thiserror::Error)]
pub enum LoanError {
    #[error("the sandbox is in use or unsuitable, or its limits have changed")]
    Unavailable,
    #[error("{0}")]
    Refused(SessionRefusal),
    #[error(transparent)]
    Sandbox(#[from] ReplacementError),
}

#[derive(Debug)]
pub struct LoanState {
    lender: Lender,
    /// The file that has admitted the home, and the home's key. `None` on the embedded node.
    admission: Option<(PathBuf, Fingerprint)>,
    is_held: AtomicBool,
    /// Set once mounting other volumes has failed. A job could then write to home's directories instead of its volumes.
    is_lost: AtomicBool,
    /// The last valid limits that a new guest has found in that file.
    granted: Mutex<Option<Limits>>,
}

impl LoanState {
    pub fn new(lender: Lender, admission: Option<(PathBuf, Fingerprint)>) -> Self {
        Self {
            lender,
            admission,
            is_held: AtomicBool::new(true),
            is_lost: AtomicBool::new(false),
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
        if !await_exits(is_empty) {
            return false;
        }

        if let Err(error) = loan.release() {
            debug!("unlocking a volume: {error}");
        }
        true
    }

    /// Reserves the loan again, unless it is outdated or the owner has changed the session's `limits`.
    pub fn renew(&self, loan: &Loan, limits: &Limits) -> bool {
        let is_renewed = self.may_renew(limits) && self.lender.renew(loan, self.is_held());
        self.is_held.fetch_or(is_renewed, Ordering::SeqCst);
        is_renewed
    }

    /// Reserves `volumes` in place of the `former` loan, and has them mounted, once the sandbox `is_empty`. No guest may
    /// start meanwhile.
    pub fn replace(
        &self,
        former: &Loan,
        volumes: &[NodeDirectory],
        limits: &Limits,
        is_empty: impl Fn() -> bool,
        mount: impl FnOnce(Loan) -> Result<(), ReplacementError>,
    ) -> Result<(), LoanError> {
        if !self.may_renew(limits) || !await_exits(is_empty) || !self.release(former, || true) {
            return Err(LoanError::Unavailable);
        }

        let loan = self
            .lender
            .lend_instead(former, volumes)
            .map_err(LoanError::Refused)?;
        mount(loan).inspect_err(|_| self.is_lost.store(true, Ordering::SeqCst))?;
        self.is_held.store(true, Ordering::SeqCst);
        Ok(())
    }

    /// Returns the answer to [`VolumeRequest::Claim`].
    pub fn claim(&self, claims: Claims) -> Result<Vec<Volume>, String> {
        let volumes = self.lender.volumes.serve(&VolumeRequest::Claim(claims));
        volumes.map_err(|error| error.to_string())
    }

    fn may_renew(&self, limits: &Limits) -> bool {
        !self.is_lost.load(Ordering::SeqCst)
            && self.admission.as_ref().is_none_or(|(path, key)| {
                AuthorizedHomes::load(path).is_ok_and(|homes| homes.admit(*key).as_ref() == Ok(limits))
            })
    }
}

/// Returns false if the sandbox still has guests after [`EXIT_TIME_MAX`].
fn await_exits(is_empty: impl Fn() -> bool) -> bool {
    let deadline = Instant::now() + EXIT_TIME_MAX;
    while !is_empty() {
        if Instant::now() >= deadline {
            return false;
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    true
}
