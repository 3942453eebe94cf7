//! Notices that a file without a lease is mapped for writing on two machines.
//!
//! Nothing reports a mapping at home, so `/proc` is searched while such a file may have a writer there. Lock memory then ends the
//! guests' jobs. For an unknown file, the processes of one job gather at home, and different jobs get a warning.
//!
//! The search misses a user that is brief, another user's process, another agent's guest, and another client of a
//! shared file system.

use std::io;
use std::os::unix::ffi::OsStrExt;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use afield_file_service::files::lock_memory::Tenure;
use afield_life::home::Phase;
use afield_linux::Pid;
use afield_linux::proc::{self, Census};

use super::split_jobs::is_partly_at_home;
use super::watchlist::{Entry, name};
use super::{bring_home, tell};
use crate::migration::{Migrator, flatten_reply};
use crate::process::deputies::DeputyEntry;
use crate::process::job::Job;
use crate::process::supervisor::ANCESTORS_MAX;
use crate::session::Session;
use crate::session::link::NodeLink;

/// The pause between two searches is this multiple of their CPU time, but at least `PERIOD`.
const PAUSE_FACTOR: u32 = 50;
const PERIOD: Duration = Duration::from_millis(100);

/// A process on another machine that maps a file for writing.
pub(super) struct User {
    pid: Pid,
    /// Not set for a native process.
    session: Option<Arc<Session>>,
}

impl User {
    fn belongs_to(&self, job: &Job) -> bool {
        let departed = job.departed.lock().clone();
        let lineage = std::iter::successors(Some(self.pid), |&pid| proc::parent(pid));
        let guest = self
            .session
            .as_ref()
            .and_then(|session| session.guests.deputy(self.pid));
        guest.is_some_and(|guest| guest.job == job.pid)
            || lineage
                .take(ANCESTORS_MAX)
                .any(|pid| pid == job.pid || departed.contains(&pid))
    }

    /// Says where it runs, as seen from `ours`.
    fn place(&self, ours: &NodeLink) -> String {
        match &self.session {
            None => "at home".to_owned(),
            Some(session) if session.link.name() == ours.name() => {
                format!("in another session with {}", session.link.name())
            }
            Some(session) => format!("on {}", session.link.name()),
        }
    }
}

/// Searches for other users of a file from now on.
pub(super) fn watch(migrator: &Arc<Migrator>, entry: Entry) -> io::Result<()> {
    let shared = Arc::clone(migrator);
    migrator.mappings.unleased.add(entry, "mappings", move |entries| {
        let before = cpu_time();
        if let Err(error) = check_all(&shared, entries) {
            tracing::warn!("searching for the users of mapped files: {error}");
        }
        PERIOD.max(cpu_time().saturating_sub(before) * PAUSE_FACTOR)
    })
}

fn cpu_time() -> Duration {
    rustix::time::clock_gettime(rustix::time::ClockId::ThreadCPUTime)
        .try_into()
        .unwrap_or_default()
}

/// Brings `guest` home if its job maps the unknown file on another machine or could do so unnoticed, before the guest maps it too.
pub(super) fn admit(
    migrator: &Arc<Migrator>,
    session: &Session,
    guest: &DeputyEntry,
    entry: Entry,
) -> io::Result<()> {
    if guest.job_record.is_split() {
        gather(migrator, session, guest, &entry, &find(migrator, &entry)?);
    }
    if entry.file.has_name() && is_partly_at_home(migrator, &guest.job_record) {
        let purpose = format!(
            "mapping {}, which its job may use at home,",
            name(&session.export, &entry.file)
        );
        if let Err(why) = bring_home(migrator, session, guest.pid, &purpose) {
            tracing::debug!(%guest.pid, "{purpose} {why}");
        }
    }
    watch(migrator, entry)
}

fn gather(migrator: &Migrator, session: &Session, guest: &DeputyEntry, entry: &Entry, others: &[User]) {
    let own: Vec<_> = others
        .iter()
        .filter(|user| user.belongs_to(&guest.job_record))
        .collect();
    let Some(first) = own.first() else { return };

    let purpose = format!("sharing {} with its job", name(&session.export, &entry.file));
    let guests = own
        .iter()
        .filter_map(|user| Some((user.session.as_deref()?, user.pid)));
    if let Err(why) = guests
        .chain([(session, guest.pid)])
        .try_for_each(|(session, pid)| bring_home(migrator, session, pid, &purpose))
    {
        tracing::debug!(%guest.pid, "{purpose}: {why}");
        warn(session, guest, entry, first);
    }
}

fn warn(session: &Session, guest: &DeputyEntry, entry: &Entry, other: &User) {
    if !guest.job_record.has_mapping_warning.swap(true, Ordering::Relaxed) {
        let text = format!(
            "{} is mapped for writing on {} and {}, and atomic operations do not work between them; \
             name it in `files.lock_memory` if it holds locks or counters, or else in `files.mapped_data`",
            name(&session.export, &entry.file),
            session.link.name(),
            other.place(&session.link)
        );
        tell(session, guest.pid, text);
    }
}

fn check_all(migrator: &Migrator, entries: &[Entry]) -> io::Result<()> {
    let matters = |entry: &&Entry| match entry.description() {
        Some(description) => description.tenure() == Tenure::Watched,
        None => entry
            .jobs()
            .any(|job| job.is_split() || !job.has_mapping_warning.load(Ordering::Relaxed)),
    };

    let mut natives = None;
    for entry in entries.iter().filter(matters) {
        let Some(session) = entry.session.upgrade() else {
            continue;
        };
        if entries.iter().any(|other| entry.is_rival(other))
            || entry.file.may_have_native_writer(session.export.files())
                && !at_home(&session, entry, &mut natives)?.is_empty()
        {
            check(migrator, &session, entry)?;
        }
    }
    Ok(())
}

fn check(migrator: &Migrator, session: &Session, entry: &Entry) -> io::Result<()> {
    // A process that moves maps its files in two places, so the guests must be settled before and after the search.
    let (guests, others) = (mappers(session, entry), find(migrator, entry)?);
    let Some(other) = others
        .first()
        .filter(|_| guests.iter().all(|guest| is_settled(session, guest)))
    else {
        return Ok(());
    };

    for guest in guests {
        if entry.description.is_some() {
            let text = format!(
                "process {} {} also maps the lock memory {}, which has no lease; check the files that it protects, and run all of its users on one machine",
                other.pid,
                other.place(&session.link),
                name(&session.export, &entry.file)
            );
            session.deaths.end_job_of(guest.pid, &text);
        } else {
            warn(session, &guest, entry, other);
            gather(migrator, session, &guest, entry, &others);
        }
    }
    Ok(())
}

fn is_settled(session: &Session, guest: &Arc<DeputyEntry>) -> bool {
    guest.phase() == Phase::Running
        && guest.listener() == session.link.number()
        && session.guests.deputies().contains(guest)
}

/// Returns the guests that map the file for writing. If the node does not answer, they are all guests of the jobs that have mapped it.
pub(super) fn mappers(session: &Session, entry: &Entry) -> Vec<Arc<DeputyEntry>> {
    let answer = session
        .outages
        .contact()
        .is_connected()
        .then(|| flatten_reply(session.link.name(), session.link.node().mappers(entry.inode())));
    let mut guests = session.guests.all_deputies();
    guests.retain(|guest| match &answer {
        Some(Ok(pids)) => pids.contains(&guest.pid),
        _ => entry.jobs().any(|job| Arc::ptr_eq(&job, &guest.job_record)),
    });
    guests
}

/// Returns the processes that map the file in other page caches.
pub(super) fn find(migrator: &Migrator, entry: &Entry) -> io::Result<Vec<User>> {
    let mut users = entry
        .session
        .upgrade()
        .map_or(Ok(Vec::new()), |session| at_home(&session, entry, &mut None))?;

    for other in migrator
        .mappings
        .unleased
        .entries()
        .iter()
        .filter(|other| entry.is_rival(other))
    {
        let Some(session) = other.session.upgrade() else {
            continue;
        };
        let guests = mappers(&session, other)
            .into_iter()
            .filter(|guest| is_settled(&session, guest));
        users.extend(guests.map(|guest| User {
            pid: guest.pid,
            session: Some(Arc::clone(&session)),
        }));
    }
    Ok(users)
}

/// A writable shared mapping on the home machine.
struct NativeMapping {
    pid: Pid,
    device: (u32, u32),
    inode: u64,
    name: Vec<u8>,
}

type Natives = Vec<NativeMapping>;

fn native_mappings() -> io::Result<Natives> {
    let mut found = Vec::new();
    for pid in proc::processes()? {
        found.extend(Census::mappings(pid, |entry| {
            (entry.is_shared && entry.is_writable()).then(|| NativeMapping {
                pid,
                device: entry.device,
                inode: entry.inode,
                name: entry.name.to_vec(),
            })
        })?);
    }
    Ok(found)
}

/// `natives` saves the search for the next call.
fn at_home(session: &Session, entry: &Entry, natives: &mut Option<Natives>) -> io::Result<Vec<User>> {
    let natives = match natives {
        Some(natives) => natives,
        None => natives.insert(native_mappings()?),
    };

    let (device, inode) = entry.file.id;
    let mounts = |pid: Pid| proc::link(&format!("{pid}/ns/mnt")).ok();
    // On btrfs and overlayfs, `maps` has another device than `stat`. A guest on this machine has the same path too.
    let is_file = |mapping: &&NativeMapping| {
        mapping.inode == inode
            && (mapping.device == (rustix::fs::major(device), rustix::fs::minor(device))
                || mapping.name
                    == session
                        .export
                        .files()
                        .tree
                        .shown_path(entry.file.inode, None)
                        .as_os_str()
                        .as_bytes()
                    && mounts(mapping.pid) == mounts(Pid::current()))
    };
    let users = natives.iter().filter(is_file);
    Ok(users
        .map(|mapping| User {
            pid: mapping.pid,
            session: None,
        })
        .collect())
}
