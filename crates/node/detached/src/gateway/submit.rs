//! Adds a job to the snapshot that it can share, or to a new one.

use std::fs::{File, Permissions};
use std::io::{BufRead, BufReader};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Stdio;

use afield_devices::Loan;
use afield_link::devices::DeviceRequest;
use afield_link::resources::NodeDirectory;
use afield_linux::atomic_file::{self, Options};
use afield_pause_points::PausePoint;
use afield_snapshot::calls::{Accepted, Extend, Submit};
use afield_snapshot::jobs::{End, JobState};
use afield_snapshot::{Hash, RawPath, frames};

use super::Gateway;
use crate::store::{self, Event, Header, Snapshot, create_directory};
use crate::tree::Tree;
use crate::{About, Error, Result, builds, keeper, log, part, spawn};

/// The space that the journal keeps for each job's events.
const EVENT_BYTES: u64 = 1024;

impl Gateway {
    pub(super) fn submit(&self, call: &Submit) -> Result<Option<Accepted>> {
        let accept = |snapshot: &Snapshot, difference| {
            Ok(Some(Accepted {
                snapshot: snapshot.id,
                difference,
                status: self.status()?,
            }))
        };
        let _blobs = self.store.hold_blobs()?;
        let _turn = store::lock(&self.store.directory().join("submit.lock"))?;
        let snapshots = self.store.snapshots()?;
        // Home repeats a request whose reply it has not got.
        for snapshot in &snapshots {
            if snapshot.journal()?.history.job(call.job.id).is_some() {
                return accept(snapshot, None);
            }
        }

        let volumes = self.check(call)?;
        self.store.pool().add_all(&call.blobs)?;
        if !self.has_listings(&call.root) {
            return Ok(None);
        }

        let (builds, mut differences) = (builds::fingerprint(&volumes)?, Vec::new());
        for snapshot in &snapshots {
            if join(snapshot, call, builds, &mut differences)? {
                return accept(snapshot, None);
            }
        }

        let snapshot = self.store.place(call.candidate);
        let added =
            create(&snapshot, call, &volumes, builds).and_then(|()| add(&snapshot, call, &snapshot.lock()?));
        if added.is_err() && !snapshot.journal().is_ok_and(|it| !it.history.jobs.is_empty()) {
            afield_content_cache::tree::remove(snapshot.directory()).at(snapshot.directory())?;
        }
        added?;
        accept(&snapshot, differences.into_iter().max().map(|(_, path)| path))
    }

    /// Fails if the job could not run here. Returns its build directories.
    fn check(&self, call: &Submit) -> Result<Loan> {
        self.logout
            .clone()
            .map_or(Ok(()), |why| Err(Error::Refused(why)))?;
        let (limits, lender) = self.store.terms(&call.launch)?;
        if limits.memory_bytes.is_some() || limits.guests.is_some() || !limits.hours.is_empty() {
            return Err(Error::Refused(
                "a detached job cannot keep the limits `memory`, `guests` and `hours`: remove them from the node's options, or run \
                 the job without --detach"
                    .into(),
            ));
        }

        let lend = |devices, directories| {
            let loan = lender.lend_detached(devices, directories);
            loan.map_err(|refusal| Error::Refused(refusal.to_string()))
        };
        let loan = lend(&call.launch.devices, &call.launch.directories)?;
        for ((target, directory), request) in loan.directories().zip(&call.launch.directories) {
            // The guests of a node that runs as root have an id of their own.
            let owner = rustix::fs::fstat(directory).at(target)?.st_uid;
            if request.source.is_none() && owner != rustix::process::geteuid().as_raw() {
                return Err(Error::Refused(format!(
                    "on root's account, a detached job cannot share the volume {} with other jobs: use an ordinary account, or leave \
                     the volume out, since a detached job keeps all its files on the node anyway",
                    target.display()
                )));
            }
        }

        let builds = Vec::from_iter(call.scope.builds.iter().map(|path| NodeDirectory {
            target: path.0.clone().into(),
            source: None,
            is_writable: true,
        }));
        lend(&DeviceRequest::default(), &builds)
    }

    pub(super) fn extend(&self, call: &Extend) -> Result<bool> {
        let _blobs = self.store.hold_blobs()?;
        let snapshot = self.store.snapshot(call.snapshot)?;
        self.store.pool().add_all(&call.blobs)?;
        if !self.has_listings(&call.root) {
            return Ok(false);
        }

        let comparison = Tree::of(&snapshot)?.compare(&call.root).about("the snapshot")?;
        Tree::answers(&snapshot)?.append(&comparison.additions)?;
        snapshot.ring();
        Ok(true)
    }
}

/// Adds the job to `snapshot` if it would see the same files there. Returns whether it has. Otherwise, `differences` may get the time
/// of the last unfinished job there, with the path that has changed.
fn join(
    snapshot: &Snapshot,
    call: &Submit,
    builds: Hash,
    differences: &mut Vec<(i64, RawPath)>,
) -> Result<bool> {
    if !snapshot.has_layer()
        || !snapshot
            .header()
            .is_ok_and(|it| it.scope == call.scope && it.builds == builds)
    {
        return Ok(false);
    }

    let (lock, mut journal) = (snapshot.lock()?, snapshot.journal()?);
    snapshot.note_losses(&mut journal)?;
    let history = &journal.history;
    let is_lost = |it: &JobState| matches!(it.end, Some((End::Lost, _)));
    if history.is_closed || history.has_crashed || history.jobs.iter().any(is_lost) {
        return Ok(false);
    }

    let comparison = Tree::of(snapshot)?.compare(&call.root).about("the snapshot")?;
    if let Some(path) = comparison.difference {
        differences.extend(
            history
                .unfinished()
                .last()
                .map(|it| (it.job.submitted_ns, path.into())),
        );
        return Ok(false);
    }
    Tree::answers(snapshot)?.append(&comparison.additions)?;
    add(snapshot, call, &lock).map(|()| true)
}

fn create(snapshot: &Snapshot, call: &Submit, volumes: &Loan, builds: Hash) -> Result<()> {
    // An interrupted attempt may have left a part.
    afield_content_cache::tree::remove(snapshot.directory()).at(snapshot.directory())?;
    for name in keeper::mounts::DIRECTORIES {
        create_directory(&snapshot.path(name))?;
    }
    let layer = snapshot.path("layer");
    std::fs::set_permissions(&layer, Permissions::from_mode(call.root.mode | 0o500)).at(&layer)?;
    builds::copy(volumes, snapshot)?;

    let header = Header {
        scope: call.scope.clone(),
        root: call.root.clone(),
        builds,
    };
    write_stored(&snapshot.path("snapshot"), &header, Options::PRIVATE.synced())?;
    snapshot.events()?;
    for directory in snapshot.directory().ancestors().take(2) {
        File::open(directory).and_then(|it| it.sync_all()).at(directory)?;
    }
    Ok(())
}

fn write_stored(path: &Path, record: &impl serde::Serialize, options: Options) -> Result<()> {
    let written = frames::encode_stored(record).and_then(|bytes| atomic_file::replace(path, &bytes, options));
    written.at(path)
}

/// The snapshot's `lock` keeps its keeper from exiting before it has seen the job.
fn add(snapshot: &Snapshot, call: &Submit, _lock: &File) -> Result<()> {
    if !snapshot.has_keeper()? {
        start_keeper(snapshot)?;
    }

    PausePoint::GatewaySubmit.reach();
    write_stored(&snapshot.launch_path(call.job.id), &call.launch, Options::PRIVATE)?;
    let mut journal = snapshot.journal()?;
    journal.record(&[Event::Submitted(call.job.clone())])?;
    snapshot.ring();

    let unfinished = journal.history.unfinished().count() as u64;
    log::reserve(&journal.log.file, (16 + unfinished) * EVENT_BYTES);
    journal.log.sync()?;
    PausePoint::GatewaySubmitted.reach();
    Ok(())
}

fn start_keeper(snapshot: &Snapshot) -> Result<()> {
    let path = snapshot.path("log");
    let log = File::options().append(true).create(true).open(&path).at(&path)?;
    let mut command = part("keep", snapshot);
    command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(log);
    let mut keeper = command.spawn().about("cannot start the snapshot's keeper")?;

    let mut line = String::new();
    if let Some(report) = keeper.stdout.take() {
        BufReader::new(report)
            .read_line(&mut line)
            .about("the snapshot's keeper")?;
    }
    spawn("reaper", move || drop(keeper.wait()))?;
    match line.trim_end() {
        keeper::READY => Ok(()),
        "" => Err(Error::Refused(
            "the snapshot's keeper has ended at once: see `afield doctor NODE`".into(),
        )),
        why => Err(Error::Refused(why.to_owned())),
    }
}
