//! Keeps a change that the link has delayed from destroying another process's work. A formatter must not overwrite what the user has
//! saved in the meantime.
//!
//! One rule covers deferred requests, buffered writes and the requests for which a guest waits. None may overwrite, replace or remove a file
//! whose contents or name another process has changed, if the request's [view](afield_link::deferred::Delegation::View) lacks that change and
//!
//! * the change or the request is over a second old; or
//! * a repository tracks the file. Two processes often rewrite a cache at the same moment, but not a source.
//!
//! The node gives a request a former view if its guest has read the file before the change, and not since.
//!
//! So that logs can be shared and rotated, the rule does not apply to appends, to writes at or beyond the end, or to open files that were
//! only renamed or removed. Nor does it apply to writes under a lock on the file or under git's `NAME.lock`, to git's drafts of messages, to stores to a mapping, or to untracked compiled files. Inherited
//! descriptors do not pass through here. Where events are lost or missing, the file's ctime decides.

use std::collections::BTreeSet;
use std::ffi::{CStr, CString};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::{Duration, SystemTime};

use afield_abi::fuse::{
    AllocateRequest, CopyRangeRequest, CreateRequest, LockRequest, OPEN_ASYNC, Opcode, OpenRequest,
    Rename2Request, SetAttributesRequest, WriteRequest, set_flag, write_flag,
};
use afield_link::areas::Area;
use afield_link::deferred::is_deferred;
use afield_linux::{Pid, Timer};
use afield_sync::Mutex;
use rustix::fs::{OFlags, Statx};

use super::decode::RequestCursor;
use super::disclosure::is_compiled;
use super::inodes::{Inode, InodeIdentity};
use super::retries::Retries;
use super::{Tree, bytecode, own_changes};
use crate::coherence::{ForeignChange, Missed, Subscription};

/// The age from which a request or a change is late.
pub(super) const DELAY_MAX: Timer = Timer::new("late-changes", Duration::from_secs(1), Duration::ZERO);

/// Why a request is refused.
#[derive(Debug)]
pub(super) enum Verdict {
    /// Its job must end. The text describes the collision, and the path names the file that another process has saved.
    Collision(String, Option<PathBuf>),
    /// It opens a file that has lost the name by which the guest has found it.
    Moved,
}

#[derive(Debug)]
pub(super) struct LateChanges {
    tree: Arc<Tree>,
    /// The node's latest [clock](afield_link::deferred::Delegation::Clock).
    made_at_ns: AtomicU64,
    /// The latest one that has arrived in time.
    contact_ns: AtomicU64,
    /// The inode and handle of each open file through which a guest holds a lock.
    locked: Mutex<BTreeSet<(u64, u64)>>,
    /// The last file that was sought in its repository, and the result. Two writers of one file would otherwise cause a search each time.
    tracked: Mutex<(PathBuf, bool)>,
    pub(super) retries: Retries,
    /// The files over which jobs were ended.
    pub(super) collided: Mutex<BTreeSet<PathBuf>>,
}

/// The data that a request may destroy.
enum Target<'a> {
    /// An open file's data from this offset on.
    Data(u64, u64),
    /// The file with this name.
    Entry(u64, &'a CStr),
    /// The same, but only the name.
    Source(u64, &'a CStr),
    /// The file that the guest opens with these flags.
    Opened(OFlags),
}

/// One request's examination.
struct Trial<'a> {
    late: &'a LateChanges,
    tree: &'a Tree,
    session: &'a Subscription,
    is_late: bool,
}

impl LateChanges {
    pub(super) fn new(tree: &Arc<Tree>) -> Self {
        Self {
            tree: Arc::clone(tree),
            made_at_ns: AtomicU64::new(u64::MAX),
            contact_ns: AtomicU64::new(0),
            locked: Mutex::default(),
            tracked: Mutex::default(),
            retries: Retries::new(tree),
            collided: Mutex::default(),
        }
    }

    /// Records when the node's guests have made the following requests.
    pub(super) fn set_time(&self, time_ns: u64) {
        self.made_at_ns.store(time_ns, Ordering::Relaxed);
        if !self.is_late() {
            self.contact_ns.store(time_ns, Ordering::Relaxed);
        }
    }

    fn is_late(&self) -> bool {
        let then = SystemTime::UNIX_EPOCH + Duration::from_nanos(self.made_at_ns.load(Ordering::Relaxed));
        then.elapsed().is_ok_and(|age| age > DELAY_MAX.get())
    }

    /// Follows the locks. Call for each request that has succeeded, or waits for a lock.
    pub(super) fn note(&self, opcode: Opcode, mut request: RequestCursor<'_>) -> Option<()> {
        let (handle, is_locked) = match opcode {
            Opcode::SetLock | Opcode::SetLockWait => {
                let LockRequest { handle, lock, .. } = request.record().ok()?;
                let is_locked = lock.kind as i32 != libc::F_UNLCK;
                // Other ranges may stay locked.
                (is_locked || lock.start == 0).then_some((handle, is_locked))?
            }
            Opcode::Release => (request.record().ok()?, false),
            _ => return None,
        };

        match is_locked {
            true => self.locked.lock().insert((request.header.inode, handle)),
            false => self.locked.lock().remove(&(request.header.inode, handle)),
        };
        Some(())
    }

    pub(super) fn judge(
        &self,
        session: &Subscription,
        opcode: Opcode,
        request: RequestCursor<'_>,
    ) -> Option<Verdict> {
        let (header, is_late) = (request.header, self.is_late());
        let is_retry = self.retries.take(opcode, &request).is_some();
        let targets = targets(opcode, request)?;
        // Another thread reads the events as they come. Doing so for each write and each read-only open would cost more than those.
        let is_frequent = match &targets {
            [Some(Target::Opened(flags)), _] => !flags.intersects(OFlags::ACCMODE | OFlags::TRUNC),
            [target, _] => matches!(target, Some(Target::Data(..))),
        };
        if !session.has_missed(is_late || !is_frequent) && !is_late {
            return None;
        }

        let trial = Trial {
            late: self,
            tree: &self.tree,
            session,
            is_late,
        };
        targets.into_iter().flatten().find_map(|target| match target {
            Target::Data(inode, offset) => trial.data(inode, offset),
            Target::Entry(directory, name) => trial.entry((directory, name), true),
            Target::Source(directory, name) => trial.entry((directory, name), false),
            Target::Opened(flags) => {
                let verdict = trial.open(header.inode, flags, is_deferred(&header));
                verdict.filter(|it| !is_retry || !matches!(it, Verdict::Moved))
            }
        })
    }

    fn is_tracked(&self, path: PathBuf) -> bool {
        if let (known, is_tracked) = &*self.tracked.lock()
            && *known == path
        {
            return *is_tracked;
        }

        let owner = self.tree.inodes.owner.get().and_then(Weak::upgrade);
        let is_tracked = owner.is_some_and(|owner| owner.is_tracked(&path));
        *self.tracked.lock() = (path, is_tracked);
        is_tracked
    }
}

/// Returns `None` for a request that destroys nothing, or is malformed.
fn targets(opcode: Opcode, mut request: RequestCursor<'_>) -> Option<[Option<Target<'_>>; 2]> {
    let header = request.header;
    let target = match opcode {
        Opcode::Write => {
            let write: WriteRequest = request.record().ok()?;
            let is_exempt = write.flags & libc::O_APPEND as u32 != 0
                || write.write_flags & (write_flag::CACHE | write_flag::RETAINED | write_flag::SPILL) != 0;
            (!is_exempt && write.size > 0).then_some(Target::Data(header.inode, write.offset))?
        }
        Opcode::SetAttributes => {
            let set: SetAttributesRequest = request.record().ok()?;
            match set.valid & (set_flag::SIZE | set_flag::MODIFY_TIME | set_flag::MODIFY_TIME_NOW) {
                valid if valid & set_flag::SIZE != 0 => Target::Data(header.inode, set.size),
                // An old time would hide the other process's change from make.
                set_flag::MODIFY_TIME => Target::Data(header.inode, 0),
                _ => return None,
            }
        }
        Opcode::Allocate => {
            let AllocateRequest { mode, offset, .. } = request.record().ok()?;
            (mode & !libc::FALLOC_FL_KEEP_SIZE as u32 != 0).then_some(Target::Data(header.inode, offset))?
        }
        Opcode::CopyRange | Opcode::CopyRange64 => {
            let copy: CopyRangeRequest = request.record().ok()?;
            Target::Data(copy.inode_out, copy.offset_out)
        }
        Opcode::Open => {
            let open: OpenRequest = request.record().ok()?;
            let truncates = open.flags & libc::O_TRUNC as u32 != 0;
            let is_awaited =
                header.pid != Pid::NONE && open.open_flags & OPEN_ASYNC == 0 && !is_deferred(&header);
            (truncates || is_awaited).then_some(Target::Opened(OFlags::from_bits_retain(open.flags)))?
        }
        Opcode::Create => {
            let flags = OFlags::from_bits_retain(request.record::<CreateRequest>().ok()?.flags);
            // The node has taken the file for empty.
            let writes_blindly = is_deferred(&header) && !flags.contains(OFlags::APPEND);
            let overwrites =
                !flags.contains(OFlags::EXCL) && (flags.contains(OFlags::TRUNC) || writes_blindly);
            overwrites.then_some(Target::Entry(header.inode, request.name().ok()?))?
        }
        Opcode::Unlink => Target::Entry(header.inode, request.name().ok()?),
        Opcode::Rename | Opcode::Rename2 => {
            let keeps = |rename: Rename2Request| rename.flags & libc::RENAME_NOREPLACE != 0;
            let replaces = opcode == Opcode::Rename || !request.clone().record().is_ok_and(keeps);
            let [(from, old), (to, new)] = request.changed_names()[..] else {
                return None;
            };
            return Some([
                Some(Target::Source(from, old)),
                replaces.then_some(Target::Entry(to, new)),
            ]);
        }
        _ => return None,
    };
    Some([Some(target), None])
}

impl Trial<'_> {
    fn data(&self, id: u64, offset: u64) -> Option<Verdict> {
        let inode = self.tree.inodes.get(id).ok()?;
        let status = self.tree.stat(&inode).ok().filter(|it| offset < it.stx_size)?;
        let is_locked = self
            .late
            .locked
            .lock()
            .range((id, 0)..=(id, u64::MAX))
            .next()
            .is_some();
        if is_locked || inode.is_directory() {
            return None;
        }

        let missed = self.session.missed(&ForeignChange::Data(id));
        let missed = missed.or_else(|| self.unreported(&inode, &status))?;
        self.collision(missed, (inode.parent()?, &inode.name()?))
    }

    /// Judges a request that takes a name from its file, and `destroys` that or only moves it.
    fn entry(&self, (directory, name): (u64, &CStr), destroys: bool) -> Option<Verdict> {
        let status = self.status((directory, name))?;
        // A symbolic link has a size too, and a directory is replaced only if it is empty.
        if status.stx_size == 0 || u32::from(status.stx_mode) & libc::S_IFMT == libc::S_IFDIR {
            return None;
        }

        // A job that makes a backup may remove it next, but one that rotates its log keeps the lines of others.
        let known = self.tree.inodes.find(&InodeIdentity::of(&status));
        if !destroys && known.as_ref().is_some_and(|it| it.own_changes.has_appended()) {
            return None;
        }

        let missed = (self
            .session
            .missed(&ForeignChange::Name(directory, name.to_bytes().into())))
        .or_else(|| self.session.missed(&ForeignChange::Data(known.as_ref()?.id)))
        .or_else(|| self.unreported(&*self.tree.inodes.get(directory).ok()?, &status))?;
        self.collision(missed, (directory, name))
    }

    fn open(&self, id: u64, flags: OFlags, is_deferred: bool) -> Option<Verdict> {
        let inode = self.tree.inodes.get(id).ok()?;
        let (directory, name) = (inode.parent()?, inode.name()?);
        if flags.contains(OFlags::TRUNC)
            && let Some(collision) = self.entry((directory, &name), true).or_else(|| self.data(id, 0))
        {
            return Some(collision);
        }

        let renamed = ForeignChange::Name(directory, name.to_bytes().into());
        let missed = [renamed, ForeignChange::Names(directory), ForeignChange::Unknown];
        let missed = missed.iter().find_map(|change| self.session.missed(change))?;
        let (named, opened) = (self.status((directory, &name)), self.tree.stat(&inode).ok());
        if named
            .zip(opened)
            .is_some_and(|(named, opened)| InodeIdentity::of(&named) == InodeIdentity::of(&opened))
        {
            return None;
        }

        // A job must not write to a file that has been put aside, nor lose its results with one that was removed.
        let is_put_aside = opened.is_some_and(|it| it.stx_nlink > 0);
        let collision = self.collision(missed, (directory, &name));
        match is_deferred {
            false if flags.intersects(OFlags::ACCMODE) && (named.is_none() || is_put_aside) => {
                Some(Verdict::Moved)
            }
            false => collision.map(|_| Verdict::Moved),
            // A free name is [made again](super::open).
            true if named.is_some() && is_put_aside => collision.or_else(|| {
                Some(describe(
                    self.tree.shown_path(directory, Some(&name)),
                    "at the same time",
                ))
            }),
            true => collision,
        }
    }

    fn status(&self, (directory, name): (u64, &CStr)) -> Option<Statx> {
        let directory = self.tree.descriptor(directory).ok()?;
        self.tree.layers().stat_entry(&directory.entry(name)).ok()
    }

    /// Infers a change to a file from its `status`, if the events of `watched`, which is that file or its directory, are incomplete.
    fn unreported(&self, watched: &Inode, status: &Statx) -> Option<Missed> {
        let lost = [ForeignChange::Names(watched.id), ForeignChange::Unknown];
        let (missed, since_ns) = match lost.iter().find_map(|change| self.session.missed(change)) {
            Some(Missed::Unread) => (Missed::Unread, 0),
            Some(missed) => (missed, self.late.contact_ns.load(Ordering::Relaxed)),
            // The files that the kernel generates have no blocks, and ever new times.
            None if self.is_late
                && status.stx_blocks > 0
                && watched.mark().is_none_or(|it| !it.is_alive()) =>
            {
                (
                    Missed::Unseen(Duration::ZERO),
                    self.late.made_at_ns.load(Ordering::Relaxed),
                )
            }
            None => return None,
        };

        let is_recent = own_changes::change_time(status) >= Duration::from_nanos(since_ns);
        (is_recent && !own_changes::is_latest(self.tree, status)).then_some(missed)
    }

    /// Returns whether an entry is git's own, and git does not rely on the version that the request has `missed`.
    fn is_settled_by_git(&self, missed: Missed, path: &Path, (directory, name): (u64, &CStr)) -> bool {
        const SUFFIX: &[u8] = b".lock";
        let bytes = name.to_bytes();
        // git has waited for the lock, and has then checked what it had read before.
        let is_locked = || {
            let lock = CString::new([bytes, SUFFIX].concat());
            bytes.ends_with(SUFFIX) || lock.is_ok_and(|lock| self.status((directory, &lock)).is_some())
        };
        // Each command recreates these without a lock.
        let is_scratch = bytes.ends_with(b"_EDITMSG") || bytes == b"FETCH_HEAD";
        // Each command reads the state that it needs, whatever an earlier one has read. Users edit only the configuration.
        let is_read_again = matches!(missed, Missed::Unread) && !bytes.starts_with(b"config");

        let area = path.parent().and_then(Area::of);
        area.is_some_and(|area| area != Area::Files) && (is_scratch || is_read_again || is_locked())
    }

    /// Returns the collision with a change that the request has `missed`, unless the two are as good as simultaneous.
    fn collision(&self, missed: Missed, (directory, name): (u64, &CStr)) -> Option<Verdict> {
        let is_late = self.is_late || matches!(missed, Missed::Unseen(age) if age > DELAY_MAX.get());
        let path = self.tree.shown_path(directory, Some(name));
        let is_at_stake = match is_late {
            true => !is_compiled(&path) || self.late.is_tracked(path.clone()),
            false => self.late.is_tracked(path.clone()),
        };
        if bytecode::is_cache(self.tree, directory)
            || !is_at_stake
            || self.is_settled_by_git(missed, &path, (directory, name))
        {
            return None;
        }

        let when = match missed {
            Missed::Unread => "since the job has read it",
            Missed::Unseen(_) if is_late => "while the job's change was delayed",
            Missed::Unseen(_) => "at the same time",
        };
        Some(describe(path, when))
    }
}

fn describe(path: PathBuf, when: &str) -> Verdict {
    let text = format!("cannot change {path:?}: another process has changed it {when}");
    Verdict::Collision(text, Some(path))
}
