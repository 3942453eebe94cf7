//! Lets the node download the public software that home would otherwise upload.
//!
//! One thread finds the archives of the files whose data goes to the node, and the [`ledger`] decides which to download. For each of
//! those, another thread names the chunks of its installed files, as far as the session's view shows them. Uploads continue meanwhile.

mod ledger;

use std::collections::HashMap;
use std::io;
use std::path::PathBuf;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use afield_archives::Hosts;
use afield_file_service::files::uploads::{Upload, hash_unopened};
use afield_installers::{Archive, Installers};
use afield_link::downloads::{NAMED_MAX, Offer, Progress, RUNNING_MAX, prefix};
use afield_proto::reports::Downloaded;
use afield_rpc::CallError;
use afield_sync::Mutex;
use afield_sync::mpsc::Receiver;
use afield_view::Access;
use tracing::debug;

use self::ledger::Ledger;
use super::Export;
use crate::session::error::SessionError;

/// Maximum number of uploads that wait to be counted.
pub(crate) const UPLOADS_QUEUED_MAX: usize = 1 << 14;

/// How long uploads are collected before their archives are looked for.
const COLLECTING_TIME: Duration = Duration::from_millis(50);

/// The link's time that uploads must have taken before any installer's records are read. Most jobs send only a few edited files.
const SEARCH_SECONDS_MIN: f64 = 0.1;

/// Maximum number of chunks that one message names. It then occupies a slow link only briefly.
const NAMED_AT_ONCE_MAX: usize = 4096;

/// The session's downloads.
#[derive(Debug, Default)]
pub(crate) struct Downloads(Mutex<Ledger>);

impl Downloads {
    /// Records the node's report.
    pub fn update(&self, changes: Vec<(u32, Progress)>) -> Result<(), SessionError> {
        let (mut ledger, now) = (self.0.lock(), Instant::now());
        let mut changes = changes.into_iter();
        let known = changes.try_for_each(|(id, progress)| ledger.update(id, progress, now));
        known
            .ok_or_else(|| SessionError::Violation("a report on a download that home has not offered".into()))
    }

    pub fn status(&self) -> Option<String> {
        self.0.lock().status()
    }

    pub fn between(&self, began_ms: u64, ended_ms: u64) -> Vec<Downloaded> {
        self.0.lock().between(began_ms, ended_ms)
    }
}

/// Starts the thread that counts `uploads`. It ends with the file service.
pub(crate) fn start(export: &Arc<Export>, uploads: Receiver<Upload>, hosts: Hosts) -> io::Result<()> {
    let export = Arc::downgrade(export);
    let thread = std::thread::Builder::new().name("uploads".into());
    thread.spawn(move || watch(&export, &uploads, &hosts)).map(drop)
}

fn watch(export: &Weak<Export>, uploads: &Receiver<Upload>, hosts: &Hosts) {
    let mut installers = Installers::default();
    let (mut uncounted, mut is_busy) = (HashMap::<u64, u64>::new(), false);
    loop {
        // The end of a download lets the next one begin.
        let first = if is_busy { None } else { uploads.recv().ok() };
        std::thread::sleep(COLLECTING_TIME);
        let Some(export) = export.upgrade() else { return };
        for Upload { inode, bytes } in first
            .into_iter()
            .chain(uploads.try_iter().take(UPLOADS_QUEUED_MAX))
        {
            *uncounted.entry(inode).or_default() += bytes;
        }

        let (ledger, now) = (&export.downloads.0, Instant::now());
        let status = export.link.writer().status();
        let uplink = status.map_or(u64::MAX, |status| status.traffic.bytes_per_second);
        let seconds = uncounted.values().sum::<u64>() as f64 / uplink as f64;
        let is_promising = ledger.lock().is_promising(uplink, now) && export.files.may_hash_unopened();
        if !is_promising {
            uncounted.clear();
        } else if seconds >= SEARCH_SECONDS_MIN || uncounted.len() >= UPLOADS_QUEUED_MAX {
            let listed = export.downloadable_names();
            for (inode, bytes) in uncounted.drain() {
                let path = export.files.tree.last_path(inode, None);
                let archive = path.is_absolute().then(|| installers.archive_of(&path, &listed));
                if let Some(archive) = archive.flatten() {
                    ledger.lock().count(archive, bytes, now);
                }
            }
        }

        let begin = || {
            is_promising
                .then(|| ledger.lock().begin(hosts, uplink, now))
                .flatten()
        };
        for (id, archive) in std::iter::from_fn(begin) {
            if let Err(error) = offer(&export, id, &archive, hosts, uplink) {
                return debug!("downloads end: {error}");
            }
        }
        is_busy = ledger.lock().is_busy();
    }
}

fn offer(
    export: &Arc<Export>,
    id: u32,
    archive: &Archive,
    hosts: &Hosts,
    uplink: u64,
) -> Result<(), SessionError> {
    let is_visible = |path: &&PathBuf| export.guard().access(path) >= Access::Read;
    let sized = |path: &PathBuf| {
        let status = path.symlink_metadata().ok().filter(|status| status.is_file())?;
        Some((path.clone(), status.len()))
    };
    let (files, sizes): (Vec<_>, Vec<_>) = archive.files.iter().filter(is_visible).filter_map(sized).unzip();

    export.link.node().download(Offer {
        source: archive.source.clone(),
        format: archive.format,
        hosts: hosts.clone(),
        installed_bytes: sizes.into_iter().fold(0, u64::saturating_add),
        bytes_per_second_min: uplink / RUNNING_MAX as u64,
    })?;

    let export = Arc::downgrade(export);
    let name = move || {
        name_chunks(&export, id, &files).unwrap_or_else(|error| debug!("notifying the node: {error}"))
    };
    std::thread::Builder::new().name("hashing".into()).spawn(name)?;
    Ok(())
}

/// Sends the hashes of `files`, until download `id` ends.
fn name_chunks(export: &Weak<Export>, id: u32, files: &[PathBuf]) -> Result<(), CallError> {
    let running = || {
        export
            .upgrade()
            .filter(|export| export.downloads.0.lock().is_running(id))
    };
    let mut named = Vec::new();
    for path in files {
        let hashed = hash_unopened(path, |hashes| {
            named.extend(hashes.iter().map(prefix));
            named.len() < NAMED_MAX && running().is_some()
        });
        if let Err(error) = hashed {
            debug!(?path, "not named for a download: {error}");
        }
        if named.len() >= NAMED_MAX || running().is_none() {
            break;
        }
    }

    named.truncate(NAMED_MAX);
    let Some(export) = running() else { return Ok(()) };
    for chunks in named.chunks(NAMED_AT_ONCE_MAX) {
        export.link.node().name_chunks(id, chunks.to_vec(), false)?;
    }
    export.link.node().name_chunks(id, Vec::new(), true)
}
