//! Keeps a deputy answering during a move, even if job control has stopped it or stops it meanwhile.

use std::sync::Arc;
use std::time::{Duration, Instant};

use afield_abi::state::process as rows;
use afield_home_sys::proc;
use afield_link::migration::Refusal;

use super::MoveError;
use crate::process::deputies::{DeputyEntry, foreign_tracer};
use crate::process::lives::{Life, LifeEvent};
use crate::process::runner::await_settled;
use crate::session::Session;
use crate::session::guests::Guests;

const POLL_INTERVAL: Duration = Duration::from_millis(1);

/// Maximum time to wait for a deputy that runs under ptrace.
const WAIT_TIME_MAX: Duration = Duration::from_secs(30);

/// While this exists, a stopped deputy [runs under ptrace](crate::process::runner). Its guest stays held.
pub(super) struct Awake<'a> {
    session: &'a Session,
    deputy: Arc<DeputyEntry>,
}

impl<'a> Awake<'a> {
    pub(super) fn new(session: &'a Session, deputy: &Arc<DeputyEntry>) -> Result<Self, Refusal> {
        deputy.life.record(LifeEvent::Needed(true));
        let awake = Self {
            session,
            deputy: Arc::clone(deputy),
        };

        // A deputy that has stopped itself reports that it runs again, which must not release the guest later.
        awake.run_until(|| !deputy.life.get(Life::is_stop_requested))?;
        Ok(awake)
    }

    fn run_until(&self, condition: impl Fn() -> bool) -> Result<(), Refusal> {
        let deadline = Instant::now() + WAIT_TIME_MAX;
        loop {
            self.session
                .guests
                .life_cycle()
                .examine(&self.deputy)
                .map_err(MoveError::from)?;
            if let Some(runner) = &*self.deputy.life.lock_effects() {
                runner
                    .await_attached()
                    .map_err(|error| rows::STOPPED.refusal(error))?;
            }

            if condition() {
                return Ok(());
            } else if self.deputy.is_leaving() {
                return Err(MoveError::Ended.into());
            } else if let Some(tracer) = foreign_tracer(self.deputy.pid) {
                return Err(rows::TRACER.refusal(format_args!("process {tracer}")).into());
            } else if Instant::now() >= deadline {
                return Err(MoveError::DeputySilent.into());
            }
            std::thread::sleep(POLL_INTERVAL);
        }
    }
}

impl Drop for Awake<'_> {
    fn drop(&mut self) {
        detach(&self.session.guests, &self.deputy);
    }
}

/// Lets a deputy return to its stop, so that another thread can trace it.
pub(super) fn detach(guests: &Guests, deputy: &DeputyEntry) {
    guests.end_on_error(guests.life_cycle().apply(deputy, LifeEvent::Needed(false)));
}

/// Holds the guest of a stopped process that has left home, and runs its new deputy until that shows the guest's `name`.
pub(super) fn start_deputy(session: &Session, deputy: &Arc<DeputyEntry>, name: &[u8]) {
    await_settled(deputy.pid);

    let shown = || proc::bytes(&format!("{}/comm", deputy.pid)).ok();
    let has_started = || shown().is_none_or(|shown| shown.strip_suffix(b"\n") == Some(name));
    if let Err(why) = Awake::new(session, deputy).and_then(|awake| awake.run_until(has_started)) {
        tracing::warn!(%deputy.pid, "it is listed as afield until it continues: {why}");
    }
}
