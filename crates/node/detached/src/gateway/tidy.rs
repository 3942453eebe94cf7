//! Deletes what home has fetched or discarded, and the blobs that no snapshot needs.
//!
//! The latest snapshot of each project keeps its blobs like a cache, so that the next night's submission is quick.

use std::collections::{HashMap, HashSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use afield_content_cache::tree::{entries, measure, remove};
use afield_link::contents::{PRIVATE_BYTES_MAX, is_private_mode};
use afield_link::wall_clock::now_ms;
use afield_pause_points::PausePoint;
use afield_snapshot::calls::{Settle, Usage};
use afield_snapshot::jobs::JobState;
use afield_snapshot::{Entry, Hash};

use super::Gateway;
use crate::layer::{self, Layer};
use crate::pool::Pool;
use crate::store::{Event, History, Snapshot};
use crate::tree::Tree;
use crate::{About, Result, spawn};

/// How long a job's output is kept after the job has ended, once it has been shown and all changes are settled.
const OUTPUT_LIFETIME: Duration = Duration::from_hours(30 * 24);

/// The files of a snapshot that are deleted with its layer.
const WORKING_FILES: [&str; 4] = ["builds", "work", "layer.old", "answers"];

/// Which files below an entry keep their chunks.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
enum Chunks {
    All,
    /// All but the small files that only their owner may read.
    Public,
    None,
}

pub(super) fn close(snapshot: &Snapshot) -> Result<bool> {
    let (_lock, mut journal) = (snapshot.lock()?, snapshot.journal()?);
    snapshot.note_losses(&mut journal)?;
    if journal.history.unfinished().next().is_some() {
        return Ok(false);
    }
    if !journal.history.is_closed {
        journal.record(&[Event::Closed])?;
        snapshot.ring();
    }
    Ok(true)
}

impl Gateway {
    pub(super) fn settle(self: &Arc<Self>, snapshot: &Snapshot, call: Settle) -> Result<()> {
        let (mut journal, layer) = (snapshot.journal()?, Layer::of(snapshot)?);
        let is_final = journal.history.is_closed;
        let records = Vec::from_iter(call.changes.into_iter().map(|settled| (settled, is_final)));
        journal.record(&Vec::from_iter(
            (call.conflicts > 0).then_some(Event::Conflicts(call.conflicts)),
        ))?;
        let record = || {
            let log = layer::settlements(snapshot)?;
            log.append(&records).and_then(|()| log.sync())
        };

        // On a full disk, only the deletion makes room for the record. Home has the files by now.
        let recorded = record();
        PausePoint::GatewaySettled.reach();
        if is_final {
            records
                .iter()
                .try_for_each(|(settled, _)| layer.delete(settled))?;
        }
        recorded.or_else(|_| record())?;

        if call.completes {
            journal.record(&[Event::Fetched])?;
        }
        if call.is_last && is_final {
            if snapshot.has_layer() && layer.changes(&journal.history)?.iter().all(|it| !it.is_pending) {
                // A part of a layer would look like further changes.
                let layer = snapshot.path("layer");
                std::fs::rename(&layer, snapshot.path("layer.old")).at(&layer)?;
                remove_working_files(snapshot)?;
            }
            let gateway = Arc::clone(self);
            spawn("tidy", move || {
                gateway
                    .tidy(false)
                    .unwrap_or_else(|error| tracing::warn!("{error}"))
            })?;
        }
        snapshot.ring();
        Ok(())
    }

    pub(super) fn measure(&self, clears: bool) -> Result<Usage> {
        if clears {
            self.tidy(true)?;
            self.store.ring();
        }
        let size = |path: PathBuf| measure(&path).map(|it| it.bytes).at(&path);
        Ok(Usage {
            layers: self
                .store
                .places()?
                .iter()
                .map(|it| size(it.directory().into()))
                .sum::<Result<_>>()?,
            blobs: size(self.store.pool().0)?,
        })
    }

    fn tidy(&self, clears: bool) -> Result<()> {
        let (_all, pool) = (self.store.seize()?, self.store.pool());
        let (mut needed, mut latest) = (Needed::default(), HashMap::new());
        for snapshot in self.store.places()? {
            let history = snapshot.is_made().then(|| snapshot.journal()).transpose()?;
            let Some(history) = history
                .map(|it| it.history)
                .filter(|it| !is_obsolete(&snapshot, it, clears))
            else {
                remove(&snapshot.path("snapshot"))
                    .and_then(|_| remove(snapshot.directory()))
                    .at(snapshot.directory())?;
                continue;
            };

            let header = snapshot.header()?;
            if snapshot.has_layer() {
                let chunks = if history.is_closed {
                    Chunks::None
                } else {
                    Chunks::All
                };
                Tree::of(&snapshot)?
                    .tops(true)
                    .iter()
                    .for_each(|(_, top)| needed.add(&pool, top, chunks));
            } else {
                remove_working_files(&snapshot)?;
            }

            let time = history.jobs.last().map(|it| it.job.submitted_ns);
            let newest = latest
                .entry(header.scope.project)
                .or_insert((time, header.root.clone()));
            if time > newest.0 {
                *newest = (time, header.root);
            }
        }
        for (_, root) in latest.values().filter(|_| !clears) {
            needed.add(&pool, root, Chunks::Public);
        }

        self.whole.lock().clear();
        let needed = HashSet::<PathBuf>::from_iter(needed.blobs.iter().map(|blob| pool.path(blob)));
        for folder in entries(&pool.0).at(&pool.0)? {
            for path in entries(&folder)
                .at(&folder)?
                .iter()
                .filter(|path| !needed.contains(*path))
            {
                std::fs::remove_file(path).at(path)?;
            }
            afield_linux::own_files::remove_if_empty(&folder).at(&folder)?;
        }
        Ok(())
    }
}

fn remove_working_files(snapshot: &Snapshot) -> Result<()> {
    let mut paths = WORKING_FILES.into_iter().map(|name| snapshot.path(name));
    paths.try_for_each(|path| remove(&path).map(drop).at(&path))
}

fn is_obsolete(snapshot: &Snapshot, history: &History, clears: bool) -> bool {
    let is_old = |it: &JobState| {
        (it.end.as_ref()).is_some_and(|(_, time)| now_ms() - time > OUTPUT_LIFETIME.as_millis() as i64)
    };
    let is_done = |it: &JobState| it.is_attached && (clears || is_old(it));
    history.jobs.is_empty() || !snapshot.has_layer() && history.jobs.iter().all(is_done)
}

#[derive(Default)]
struct Needed {
    blobs: HashSet<Hash>,
    visited: HashSet<(Hash, Chunks)>,
}

impl Needed {
    /// A blob that cannot be read leads to no others.
    fn add(&mut self, pool: &Pool, entry: &Entry, chunks: Chunks) {
        let is_secret = is_private_mode(entry.mode) && entry.stamp.size <= PRIVATE_BYTES_MAX;
        let is_kept = entry.is_directory() || chunks == Chunks::All || chunks == Chunks::Public && !is_secret;
        let Some(blob) = entry
            .blob()
            .filter(|blob| is_kept && self.visited.insert((*blob, chunks)))
        else {
            return;
        };

        self.blobs.insert(blob);
        if entry.is_directory() {
            let children = pool.listing(&blob).unwrap_or_default().entries;
            children
                .iter()
                .for_each(|(_, child)| self.add(pool, child, chunks));
        } else {
            self.blobs.extend(pool.chunks(entry).unwrap_or_default());
        }
    }
}
