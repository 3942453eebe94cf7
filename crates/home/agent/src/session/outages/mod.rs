//! Home's handling of an unreachable node, and the recovery afterwards.
//!
//! Owns the state of contact, the signals that may not have arrived, the fetching of writes that the node has kept, and the
//! list of stale reads. It informs users and acts on their signals. Giving up on a guest is the task of `deaths`.

mod catching_up;
pub(crate) mod leftovers;
pub(crate) mod reachability;
mod stale_reads;
mod survival;
pub(crate) mod unreported_reads;
mod volume_marks;

use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use afield_link::outage::uptime;
use afield_sync::Mutex;
use afield_undelivered::snapshots::{NodeNames, Snapshots};
use afield_undelivered::stale_reads::StaleReads;

use self::leftovers::Fetcher;
use self::reachability::Reachability;
use self::survival::Survival;
use crate::session::export::Export;
use crate::session::guests::Guests;
use crate::session::link::NodeLink;
use crate::session::reports::Reports;

/// One session's contact with its node, now and in earlier outages.
#[derive(Debug)]
pub(crate) struct Outages {
    contact: Reachability,
    is_catching_up: AtomicBool,
    /// The [`uptime`] at the start of the session.
    began: Duration,
    fetcher: Fetcher,
    survival: Survival,
    records: OnceLock<Records>,
    stale: Mutex<stale_reads::Pending>,
    link: Arc<NodeLink>,
    export: Arc<Export>,
    guests: Arc<Guests>,
    reports: Arc<Reports>,
}

/// Where stale reads are recorded.
#[derive(Debug)]
struct Records {
    list: StaleReads,
    snapshots: Snapshots,
    own_snapshot: PathBuf,
}

impl Outages {
    pub(super) fn new(
        link: &Arc<NodeLink>,
        export: &Arc<Export>,
        guests: &Arc<Guests>,
        reports: &Arc<Reports>,
    ) -> Self {
        Self {
            contact: Reachability::new(link, guests, reports.journal()),
            is_catching_up: AtomicBool::new(false),
            began: uptime(),
            fetcher: Fetcher::default(),
            survival: Survival::default(),
            records: OnceLock::new(),
            stale: Mutex::default(),
            link: Arc::clone(link),
            export: Arc::clone(export),
            guests: Arc::clone(guests),
            reports: Arc::clone(reports),
        }
    }

    /// Keeps the list of stale reads in `store`. Until then, none outlasts the session.
    pub fn record_stale_reads_in(&self, store: &Path) {
        let snapshots = Snapshots::new(store);
        self.records.get_or_init(|| Records {
            list: StaleReads::new(store),
            own_snapshot: snapshots.new_path(self.node_names(), self.link.number()),
            snapshots,
        });
    }

    fn node_names(&self) -> NodeNames<'_> {
        NodeNames {
            configured: self.link.name(),
            host: &self.link.welcome().name,
        }
    }
}

/// The components that the parts above use directly.
impl Outages {
    pub fn contact(&self) -> &Reachability {
        &self.contact
    }
}
