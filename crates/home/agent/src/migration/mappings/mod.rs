//! Keeps the users of [lock memory](afield_file_service::files::lock_memory) on one machine, and notices other files that two machines map.
//!
//! | module | purpose |
//! |---|---|
//! | this one | decides whether a guest may map a file, moves home first, or gets an error |
//! | `recall` | lets in a process that waits for a lease |
//! | `second_users` | searches for other machines' mappings of files without a lease |
//! | `split_jobs` | brings a job's mappers of unknown files home while another of its processes is there |
//! | `moves` | carries leases and the owners of mutexes through moves |
//! | `watchlist` | the files that a thread checks periodically |

pub(super) mod moves;
mod recall;
mod second_users;
pub(super) mod split_jobs;
mod watchlist;

use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use afield_coordination::events::Kind;
use afield_file_service::files::lock_memory::{Claim, Description, MappedFile};
use afield_home_sys::thread::spawn;
use afield_linux::{Errno, Pid};
use afield_sync::{Mutex, rank};

use self::watchlist::{Entry, Watchlist};
use super::{Migrator, MoveError, RetryPolicy, ReturnReason};
use crate::process::deputies::DeputyEntry;
use crate::session::guests::Guests;
use crate::session::guests::events::{Sharing, Subject};
use crate::session::{Session, SessionError};

/// The interval at which leases are checked.
const TICK: Duration = Duration::from_millis(20);

/// How long a file must stay open elsewhere before guests move home. A backup only reads it, and a close may be on its way.
const PATIENCE: Duration = Duration::from_millis(500);

/// The files that guests map for writing, except those that are known to be data.
#[derive(Default)]
pub(crate) struct Mappings {
    locks: Watchlist,
    unleased: Watchlist,
    /// Held from the search for a file's users until its entry exists, where no lease decides between two sessions.
    admitting: Mutex<(), rank::MappingFreezes>,
    /// The contained job that has been admitted to each open file of lock memory, and may not have mapped it yet.
    contained: Mutex<Vec<(Weak<Description>, Pid)>, rank::MappingFreezes>,
}

/// Records a guest's mapping, or starts a thread that answers its call.
pub(crate) fn share(
    migrator: &Arc<Migrator>,
    session: &Arc<Session>,
    sharing: Sharing,
) -> Result<(), SessionError> {
    let Sharing { guest, subject, call } = sharing;
    let Some(id) = call else {
        return Ok(match &subject {
            Subject::Locks(file) => match file.description(session.export.files()) {
                Ok(description) => {
                    recall::watch(migrator, Entry::new(session, &guest, file, Some(&description)))
                }
                // The guest has closed it.
                Err(_) => Ok(()),
            },
            Subject::Unknown(file) => second_users::watch(migrator, Entry::new(session, &guest, file, None)),
            Subject::IpcObject(_) => Ok(()),
        }?);
    };

    let (migrator, source) = (Arc::clone(migrator), Arc::clone(session));
    let work = move || {
        let request = Request {
            migrator: &migrator,
            session: &source,
            guest: &guest,
            id,
        };
        let errno = request
            .decide(&subject)
            .unwrap_or_else(|error| Errno::from(&error));
        source.guests.end_on_error(answer(&source.guests, id, errno));
    };
    spawn("sharing", work).or_else(|_| answer(&session.guests, id, Errno::ENOMEM))
}

/// Answers a call, unless a move has interrupted it. With the result 0 the node makes the call.
fn answer(guests: &Guests, id: u64, errno: Errno) -> Result<(), SessionError> {
    guests
        .pending()
        .remove(id)
        .map_or(Ok(()), |_| guests.replies().fail_call(id, errno))
}

/// A call that waits for permission.
struct Request<'a> {
    migrator: &'a Arc<Migrator>,
    session: &'a Arc<Session>,
    guest: &'a Arc<DeputyEntry>,
    id: u64,
}

impl Request<'_> {
    fn decide(&self, subject: &Subject) -> std::io::Result<Errno> {
        let Self {
            migrator,
            session,
            guest,
            ..
        } = *self;
        let what = match subject {
            Subject::IpcObject(name) => format!("{name}, which exists at home"),
            Subject::Locks(file) if file.is_data() => return Ok(Errno::SUCCESS),
            Subject::Locks(file) if self.is_in_other_container(file)? => format!(
                "the lock memory {}, which another contained job maps",
                watchlist::name(&session.export, file)
            ),
            Subject::Locks(file) if self.claim(file)? => return Ok(Errno::SUCCESS),
            Subject::Locks(file) => format!(
                "the lock memory {}, which is open on another machine",
                watchlist::name(&session.export, file)
            ),
            Subject::Unknown(file) => {
                session.calls.announce_split();
                second_users::admit(migrator, session, guest, Entry::new(session, guest, file, None))?;
                return Ok(Errno::SUCCESS);
            }
        };

        // A call that a move has interrupted is made again.
        if self.is_waiting()
            && let Err(why) = bring_home(migrator, session, guest.pid, &format!("using {what},"))
            && self.is_waiting()
        {
            let pid = guest.pid;
            tell(
                session,
                pid,
                format!(
                    "process {pid} cannot use {what}, and cannot come home ({why}); run all of its users on one machine"
                ),
            );
        }
        Ok(Errno::EBUSY)
    }

    /// Lock memory records pids and thread ids, so its users must also share a pid namespace.
    fn is_in_other_container(&self, file: &MappedFile) -> std::io::Result<bool> {
        if !self.session.export.view().resources.is_contained {
            return Ok(false);
        }

        let is_other = |other: &Arc<DeputyEntry>| other.job != self.guest.job;
        let entry = Entry::new(self.session, self.guest, file, None);
        if second_users::mappers(self.session, &entry).iter().any(is_other) {
            return Ok(true);
        }

        let own = Arc::downgrade(&file.description(self.session.export.files())?);
        let mut admitted = self.migrator.mappings.contained.lock();
        let earlier = admitted.iter().find(|(other, _)| other.ptr_eq(&own));
        if earlier
            .and_then(|(_, pid)| self.session.guests.deputy(*pid))
            .as_ref()
            .is_some_and(is_other)
        {
            return Ok(true);
        }

        admitted.retain(|(other, _)| other.strong_count() > 0 && !other.ptr_eq(&own));
        admitted.push((own, self.guest.pid));
        Ok(false)
    }

    fn is_waiting(&self) -> bool {
        self.session.guests.pending().contains(self.id) && !self.session.guests.is_over()
    }

    /// Returns whether the lock memory in `file` now belongs to the guest's session.
    fn claim(&self, file: &MappedFile) -> std::io::Result<bool> {
        let entry =
            |description: &Arc<Description>| Entry::new(self.session, self.guest, file, Some(description));
        let mut busy_since = None;

        while self.is_waiting() {
            let description = file.description(self.session.export.files())?;
            match description.claim() {
                Claim::Granted => return recall::watch(self.migrator, entry(&description)).map(|()| true),
                Claim::Unleasable => {
                    let _admitting = self.migrator.mappings.admitting.lock();
                    if second_users::find(self.migrator, &entry(&description))?.is_empty() {
                        description.watch();
                        return second_users::watch(self.migrator, entry(&description)).map(|()| true);
                    }
                    break;
                }
                Claim::Busy if busy_since.get_or_insert_with(Instant::now).elapsed() >= PATIENCE => break,
                Claim::Busy | Claim::Undecided => drop(description),
            }
            std::thread::sleep(TICK);
        }
        Ok(false)
    }
}

/// Makes guest `pid` a native process, unless it has left `session`. The embedded node would be another page cache.
fn bring_home(migrator: &Migrator, session: &Session, pid: Pid, purpose: &str) -> Result<(), MoveError> {
    let Some(guest) = session.guests.deputy(pid) else {
        return Ok(());
    };
    if let Some(obstacle) = session.calls.obstacle_to_home(&guest) {
        return Err(MoveError::Refused(obstacle.cause().into()));
    }

    match migrator.bring_home(pid, ReturnReason::Call(purpose), RetryPolicy::for_each()) {
        Err(why) if session.guests.deputies().contains(&guest) => Err(why),
        _ => Ok(()),
    }
}

/// Shows a message about guest `pid`, and logs it in case the job's first process has left the node.
fn tell(session: &Session, pid: Pid, text: String) {
    session.reports.journal().record(Kind::Link, pid, text.clone());
    session
        .guests
        .end_on_error(session.guests.notices().notice_once(pid, text));
}
