//! The reports on a session's jobs for users and job supervisors.
//!
//! Owns the event log, the statistics of ended jobs and the meters of long transfers. It only observes: no guest's result
//! depends on it.

mod clock_skew;
mod denials;
pub(crate) mod event_log;
mod explain;
mod ports;
pub(crate) mod refusals;
mod starvation;
pub(crate) mod transfers;

use std::sync::Arc;

use afield_hub::EventQueue;

use self::event_log::EventLog;
use self::explain::EndedJobs;
use self::transfers::Transfers;
use crate::session::export::Export;
use crate::session::guests::Guests;
use crate::session::link::NodeLink;

/// The logs and statistics of one session's jobs.
#[derive(Debug)]
pub(crate) struct Reports {
    log: EventLog,
    /// The queue through which events reach the log that `afield log` shows.
    journal: Arc<EventQueue>,
    ended_jobs: EndedJobs,
    transfers: Arc<Transfers>,
    link: Arc<NodeLink>,
    export: Arc<Export>,
    guests: Arc<Guests>,
}

impl Reports {
    pub(super) fn new(
        link: &Arc<NodeLink>,
        export: &Arc<Export>,
        guests: &Arc<Guests>,
        journal: Arc<EventQueue>,
    ) -> Self {
        Self {
            log: EventLog::new(link.name(), link.number(), link.writer(), &journal),
            journal,
            ended_jobs: EndedJobs::default(),
            transfers: Arc::new(Transfers::new(guests.deputies())),
            link: Arc::clone(link),
            export: Arc::clone(export),
            guests: Arc::clone(guests),
        }
    }
}

/// The components that the parts above use directly.
impl Reports {
    pub fn log(&self) -> &EventLog {
        &self.log
    }

    pub fn journal(&self) -> &Arc<EventQueue> {
        &self.journal
    }

    pub fn ended_jobs(&self) -> &EndedJobs {
        &self.ended_jobs
    }

    pub fn transfers(&self) -> &Arc<Transfers> {
        &self.transfers
    }
}
