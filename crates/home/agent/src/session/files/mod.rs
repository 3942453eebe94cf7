//! The node's FUSE requests, from their arrival to their reply.
//!
//! Owns the replies that wait for the end of a turn, the requests for file locks, prefetching, the write protection of running
//! programs and the watch on SQLite's readers. The file service itself belongs to `export`.

mod executing;
pub(crate) mod headers;
mod index_changes;
mod outcomes;
mod prefetch;
pub(crate) mod queued_replies;
mod record_locks;
mod wal_readers;

use std::sync::Arc;

use afield_file_service::files::prefetch::{PrefetchBudget, Prefetcher};

use self::prefetch::Prefetch;
use self::queued_replies::QueuedReplies;
use self::record_locks::FileLocks;
use self::wal_readers::WalReaders;
use crate::files::write_protection::ProtectedPrograms;
use crate::session::deaths::Deaths;
use crate::session::export::Export;
use crate::session::guests::Guests;
use crate::session::link::NodeLink;
use crate::session::reports::Reports;
use crate::session::writes::Writes;

/// Serves one node's FUSE requests.
#[derive(Debug)]
pub(crate) struct FileRequests {
    prefetch: Prefetch,
    queued_replies: Arc<QueuedReplies>,
    locks: FileLocks,
    /// Write protection for the executables of running guests.
    programs: ProtectedPrograms,
    wal_readers: WalReaders,
    link: Arc<NodeLink>,
    export: Arc<Export>,
    guests: Arc<Guests>,
    reports: Arc<Reports>,
    deaths: Arc<Deaths>,
    writes: Arc<Writes>,
}

impl FileRequests {
    pub(super) fn new(
        link: &Arc<NodeLink>,
        export: &Arc<Export>,
        guests: &Arc<Guests>,
        reports: &Arc<Reports>,
        deaths: &Arc<Deaths>,
        writes: &Arc<Writes>,
        budget: PrefetchBudget,
    ) -> Self {
        let files = export.files();

        Self {
            prefetch: Prefetch::new(
                Prefetcher::new(files, budget),
                guests.deputies(),
                reports.transfers(),
                link.writer(),
            ),
            queued_replies: Arc::new(QueuedReplies::new(files)),
            locks: FileLocks::new(
                guests.pending(),
                guests.replies(),
                guests.channels(),
                guests.unlocks(),
                files,
                guests.ending(),
                writes,
            ),
            programs: ProtectedPrograms::default(),
            wal_readers: WalReaders::default(),
            link: Arc::clone(link),
            export: Arc::clone(export),
            guests: Arc::clone(guests),
            reports: Arc::clone(reports),
            deaths: Arc::clone(deaths),
            writes: Arc::clone(writes),
        }
    }
}

/// The components that the parts above use directly.
impl FileRequests {
    pub fn prefetch(&self) -> &Prefetch {
        &self.prefetch
    }

    pub fn queued_replies(&self) -> &Arc<QueuedReplies> {
        &self.queued_replies
    }

    pub fn locks(&self) -> &FileLocks {
        &self.locks
    }

    pub fn programs(&self) -> &ProtectedPrograms {
        &self.programs
    }
}
