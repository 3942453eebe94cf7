//! Sends the chunks that a node lacks of a snapshot, apart from those that it can download.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use afield_archives::Hosts;
use afield_installers::{Archive, Installers};
use afield_link::downloads::{End, NAMED_MAX, Offer, RUNNING_MAX, prefix};
use afield_pause_points::PausePoint;
use afield_snapshot::calls::{Download, Missing, Packed, Put};
use afield_snapshot::{Hash, Id, RawPath, Wanted};
use afield_sync::Mutex;
use serde::{Deserialize, Serialize};

use super::link::Link;
use super::{Contact, call};
use crate::hashes::read_chunks;
use crate::records::Record;
use crate::{About, Error, Result, STREAMS, in_parallel};

/// The size from which uploads take turns.
const LARGE_BYTES: u64 = 16 << 20;

/// The limits of a batch. Its size follows the link's speed, so that an answer to a miss never waits long behind the batches.
const BATCH_BYTES_MIN: u64 = 256 << 10;
const BATCH_BYTES_MAX: u64 = 8 << 20;
const BATCH_TIME: Duration = Duration::from_millis(400);

/// An archive is downloaded if the node lacks this much of it, and at least a quarter of its size.
const DOWNLOAD_BYTES_MIN: u64 = 1 << 20;

/// A slower download is given up. That is a quarter of a 20 Mbit/s uplink.
const DOWNLOAD_BYTES_PER_SECOND_MIN: u64 = 625_000;

/// How long a failed upload is not repeated.
const RETRY_TIME: Duration = Duration::from_secs(10);

/// Maximum number of changed files that are reported.
const LOST_MAX: usize = 8;

/// The state of a snapshot's upload.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Upload {
    /// The latest revision of which the node has all that home still has.
    pub complete: Option<u64>,
    pub remaining_bytes: u64,
    /// The part of that which the node is downloading.
    pub downloading_bytes: u64,
    pub bytes_per_second: Option<u64>,
    /// The files that have changed before they were sent.
    pub lost: Vec<RawPath>,
    pub error: Option<String>,
    is_running: bool,
    #[serde(skip)]
    failed_at: Option<Instant>,
}

impl Upload {
    pub(super) fn is_due(&self, revision: u64) -> bool {
        !self.is_running
            && self.complete < Some(revision)
            && self.failed_at.is_none_or(|time| time.elapsed() >= RETRY_TIME)
    }

    pub fn has_ended(&self, revision: u64) -> bool {
        self.complete >= Some(revision) || self.error.is_some()
    }

    pub(super) fn begin(&mut self, failure: Option<Error>) {
        (self.is_running, self.error) = (failure.is_none(), failure.map(|error| error.to_string()));
    }
}

pub(super) fn run(contact: &Arc<Contact>, link: &Link, snapshot: Id, record: &Record) {
    let uploader = Uploader {
        contact,
        link,
        snapshot,
        record,
        lost: Mutex::default(),
        batch_bytes: AtomicU64::new(BATCH_BYTES_MIN),
    };
    // The decision to end must not miss a revision that arrives meanwhile.
    loop {
        let revision = uploader.revision();
        let result = revision.map_or(Ok(false), |_| uploader.complete());

        let mut state = contact.state.lock();
        let latest = state
            .status
            .snapshot(snapshot)
            .filter(|it| it.is_running())
            .map(|it| it.revision);
        let upload = state.uploads.entry(snapshot).or_default();
        match &result {
            Ok(true) => upload.complete = revision,
            // The next login continues.
            Err(error) if !link.is_closed() => {
                (upload.error, upload.failed_at) = (Some(error.to_string()), Some(Instant::now()))
            }
            _ => {}
        }
        upload.is_running = result.is_ok() && latest > upload.complete;
        let is_running = upload.is_running;
        drop(state);
        contact.changed.notify_all();
        if !is_running {
            return;
        }
    }
}

struct Uploader<'a> {
    contact: &'a Contact,
    link: &'a Link,
    snapshot: Id,
    record: &'a Record,
    lost: Mutex<HashSet<Hash>>,
    batch_bytes: AtomicU64,
}

impl Uploader<'_> {
    /// Returns `None` once the snapshot's jobs have ended.
    fn revision(&self) -> Option<u64> {
        let state = self.contact.state.lock();
        state
            .status
            .snapshot(self.snapshot)
            .filter(|it| it.is_running())
            .map(|it| it.revision)
    }

    fn report(&self, change: impl FnOnce(&mut Upload)) {
        self.contact
            .update(|state| change(state.uploads.entry(self.snapshot).or_default()));
    }

    fn missing(&self) -> Result<Vec<Wanted>> {
        let snapshot = self.snapshot;
        let (mut files, lost) = (
            call(&self.contact.options.node, self.link, Missing { snapshot })?,
            self.lost.lock().clone(),
        );
        files
            .iter_mut()
            .for_each(|file| file.chunks.retain(|(_, chunk)| !lost.contains(chunk)));
        files.retain(|file| !file.chunks.is_empty());
        self.report(|it| it.remaining_bytes = size(&files));
        Ok(files)
    }

    /// Returns whether the node has everything, and false if the jobs have ended first.
    fn complete(&self) -> Result<bool> {
        let files = self.missing()?;
        if size(&files) < LARGE_BYTES {
            return self.send_all(files);
        }

        let state = self.contact.state.lock();
        let has_waited = state.has_large_upload;
        self.contact
            .changed
            .wait_while(state, |it| it.has_large_upload)
            .has_large_upload = true;
        let files = if has_waited { self.missing() } else { Ok(files) };
        let sent = files.and_then(|files| self.send_all(files));
        self.contact.update(|state| state.has_large_upload = false);
        sent
    }

    fn send_all(&self, mut files: Vec<Wanted>) -> Result<bool> {
        let (mut installers, mut tried) = (Installers::default(), HashSet::new());
        while !files.is_empty() {
            if self.revision().is_none() {
                return Ok(false);
            }
            let (offers, own) = self.divide(files, &mut installers, &mut tried);
            in_parallel(2, [Some(offers), None].into_iter(), |offers| match offers {
                Some(offers) => self.download(offers),
                None => self.upload(&own),
            })?;
            files = self.missing()?;
        }
        Ok(true)
    }

    /// Returns the downloads that are worth trying, and the other files.
    fn divide(
        &self,
        files: Vec<Wanted>,
        installers: &mut Installers,
        tried: &mut HashSet<String>,
    ) -> (Vec<(Download, u64)>, Vec<Wanted>) {
        let Some(hosts) = self
            .contact
            .options
            .download_hosts
            .as_ref()
            .filter(|_| size(&files) >= DOWNLOAD_BYTES_MIN)
        else {
            return (Vec::new(), files);
        };

        let (mut groups, mut own) = (HashMap::<String, (Arc<Archive>, Vec<Wanted>)>::new(), Vec::new());
        for file in files {
            match installers.archive_of(&file.path, &self.record.downloads) {
                Some(archive) => groups
                    .entry(format!("{:?}", archive.source))
                    .or_insert((archive, Vec::new()))
                    .1
                    .push(file),
                None => own.push(file),
            }
        }

        let mut downloads = Vec::new();
        for (key, (archive, files)) in groups {
            let is_allowed = hosts.check_recorded(&archive.source.first_address()).is_ok();
            match is_allowed && size(&files) >= DOWNLOAD_BYTES_MIN.max(archive.bytes / 4) && tried.insert(key)
            {
                true => downloads.push((download_of(&archive, &files, hosts), size(&files))),
                false => own.extend(files),
            }
        }
        downloads.sort_by_key(|(_, bytes)| std::cmp::Reverse(*bytes));
        (downloads, own)
    }

    /// The chunks that a download does not bring are uploaded in the next round.
    fn download(&self, downloads: Vec<(Download, u64)>) -> Result<()> {
        self.report(|it| it.downloading_bytes = downloads.iter().map(|(_, bytes)| bytes).sum());
        let failed = <Mutex<_>>::new(HashSet::new());
        in_parallel(RUNNING_MAX, downloads.into_iter(), |(download, bytes)| {
            let host = download
                .offer
                .hosts
                .check_recorded(&download.offer.source.first_address())
                .ok();
            let is_useful = !failed.lock().contains(&host) && self.revision().is_some();
            let end = is_useful.then(|| call(&self.contact.options.node, self.link, download));
            if matches!(
                end,
                Some(
                    Err(_)
                        | Ok(End::Failed {
                            concerns_host: true,
                            ..
                        })
                )
            ) {
                failed.lock().insert(host);
            }

            tracing::debug!(?end, "a download has ended");
            let arrived = if matches!(end, Some(Ok(End::Complete))) {
                bytes
            } else {
                0
            };
            self.report(|it| {
                it.downloading_bytes = it.downloading_bytes.saturating_sub(bytes);
                it.remaining_bytes = it.remaining_bytes.saturating_sub(arrived);
            });
            Ok(())
        })
    }

    fn upload(&self, files: &[Wanted]) -> Result<()> {
        let mut chunks = files
            .iter()
            .flat_map(|file| file.chunks.iter().map(move |chunk| (file, *chunk)));
        let batches = std::iter::from_fn(|| {
            let (mut batch, mut bytes) = (Vec::<Wanted>::new(), 0);
            while bytes < self.batch_bytes.load(Ordering::Relaxed)
                && let Some((file, chunk)) = chunks.next()
            {
                bytes += file.length_of(chunk.0).max(512);
                match batch
                    .last_mut()
                    .filter(|last| last.path == file.path && last.size == file.size)
                {
                    Some(last) => last.chunks.push(chunk),
                    None => batch.push(Wanted {
                        path: file.path.clone(),
                        size: file.size,
                        chunks: vec![chunk],
                    }),
                }
            }
            (!batch.is_empty()).then_some(batch)
        });

        let (began, sent) = (Instant::now(), AtomicU64::new(0));
        in_parallel(STREAMS, batches, |batch| {
            if self.revision().is_none() {
                return Ok(());
            }
            self.send(&batch)?;
            let sent = sent.fetch_add(size(&batch), Ordering::Relaxed) + size(&batch);
            self.report(|it| {
                it.remaining_bytes = it.remaining_bytes.saturating_sub(size(&batch));
                it.bytes_per_second = Some((sent as f64 / began.elapsed().as_secs_f64()) as u64);
            });
            Ok(())
        })
    }

    fn send(&self, batch: &[Wanted]) -> Result<()> {
        PausePoint::ContactUpload.reach();
        let mut blobs = Vec::new();
        for file in batch {
            for ((_, chunk), data) in file.chunks.iter().zip(read_chunks(file).at(&file.path)?) {
                if data.is_none() {
                    self.lost.lock().insert(*chunk);
                    self.report(|it| {
                        it.lost.extend(
                            (it.lost.len() < LOST_MAX && !it.lost.contains(&file.path))
                                .then(|| file.path.clone()),
                        )
                    });
                }
                blobs.extend(data);
            }
        }

        let put = Put {
            blobs: Packed::of(blobs.iter().map(Vec::as_slice)).about("compressing")?,
            snapshot: Some(self.snapshot),
            answers: Vec::new(),
        };
        let began = Instant::now();
        call(&self.contact.options.node, self.link, put)?;

        let factor = BATCH_TIME.div_duration_f64(began.elapsed()).clamp(0.7, 1.5);
        let next = (self.batch_bytes.load(Ordering::Relaxed) as f64 * factor) as u64;
        self.batch_bytes
            .store(next.clamp(BATCH_BYTES_MIN, BATCH_BYTES_MAX), Ordering::Relaxed);
        Ok(())
    }
}

fn size(files: &[Wanted]) -> u64 {
    files.iter().map(Wanted::bytes).fold(0, u64::saturating_add)
}

fn download_of(archive: &Archive, files: &[Wanted], hosts: &Hosts) -> Download {
    let sizes = archive
        .files
        .iter()
        .filter_map(|path| path.symlink_metadata().ok())
        .map(|it| it.len());
    let chunks = files
        .iter()
        .flat_map(|file| &file.chunks)
        .map(|(_, chunk)| prefix(chunk));
    Download {
        offer: Offer {
            source: archive.source.clone(),
            format: archive.format,
            hosts: hosts.clone(),
            installed_bytes: sizes.fold(0, u64::saturating_add),
            bytes_per_second_min: DOWNLOAD_BYTES_PER_SECOND_MIN,
        },
        chunks: chunks.take(NAMED_MAX).collect(),
    }
}
