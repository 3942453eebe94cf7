//! How guests and deputies end: exits, kills, evictions and the end of the session.
//!
//! Owns the fence, the drains, the records of killed deputies and the exits that are yet to be reported. A deputy leaves the
//! session only through this part, unless it moves to another node. The parts above ask it whether a guest may still change
//! files, and have it end a job.

mod confirmations;
mod copies;
mod debts;
mod drains;
mod evictions;
mod exits;
pub(crate) mod fencing;
mod removal;
pub(crate) mod shutdown;

use std::sync::Arc;

use afield_sync::Mutex;

use self::drains::Drains;
use self::exits::QueuedExit;
use self::fencing::Fencing;
use crate::process::killed::KilledDeputies;
use crate::session::export::Export;
use crate::session::guests::Guests;
use crate::session::link::NodeLink;
use crate::session::outages::Outages;
use crate::session::peers::Peers;
use crate::session::reports::Reports;

/// The state of one session's guests between their end and its becoming visible at home.
#[derive(Debug)]
pub(crate) struct Deaths {
    fencing: Arc<Fencing>,
    killed: KilledDeputies,
    queued_exits: Mutex<Vec<QueuedExit>>,
    peers: Peers<Self>,
    link: Arc<NodeLink>,
    export: Arc<Export>,
    guests: Arc<Guests>,
    reports: Arc<Reports>,
    outages: Arc<Outages>,
}

impl Deaths {
    pub(super) fn new(
        link: &Arc<NodeLink>,
        export: &Arc<Export>,
        guests: &Arc<Guests>,
        reports: &Arc<Reports>,
        outages: &Arc<Outages>,
        fencing: Fencing,
        peers: Peers<Self>,
    ) -> Self {
        Self {
            fencing: Arc::new(fencing),
            killed: KilledDeputies::default(),
            queued_exits: Mutex::default(),
            peers,
            link: Arc::clone(link),
            export: Arc::clone(export),
            guests: Arc::clone(guests),
            reports: Arc::clone(reports),
            outages: Arc::clone(outages),
        }
    }

    pub fn drains(&self) -> &Drains {
        &self.fencing.drains
    }

    /// Returns the number of guests that need the session, including killed ones whose writes are still arriving.
    pub fn guest_count(&self) -> usize {
        self.guests.deputies().count() + self.drains().count()
    }
}

/// The components that the parts above use directly.
impl Deaths {
    pub fn fencing(&self) -> &Fencing {
        &self.fencing
    }
}
