//! The writes that the node has answered by itself, until they are safe at home or their failure is known.
//!
//! Owns the receipts and their syncing, the writes that an outage has interrupted, the write-backs of mapped pages and the
//! data saved for failed jobs. A failure that no guest can receive ends the job, through `deaths`.

mod failed_writes;
pub(crate) mod lost_writes;
mod receipts;
mod spool;
mod syncing;

use std::collections::{HashSet, VecDeque};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};

use afield_linux::Pid;
use afield_rerun::salvage::Salvage;
use afield_sync::{Mutex, rank};

use self::receipts::Receipts;
use self::spool::Spool;
use self::syncing::Syncer;
use crate::session::deaths::Deaths;
use crate::session::export::Export;
use crate::session::guests::Guests;
use crate::session::link::NodeLink;
use crate::session::reports::Reports;

/// The state of one session's asynchronous writes.
#[derive(Debug)]
pub(crate) struct Writes {
    receipts: Receipts,
    spool: Spool,
    /// The job and request id of each write-back of mapped pages that a deputy may still be executing.
    writebacks: Mutex<Vec<(Pid, u64)>, rank::DeputyRecord>,
    /// The data of the jobs whose deferred request has failed, each with the job's guests.
    salvages: Mutex<VecDeque<(HashSet<Pid>, Salvage)>, rank::SessionTask>,
    /// The store of saved bytes.
    store: OnceLock<PathBuf>,
    link: Arc<NodeLink>,
    export: Arc<Export>,
    guests: Arc<Guests>,
    reports: Arc<Reports>,
    deaths: Arc<Deaths>,
}

impl Writes {
    /// If the node `keeps_writes` and can change its own files, starts the thread that syncs home's.
    pub(super) fn new(
        link: &Arc<NodeLink>,
        export: &Arc<Export>,
        guests: &Arc<Guests>,
        reports: &Arc<Reports>,
        deaths: &Arc<Deaths>,
        keeps_writes: bool,
    ) -> io::Result<Self> {
        let syncer = (keeps_writes && export.changes_node())
            .then(|| Syncer::start(export.files(), export.view()))
            .transpose()?;
        if let Some(syncer) = &syncer {
            guests.ending().set_receipts(syncer.clone());
        }

        Ok(Self {
            receipts: Receipts::new(keeps_writes, syncer),
            spool: Spool::default(),
            writebacks: Mutex::default(),
            salvages: Mutex::default(),
            store: OnceLock::new(),
            link: Arc::clone(link),
            export: Arc::clone(export),
            guests: Arc::clone(guests),
            reports: Arc::clone(reports),
            deaths: Arc::clone(deaths),
        })
    }

    /// Saves the data of failed jobs in `store` from now on.
    pub fn save_in(&self, store: &Path) {
        self.store.get_or_init(|| store.to_owned());
    }

    /// Call before a FUSE request is executed.
    pub fn note_request(&self, request: &[u8]) {
        if let Some(syncer) = &self.receipts.syncer {
            syncer.note_request(&self.export.files().tree, request);
        }
    }
}

/// The components that the parts above use directly.
impl Writes {
    pub fn spool(&self) -> &Spool {
        &self.spool
    }
}
