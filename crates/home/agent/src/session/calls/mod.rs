//! The traffic between guests and their deputies: system calls, operations on descriptors, their results, and signals.
//!
//! Owns the descriptors that guests pass to each other, the facts that the node has cached and the state of shared mappings. It
//! applies the access rules, starts buffered streams, and recognizes the calls for which a guest must come home.

mod admission;
mod buffered_io;
mod group_signals;
pub(crate) mod home_calls;
mod mappings;
mod opening;
mod operations;
mod results;
mod shared;
mod signals;
mod streams;
mod system_calls;

use std::sync::Arc;

use afield_link::frame::{Frame, Kind};

use self::admission::Admission;
use self::mappings::MappingState;
use self::shared::SharedObjects;
use self::streams::Buffering;
use crate::process::facts::Facts;
use crate::process::placeholders::Placeholders;
use crate::session::deaths::Deaths;
use crate::session::error::SessionError;
use crate::session::export::Export;
use crate::session::files::FileRequests;
use crate::session::guests::Guests;
use crate::session::link::{NodeLink, turn};
use crate::session::outages::Outages;
use crate::session::reports::Reports;
use crate::session::writes::Writes;

/// Relays one node's calls to deputies, and their answers back.
#[derive(Debug)]
pub(crate) struct Calls {
    admission: Admission,
    buffering: Buffering,
    /// Home's duplicates of descriptors that guests pass to each other over Unix sockets.
    shared: Arc<SharedObjects>,
    placeholders: Placeholders,
    /// Watches the parent pids, resource limits and host names that the node has cached.
    facts: Arc<Facts>,
    mappings: MappingState,

    link: Arc<NodeLink>,
    export: Arc<Export>,
    guests: Arc<Guests>,
    reports: Arc<Reports>,
    outages: Arc<Outages>,
    deaths: Arc<Deaths>,
    writes: Arc<Writes>,
    files: Arc<FileRequests>,
}

impl Calls {
    #[expect(clippy::too_many_arguments, reason = "one for each part below")]
    pub(super) fn new(
        link: &Arc<NodeLink>,
        export: &Arc<Export>,
        guests: &Arc<Guests>,
        reports: &Arc<Reports>,
        outages: &Arc<Outages>,
        deaths: &Arc<Deaths>,
        writes: &Arc<Writes>,
        files: &Arc<FileRequests>,
    ) -> Self {
        let shared = Arc::new(SharedObjects::new(
            guests.channels(),
            guests.pending(),
            guests.replies(),
            guests.streams(),
            guests.notices(),
        ));

        Self {
            admission: Admission::new(link.number(), export, guests, reports, &shared),
            buffering: Buffering::new(link.writer(), guests),
            shared,
            placeholders: Placeholders::default(),
            facts: Arc::default(),
            mappings: MappingState::default(),
            link: Arc::clone(link),
            export: Arc::clone(export),
            guests: Arc::clone(guests),
            reports: Arc::clone(reports),
            outages: Arc::clone(outages),
            deaths: Arc::clone(deaths),
            writes: Arc::clone(writes),
            files: Arc::clone(files),
        }
    }

    /// Forwards to the deputy a guest's call that was postponed until the guest's buffered writes had
    /// finished.
    ///
    /// This function must not wait for pending process exits or file unlocks: the current thread may be
    /// needed to complete them, and would deadlock. Those that preceded the guest's call are already
    /// complete.
    pub fn pass_on(&self, kind: Kind, id: u64, payload: Vec<u8>) -> Result<(), SessionError> {
        debug_assert!(
            !turn::is_held(),
            "only the event loop passes on postponed requests"
        );

        let frame = Frame { kind, id, payload };
        match kind {
            Kind::Call => self.pass_call(&frame),
            _ => self.pass_operation(&frame),
        }
    }
}

/// The components that the parts above use directly.
impl Calls {
    pub fn admission(&self) -> &Admission {
        &self.admission
    }

    pub fn buffering(&self) -> &Buffering {
        &self.buffering
    }

    pub fn shared(&self) -> &SharedObjects {
        &self.shared
    }

    pub fn placeholders(&self) -> &Placeholders {
        &self.placeholders
    }

    pub fn facts(&self) -> &Arc<Facts> {
        &self.facts
    }

    pub fn mappings(&self) -> &MappingState {
        &self.mappings
    }
}
