//! Follows the processes that may rely on a file's old version, although the node has seen another process's change to it.
//!
//! A formatter can read a file, wait for home in `fsync`, and overwrite the file when the news of a save has arrived. Such a request gets the
//! [view](FormerView) from before the change, so that home refuses it. Home decides whether the change was real, so a wrong suspicion costs
//! nothing but a few frames.
//!
//! | the news was | suspect are |
//! |---|---|
//! | on time | the processes that have read the file, unless guests have since taken a lock or received from home, which can tell them of the change |
//! | delayed | also all others, since a shell may write what its child has read |
//!
//! A process is cleared by reading the new version, and so are its ancestors. One that has started since needs only that some process has done so.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use afield_abi::fuse::{
    CreateRequest, Opcode, Rename2Request, RenameRequest, SetAttributesRequest, WriteRequest, set_flag,
};
use afield_file_client::request::Request;
use afield_file_client::{Client, FormerView};
use afield_fuse_device::tables::{HashMap, HashSet};
use afield_link::invalidation::Change;
use afield_linux::{Pid, proc};
use afield_sync::{Mutex, rank};

use crate::FuseServer;

/// Unless there was an outage, how long before a change a read still matters, and how long the file then stays suspect.
const SHORT_TIME: Duration = Duration::from_secs(10);

/// How long a file stays suspect after a process has read it again.
const REREAD_TIME: Duration = Duration::from_mins(1);

/// How long after its replacement a file may still be opened by a guest that has just looked it up.
const OPENING_TIME: Duration = Duration::from_secs(1);

/// The number of a file's latest readers that are remembered.
const READERS_MAX: usize = 8;

/// The number of a file's changes that are remembered.
const CHANGES_MAX: usize = 8;

/// Maximum number of ancestors that a read clears.
const ANCESTORS_MAX: usize = 64;

/// The number of a directory's suspects up to which those are searched for an inode, rather than all of its entries.
const SEARCHED_MAX: usize = 64;

type Entry = (u64, Box<[u8]>);

/// How long the link has held the news of a change up.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Delay {
    None,
    Stall,
    Outage,
}

/// A file's latest opens for reading.
#[derive(Debug, Clone, Copy)]
pub(super) struct Reads {
    pub time: Instant,
    /// By their IDs in the sandbox, latest first.
    threads: [Pid; READERS_MAX],
}

impl Reads {
    pub fn new(thread: Pid, time: Instant) -> Self {
        let threads = [thread; READERS_MAX];
        Self { time, threads }
    }

    pub fn add(&mut self, thread: Pid, time: Instant) {
        self.time = time;
        if !self.threads.contains(&thread) {
            self.threads.rotate_right(1);
            self.threads[0] = thread;
        }
    }
}

#[derive(Debug, Default)]
pub(super) struct OldVersions {
    has_any: AtomicBool,
    state: Mutex<State, rank::OldVersions>,
    /// When a guest has last begun to receive from home, or to take a lock.
    synchronized: Mutex<Option<Instant>>,
}

#[derive(Debug, Default)]
struct State {
    /// By directory and name, since the new version may be another file. There is one for each change, oldest first: a later one may be a mere
    /// precaution, for which home would refuse nothing.
    suspects: HashMap<u64, HashMap<Box<[u8]>, Vec<Suspect>>>,
    /// The former entries of the files that have lost them.
    replaced: HashMap<u64, Entry>,
    /// The entries with a suspect that is not settled.
    unsettled: HashSet<Entry>,
    is_applying: bool,
}

#[derive(Debug)]
struct Suspect {
    view: u64,
    delay: Delay,
    since: Instant,
    until: Option<Instant>,
    /// The guests at that time. A later job has not read the old version.
    guests: Arc<[Pid]>,
    reads: Option<Reads>,
    /// Whether the file was open for reading and writing, and so may have been read without a request.
    was_open: bool,
    /// Whether the kernel has applied the invalidation. Until then, a read may still give the old version.
    is_settled: bool,
    /// The processes that have read the new version, and their ancestors.
    cleared: HashSet<Pid>,
}

/// A request's effect on the files that it names.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Use {
    Read,
    Overwrite,
}

impl OldVersions {
    /// Records the files among `changes` that guests have `read`, or are updating. Returns whether there are any. Call before the
    /// changes are applied, and then [`applied`](Self::applied).
    pub fn suspect(
        &self,
        server: &FuseServer,
        (changes, delay): (&[Change<'_>], Delay),
        (read, all_read): (impl Fn(u64) -> Option<Reads>, impl Iterator<Item = u64> + Clone),
    ) -> bool {
        // Otherwise these changes would keep the earlier ones unsettled, and a read of the new version would clear no process.
        if self.has_any.load(Ordering::Acquire) {
            self.state.lock().settle(&server.tree.cached());
        }

        let (client, now) = (server.tree.cached(), Instant::now());
        let read = |inode| read(inode).filter(|it| delay == Delay::Outage || now - it.time < SHORT_TIME);
        let is_open = |inode| delay > Delay::None && client.is_being_updated(inode);
        let in_use = |inode| {
            let entry =
                (read(inode).is_some() || is_open(inode)).then(|| client.kernel_cache().entry_of(inode));
            Some((entry??, inode, false))
        };

        let mut changed = Vec::new();
        for change in changes {
            match *change {
                Change::Everything if delay > Delay::None => {
                    changed.extend(all_read.clone().filter_map(in_use))
                }
                Change::Contents { inode } => changed.extend(in_use(inode)),
                Change::Name { directory, name } => {
                    let inode = client.kernel_cache().cached_entry(directory, name);
                    changed.extend(
                        inode
                            .filter(|it| *it != 0)
                            .map(|it| ((directory, name.into()), it, true)),
                    );
                }
                Change::Everything | Change::Attributes { .. } => {}
            }
        }
        let changed = Vec::from_iter(changed.into_iter().map(|it| (is_open(it.1), it)));
        let view = client.view();
        drop(client);
        let guests = (!changed.is_empty()).then(|| Arc::<[Pid]>::from(server.context.guests.lock().pids()));
        let Some(guests) = guests.filter(|guests| !guests.is_empty()) else {
            return false;
        };

        let (mut state, mut is_any_used) = (self.state.lock(), false);
        for (was_open, (entry, inode, is_replaced)) in changed {
            let mut suspect = Suspect {
                view,
                delay,
                since: now,
                until: None,
                guests: Arc::clone(&guests),
                reads: read(inode),
                was_open,
                is_settled: false,
                cleared: HashSet::default(),
            };
            suspect.begin(now);

            let names = state.suspects.entry(entry.0).or_default();
            let suspects = names.entry(entry.1.clone()).or_default();
            suspects.retain(Suspect::is_used);
            if suspects.len() == CHANGES_MAX {
                suspects.remove(CHANGES_MAX / 2);
            }
            suspects.push(suspect);
            is_any_used |= suspects.iter().any(Suspect::is_used);

            state.replaced.extend(is_replaced.then(|| (inode, entry.clone())));
            state.unsettled.insert(entry);
        }
        state.is_applying = true;
        self.has_any.store(true, Ordering::Release);
        is_any_used
    }

    /// Records that the client has the changes. The kernel may still be applying them.
    pub fn applied(&self, server: &FuseServer) {
        if self.has_any.load(Ordering::Acquire) {
            let mut state = self.state.lock();
            state.is_applying = false;
            state.settle(&server.tree.cached());
        }
    }

    pub fn note_synchronization(&self) {
        *self.synchronized.lock() = Some(Instant::now());
    }

    /// Returns whether a request for `inode` has to be [examined](Self::examine).
    pub fn concerns(&self, server: &FuseServer, inode: u64) -> bool {
        self.has_any.load(Ordering::Acquire) && self.state.lock().find(&server.tree.cached(), inode).is_some()
    }

    /// Records a request by thread `tid` of `job`. Returns the view that it must have, if it overwrites a file whose old version it may know.
    pub fn examine(
        &self,
        server: &FuseServer,
        request: &Request<'_>,
        (tid, job): (Pid, Pid),
    ) -> Option<FormerView> {
        if matches!(request.opcode, Opcode::SetLock | Opcode::SetLockWait) {
            self.note_synchronization();
            // The guest coordinates with the other writers of its open files.
            self.retain(|suspect| suspect.reads.is_some() || !suspect.was_open);
        }
        let how = self.has_any.load(Ordering::Acquire).then(|| use_of(request))??;

        let (mut state, inode) = (self.state.lock(), request.header.inode);
        let client = server.tree.cached();
        state.settle(&client);
        let is_replaced = state.replaced.contains_key(&inode) && state.present(&client, inode).is_none();
        let entries = names_of(request).or_else(|| match how {
            Use::Read => Some(vec![state.find(&client, inode)?]),
            // A write to the former file destroys nothing.
            Use::Overwrite => Some(vec![state.present(&client, inode)?]),
        })?;
        drop(client);

        let mut overwritten = Vec::new();
        for entry in entries {
            let names = state.suspects.get_mut(&entry.0);
            let Some(suspects) = names.and_then(|names| names.get_mut(&entry.1)) else {
                continue;
            };
            let is_the_jobs = |suspect: &&mut Suspect| suspect.guests.contains(&job);
            if how == Use::Overwrite {
                // Either the job ends now, or the file is its own from here on.
                overwritten.extend(suspects.extract_if(.., |it| is_the_jobs(&it)));
                continue;
            }

            for suspect in suspects.iter_mut().filter(is_the_jobs) {
                match is_replaced || !suspect.is_settled {
                    true => suspect.add_reader(request.header.pid),
                    false => suspect.clear(process_of(tid)?),
                }
            }
        }
        drop(state);

        let synchronized = *self.synchronized.lock();
        overwritten
            .retain(|it| process_of(tid).is_some_and(|process| it.includes(server, process, synchronized)));
        Some(FormerView {
            number: overwritten.iter().map(|it| it.view).min()?,
            is_late: overwritten.iter().any(|it| it.delay == Delay::Outage),
        })
    }

    /// Forgets what has expired, and what only ended jobs have read. Call once per second while home is in contact.
    pub fn tick(&self, server: &FuseServer) {
        if self.has_any.load(Ordering::Acquire) {
            let (guests, now) = (
                HashSet::from_iter(server.context.guests.lock().pids()),
                Instant::now(),
            );
            self.retain(|it| {
                it.until.is_none_or(|until| now < until) && it.guests.iter().any(|pid| guests.contains(pid))
            });
        }
    }

    fn retain(&self, stays: impl Fn(&Suspect) -> bool) {
        if !self.has_any.load(Ordering::Acquire) {
            return;
        }

        let State {
            suspects, replaced, ..
        } = &mut *self.state.lock();
        suspects.retain(|_, names| {
            names.retain(|_, suspects| {
                suspects.retain(&stays);
                !suspects.is_empty()
            });
            !names.is_empty()
        });
        replaced
            .retain(|_, (directory, name)| suspects.get(directory).is_some_and(|it| it.contains_key(name)));
        self.has_any.store(!suspects.is_empty(), Ordering::Release);
    }
}

impl State {
    fn settle(&mut self, client: &Client) {
        if self.is_applying || client.is_invalidating() {
            return;
        }

        for (directory, name) in self.unsettled.drain() {
            let suspects = self.suspects.get_mut(&directory).and_then(|it| it.get_mut(&name));
            suspects.into_iter().flatten().for_each(|it| it.is_settled = true);
        }
    }

    /// Returns the suspect entry that `inode` has, or has lost.
    fn find(&self, client: &Client, inode: u64) -> Option<Entry> {
        self.present(client, inode)
            .or_else(|| self.replaced.get(&inode).cloned())
    }

    fn present(&self, client: &Client, inode: u64) -> Option<Entry> {
        let cache = client.kernel_cache();
        cache.parents(inode).into_iter().find_map(|directory| {
            let names = self.suspects.get(&directory)?;
            let leads_to_inode = |name: &&[u8]| cache.cached_entry(directory, name) == Some(inode);
            match names.len() {
                ..=SEARCHED_MAX => Some((
                    directory,
                    names.keys().map(|it| &**it).find(leads_to_inode)?.into(),
                )),
                _ => cache.entry_of(inode).filter(|(_, name)| names.contains_key(name)),
            }
        })
    }
}

impl Suspect {
    fn is_used(&self) -> bool {
        self.reads.is_some() || self.was_open
    }

    /// Starts the time for which the file stays suspect.
    fn begin(&mut self, now: Instant) {
        self.until = match self.is_used() {
            true => (self.delay != Delay::Outage).then(|| now + SHORT_TIME),
            false => Some(now + OPENING_TIME),
        };
    }

    fn add_reader(&mut self, thread: Pid) {
        let now = Instant::now();
        self.reads.get_or_insert(Reads::new(thread, now)).add(thread, now);
        self.begin(now);
    }

    fn clear(&mut self, process: Pid) {
        if self.is_used() && !self.cleared.contains(&process) {
            let lineage = std::iter::successors(Some(process), |pid| proc::parent(*pid));
            self.cleared.extend(lineage.take(ANCESTORS_MAX));
            self.until.get_or_insert_with(|| Instant::now() + REREAD_TIME);
        }
    }

    /// Returns whether `process` may know only the old version. Guests were last `synchronized` with home at that time.
    fn includes(&self, server: &FuseServer, process: Pid, synchronized: Option<Instant>) -> bool {
        if !self.is_used() || self.cleared.contains(&process) {
            return false;
        }
        if self.delay > Delay::None {
            return self.cleared.is_empty()
                || proc::age_of(process).is_none_or(|age| age >= self.since.elapsed());
        }

        let is_its_thread = |inner| {
            let thread = server.context.guests.find_inner(inner);
            thread.and_then(|it| process_of(it.tid)) == Some(process)
        };
        (self.reads)
            .is_some_and(|it| synchronized < Some(it.time) && it.threads.into_iter().any(is_its_thread))
    }
}

fn process_of(tid: Pid) -> Option<Pid> {
    proc::Status::of(tid).ok()?.number("Tgid")
}

/// Returns whether an `open` with these `flags` lets the guest see the file's contents.
pub(super) fn reads(flags: u32) -> bool {
    flags as i32 & libc::O_ACCMODE != libc::O_WRONLY && flags as i32 & libc::O_TRUNC == 0
}

fn use_of(request: &Request<'_>) -> Option<Use> {
    let overwrites = match request.opcode {
        // Both records begin with the flags.
        Opcode::Open if reads(request.record().ok()?) => return Some(Use::Read),
        Opcode::Read => return Some(Use::Read),
        Opcode::Open | Opcode::Create => request.record::<i32>().ok()? & libc::O_TRUNC != 0,
        Opcode::Write => request.record::<WriteRequest>().ok()?.flags as i32 & libc::O_APPEND == 0,
        Opcode::SetAttributes => request.record::<SetAttributesRequest>().ok()?.valid & set_flag::SIZE != 0,
        opcode => matches!(opcode, Opcode::Unlink | Opcode::Rename | Opcode::Rename2),
    };
    overwrites.then_some(Use::Overwrite)
}

/// Returns the directory entries of a request that goes by name.
fn names_of(request: &Request<'_>) -> Option<Vec<Entry>> {
    let inode = request.header.inode;
    let (record_bytes, directories) = match request.opcode {
        Opcode::Unlink => (0, vec![inode]),
        Opcode::Create => (size_of::<CreateRequest>(), vec![inode]),
        // Both records begin with the new directory.
        Opcode::Rename => (size_of::<RenameRequest>(), vec![inode, request.record().ok()?]),
        Opcode::Rename2 => (size_of::<Rename2Request>(), vec![inode, request.record().ok()?]),
        _ => return None,
    };
    let names = request.body().get(record_bytes..)?.split(|byte| *byte == 0);
    Some(directories.into_iter().zip(names.map(Box::from)).collect())
}
