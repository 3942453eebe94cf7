//! Replaces a launcher's node ahead of its time limit, so that its guests move straight to the next allocation.
//!
//! If that is not granted before the node drains, [`successor`](super::successor) waits for the same request.

use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use afield_dial::login::waiters::Requester;
use afield_home_sys::thread::spawn;
use afield_proto::place::Place;
use tracing::{debug, info, warn};

use crate::migration::{Destination, Migrator, Purpose, RetryPolicy};
use crate::session::{Session, SessionError};

const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// The successor is requested in the last quarter of the allocation, but no earlier than this before its end.
const LEAD_TIME_MAX: Duration = Duration::from_mins(30);

/// Maximum number of passes over the guests, which may fork meanwhile. Those that remain leave when the node drains.
const ROUNDS_MAX: usize = 3;

/// Time for the programs that were on their way to the old node.
const ARRIVAL_TIME: Duration = Duration::from_secs(1);

struct Renewal {
    migrator: Arc<Migrator>,
    place: Place,
    /// A strong reference would count as a use, and keep an idle session open.
    old: Weak<Session>,
}

/// Plans the renewal of a session that has just begun, if its launcher names a time limit.
pub(crate) fn schedule(migrator: &Arc<Migrator>, place: &Place, session: &Arc<Session>) {
    let Place::Shell(shell) = place else { return };
    let can_move = !session.export.view().is_pinned();
    let Some(limit) = shell.time_limit().filter(|_| can_move) else {
        return;
    };

    let due = Instant::now() + limit - (limit / 4).min(LEAD_TIME_MAX);
    let renewal = Arc::new(Renewal {
        migrator: Arc::clone(migrator),
        place: place.clone(),
        old: Arc::downgrade(session),
    });
    if let Err(error) = spawn("renewal", move || renewal.run(due)) {
        warn!(
            node = session.link.name(),
            "no successor is requested until it drains: {error}"
        );
    }
}

impl Renewal {
    fn old(&self) -> Option<Arc<Session>> {
        self.old.upgrade().filter(|old| !old.guests.is_over())
    }

    fn run(self: Arc<Self>, due: Instant) {
        while Instant::now() < due || !self.is_waiting() {
            if self.old().is_none() {
                return;
            }
            std::thread::sleep(POLL_INTERVAL);
        }

        let Some(old) = self.old() else { return };
        let connections = &self.migrator.connections;
        info!(
            node = old.link.name(),
            "requesting a successor before the time limit"
        );
        if let Err(error) = connections.successor(&self.place, &old, Arc::clone(&self) as _) {
            return info!("no successor before the time limit: {error}");
        }

        let environment = connections.instances.environment(&self.place);
        for _ in 0..ROUNDS_MAX {
            // A compiler ends sooner than it would move.
            for deputy in old
                .guests
                .all_deputies()
                .iter()
                .filter(|deputy| !old.guests.is_compiler(deputy.job))
            {
                let to = Destination::Node(&self.place, old.link.name(), &environment, Purpose::Required);
                let watch = &mut |_| Ok(());
                if old.guests.deputy(deputy.pid).is_some()
                    && let Err(why) =
                        (self.migrator).migrate(deputy.pid, to, false, RetryPolicy::for_each(), watch)
                {
                    debug!(pid = %deputy.pid, "not moved to the successor: {why}");
                }
            }
        }

        std::thread::sleep(ARRIVAL_TIME);
        while !old.guests.is_over() && old.deaths.guest_count() > 0 {
            std::thread::sleep(POLL_INTERVAL);
        }
        old.guests.ending().end(&SessionError::Idle);
    }
}

impl Requester for Renewal {
    fn is_waiting(&self) -> bool {
        self.old().is_some_and(|old| old.guests.deputies().count() > 0)
            || self.migrator.connections.instances.is_held(&self.place)
    }

    fn show(&self, text: String) {
        // The jobs are not held up.
        debug!("{text}");
    }
}
