//! Locks that home takes when it makes a file.
//!
//! Some programs create a file and lock it (`flock`), and rely on nobody else locking it in between: each JVM does so at its start. Natively the gap is microseconds, here it
//! would be a round trip. So home locks the file when it creates it, and the session answers the caller's `flock`.
//!
//! The session remembers which programs do that, by the program's file, and the access mode and permissions of the new file. Of an unknown program it expects a lock if the
//! file is opened for reading and writing, and only its owner may use it.
//!
//! If the program does anything else with the file first, the session has home drop the lock, ahead of that request. It does so in any case after [`WAIT_GUESSED`], or
//! [`WAIT_KNOWN`] if the program has locked such a file before. Until then others find the file locked. Home never locks an existing file in this way.

use std::collections::HashMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use afield_abi::fuse::{
    CREATE_LOCKED, CreateRequest, FileLock, LOCK_BEHIND, LOCK_FLOCK, LockRequest, Opcode, OpenReply,
    RequestHeader, open_reply_flag,
};
use afield_link::frame::{FILE_ID, Kind};
use tracing::debug;
use zerocopy::{FromBytes, IntoBytes};

use crate::fs::coherent::handle_at;
use crate::fs::{Request, lock};
use crate::session::{self, Shared};

/// How long a lock is kept for a caller that may not want it: it may be waiting for a processor, or for a page of its program.
const WAIT_GUESSED: Duration = Duration::from_millis(50);

/// The same for one that is going to.
const WAIT_KNOWN: Duration = Duration::from_secs(1);

/// How often locks are looked at that nobody has asked for.
const PERIOD: Duration = Duration::from_millis(10);

/// Most ways of making files that are remembered.
const HABITS_MAX: usize = 1024;

/// How a program makes a file that it may lock.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
struct Way {
    /// The node of the file that it executes.
    program: u64,
    /// Access mode.
    access: u32,
    /// Permissions.
    mode: u32,
}

impl Way {
    /// `None` for files that are not made to be locked: their caller insists on a new one, empties it or appends to it.
    fn of(program: u64, create: &CreateRequest) -> Option<Self> {
        let others = (libc::O_EXCL | libc::O_TRUNC | libc::O_APPEND) as u32;
        (create.flags & others == 0).then_some(Self {
            program,
            access: create.flags & libc::O_ACCMODE as u32,
            mode: create.mode & 0o7777,
        })
    }

    /// Whether it looks like a lock file.
    fn is_likely(self) -> bool {
        self.access == libc::O_RDWR as u32 && self.mode == 0o600
    }
}

/// A file is being made.
#[derive(Debug, Clone, Copy)]
pub struct Making {
    way: Way,
    /// Whose request it is, as home knows him.
    header: RequestHeader,
}

/// A new open file that nobody has used yet.
#[derive(Debug)]
struct Unused {
    making: Making,
    node: u64,
    /// Home has locked it, and the lock is kept until then.
    locked: Option<Instant>,
}

/// An early lock that has to be dropped.
#[derive(Debug, PartialEq, Eq)]
struct Unasked {
    handle: u64,
    node: u64,
}

/// What a request means for an early lock.
#[derive(Debug, PartialEq, Eq)]
enum Use {
    /// Nothing.
    Other,
    /// The caller wants what it has.
    Wanted,
    /// It does not.
    Unasked(Unasked),
}

/// Files that have just been made.
#[derive(Debug, Default)]
struct Table {
    unused: HashMap<u64, Unused>,
    /// Whether files that are made like this are locked at once.
    habits: HashMap<Way, bool>,
    /// Somebody looks after the locks.
    watched: bool,
}

impl Table {
    fn expects(&self, way: Way) -> bool {
        self.habits.get(&way).copied().unwrap_or(way.is_likely())
    }

    /// How long a lock is kept for somebody who makes a file like this.
    fn wait(&self, way: Way) -> Duration {
        match self.habits.get(&way) {
            Some(true) => WAIT_KNOWN,
            _ => WAIT_GUESSED,
        }
    }

    fn learn(&mut self, way: Way, locks: bool) {
        if self.habits.len() >= HABITS_MAX {
            self.habits.clear();
        }
        self.habits.insert(way, locks);
    }

    /// An open file is used for the first time. `locks`: `None` for anything but `flock`, else whether that takes an exclusive lock.
    fn used(&mut self, handle: u64, locks: Option<bool>) -> Use {
        let Some(unused) = self.unused.remove(&handle) else {
            return Use::Other;
        };
        self.learn(unused.making.way, locks.is_some());
        match (unused.locked, locks) {
            (Some(_), Some(true)) => Use::Wanted,
            (Some(_), None) => Use::Unasked(Unasked {
                handle,
                node: unused.node,
            }),
            // It is made another lock, or dropped.
            (Some(_), Some(false)) | (None, _) => Use::Other,
        }
    }

    /// Locks that were taken so long ago that nobody will ask for them.
    fn overdue(&mut self, now: Instant) -> Vec<(Making, Unasked)> {
        let overdue = self
            .unused
            .extract_if(|_, unused| unused.locked.is_some_and(|until| until <= now));
        let overdue: Vec<_> = overdue
            .map(|(handle, Unused { making, node, .. })| (making, Unasked { handle, node }))
            .collect();
        for (making, _) in &overdue {
            self.learn(making.way, false);
        }
        overdue
    }
}

/// Locks that are taken early.
#[derive(Debug, Default)]
pub struct EarlyLocks {
    table: Mutex<Table>,
    /// New files that nobody has used.
    unused: AtomicUsize,
}

impl EarlyLocks {
    fn change<T>(&self, change: impl FnOnce(&mut Table) -> T) -> T {
        let mut table = lock(&self.table);
        let result = change(&mut table);
        self.unused.store(table.unused.len(), Ordering::Release);
        result
    }

    /// A file is to be made. Asks home to lock it if the caller is going to.
    pub fn ask(&self, shared: &Shared, request: &mut Request<'_>) -> Option<Making> {
        let (_, pid) = shared.guests.find_inner(request.header.pid)?;
        let program = shared.guests.lock().process(pid)?.program;
        let body = request.bytes.get_mut(size_of::<RequestHeader>()..)?;
        let (create, _) = CreateRequest::mut_from_prefix(body).ok()?;
        let way = Way::of(program, create)?;
        if lock(&self.table).expects(way) {
            create.open_flags |= CREATE_LOCKED;
        }
        let header = RequestHeader {
            pid,
            ..request.header
        };
        Some(Making { way, header })
    }

    /// It has been made, and maybe locked.
    pub fn made(&self, shared: &Arc<Shared>, making: Making, node: u64, open: &OpenReply) {
        let is_locked = open.open_flags & open_reply_flag::LOCKED != 0;
        let begins = self.change(|table| {
            let unused = Unused {
                making,
                node,
                locked: is_locked.then(|| Instant::now() + table.wait(making.way)),
            };
            table.unused.insert(open.handle, unused);
            is_locked && !std::mem::replace(&mut table.watched, true)
        });
        if !begins {
            return;
        }
        let watched = Arc::clone(shared);
        if let Err(error) = session::start("locks", move || watch(&watched)) {
            debug!("maintaining locks: {error}");
            // Who delivers what home says must not wait for those who serve files.
            shared.with_memory(Box::new(|shared| {
                give_back_overdue(shared, Instant::now() + WAIT_KNOWN);
            }));
        }
    }

    /// An open file is used. True if the caller has the lock already that it asks for.
    pub fn grants(&self, shared: &Shared, request: &Request<'_>) -> bool {
        if self.unused.load(Ordering::Acquire) == 0 {
            return false;
        }
        let (handle, locks) = match request.opcode {
            // They say what it is, and leave it as it is.
            Opcode::GetAttributes | Opcode::Statx => return false,
            Opcode::GetLock | Opcode::SetLock | Opcode::SetLockWait => {
                match request.record::<LockRequest>() {
                    Ok(record) => {
                        let is_exclusive = record.lock.kind as i32 == libc::F_WRLCK;
                        let locks = (record.flags & LOCK_FLOCK != 0).then_some(is_exclusive);
                        (Some(record.handle), locks)
                    }
                    Err(_) => return false,
                }
            }
            Opcode::Release => (request.record().ok(), None),
            _ => {
                let at = handle_at(request);
                let place = at.and_then(|at| request.body().get(at..)?.first_chunk());
                (place.map(|bytes| u64::from_ne_bytes(*bytes)), None)
            }
        };
        let Some(handle) = handle else {
            return false;
        };
        match self.change(|table| table.used(handle, locks)) {
            Use::Other => false,
            Use::Wanted => true,
            Use::Unasked(unasked) => {
                give_back(shared, &request.header, &unasked);
                false
            }
        }
    }
}

/// Looks after locks until there is none left that nobody has asked for.
fn watch(shared: &Shared) {
    loop {
        std::thread::sleep(PERIOD);
        if give_back_overdue(shared, Instant::now()) {
            return;
        }
    }
}

/// True if that leaves none to look after.
fn give_back_overdue(shared: &Shared, now: Instant) -> bool {
    // Nobody asks for a lock while it is given back.
    let _reading = lock(&shared.files.reading);
    let (overdue, is_over) = shared.files.home.early_locks.change(|table| {
        let overdue = table.overdue(now);
        table.watched = table.unused.values().any(|unused| unused.locked.is_some());
        (overdue, !table.watched)
    });
    for (making, unasked) in overdue {
        give_back(shared, &making.header, &unasked);
    }
    is_over
}

/// Home drops a lock before it does anything that it is told later.
fn give_back(shared: &Shared, of: &RequestHeader, unasked: &Unasked) {
    let unique = shared.files.coherent.own_number();
    let header = RequestHeader {
        length: (size_of::<RequestHeader>() + size_of::<LockRequest>()) as u32,
        opcode: Opcode::SetLock as u32,
        unique,
        node: unasked.node,
        pid: 0,
        ..*of
    };
    let record = LockRequest {
        handle: unasked.handle,
        lock: FileLock {
            end: i64::MAX as u64,
            kind: libc::F_UNLCK as u32,
            ..FileLock::default()
        },
        flags: LOCK_FLOCK | LOCK_BEHIND,
        ..LockRequest::default()
    };
    let parts = [header.as_bytes(), record.as_bytes()];
    if let Err(error) = shared.writer.write_frame(Kind::File, unique | FILE_ID, &parts) {
        debug!("releasing a lock: {error}");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn way(flags: i32, mode: u32) -> Option<Way> {
        Way::of(
            7,
            &CreateRequest {
                flags: flags as u32,
                mode,
                ..CreateRequest::default()
            },
        )
    }

    fn made(table: &mut Table, handle: u64, way: Way) -> bool {
        let making = Making {
            way,
            header: RequestHeader::default(),
        };
        let locked = table.expects(way).then(|| Instant::now() + table.wait(way));
        let node = 100 + handle;
        table.unused.insert(handle, Unused { making, node, locked });
        locked.is_some()
    }

    #[test]
    fn what_a_program_does_is_expected_again() {
        let mut table = Table::default();
        assert_eq!(way(libc::O_RDWR | libc::O_EXCL, 0o600), None);
        let private = way(libc::O_RDWR | libc::O_CREAT, libc::S_IFREG | 0o600).unwrap();
        let public = way(libc::O_RDWR | libc::O_CREAT, libc::S_IFREG | 0o666).unwrap();
        assert!(made(&mut table, 1, private) && !made(&mut table, 2, public));
        // One that is locked, and one that is written.
        assert_eq!(table.used(2, Some(true)), Use::Other);
        assert_eq!(
            table.used(1, None),
            Use::Unasked(Unasked { handle: 1, node: 101 })
        );
        assert_eq!(table.used(1, None), Use::Other);
        assert!(!made(&mut table, 3, private) && made(&mut table, 4, public));
        assert_eq!(table.used(4, Some(true)), Use::Wanted);
        // A shared lock takes its place at home.
        assert!(made(&mut table, 5, public));
        assert_eq!(table.used(5, Some(false)), Use::Other);
        assert!(table.expects(public));
    }

    #[test]
    fn a_lock_that_nobody_asks_for_is_given_back() {
        let mut table = Table::default();
        let way = way(libc::O_RDWR, 0o600).unwrap();
        assert!(made(&mut table, 1, way));
        let now = Instant::now();
        assert!(table.overdue(now).is_empty());
        let overdue = table.overdue(now + WAIT_GUESSED * 2);
        assert_eq!(overdue[0].1, Unasked { handle: 1, node: 101 });
        assert!(table.unused.is_empty() && !table.expects(way));
        // What home has not locked is nobody's to give back.
        assert!(!made(&mut table, 2, way));
        assert!(table.overdue(now + WAIT_KNOWN * 2).is_empty());
        // Who has locked another one before gets more time.
        table.used(2, Some(true));
        assert!(made(&mut table, 3, way));
        assert!(table.overdue(now + WAIT_GUESSED * 2).is_empty());
        assert_eq!(table.overdue(now + WAIT_KNOWN * 2).len(), 1);
    }
}
