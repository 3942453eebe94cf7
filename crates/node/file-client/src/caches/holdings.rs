//! Begins and ends the [holdings](Holding) of the files and directories that guests hold or have created, and of the other
//! directories in which home expects a creation to succeed.
//!
//! A job holds the directories that home gives it, what it creates in them, and the older files there that it writes. A build step holds what it creates. A holding
//! ends when home reports another process's change to the inode, and all end at a recall.

use std::time::{Duration, Instant};

use afield_abi::fuse::{Attributes, Opcode, SetAttributesRequest, set_flag};
use afield_fuse_device::tables::{HashMap, HashSet};
use afield_link::areas::{Area, is_metadata};
use afield_link::post_op::{
    AREA, AWAITS_INDEX, DEFERRABLE, EMPTY, ENTRIES_WATCHED, HELD, PostOpAttributes, field,
};
use afield_link::sharing::ALIAS_PREFIX;
use afield_linux::{Limit, Pid, Timer};

use super::Caches;
use super::touched::Modifications;
use crate::inodes::holding::{Held, Holder, Holding, HoldingEvent};
use crate::inodes::{InodeEvent, Validity};
use crate::request::Request;

/// Duration of a lease to use space on a file system without waiting for home. Each creation renews it, as long as home
/// reports ample free space.
const LEASE_DURATION: Timer = Timer::new("space-leases", Duration::from_secs(2), Duration::ZERO);

/// How long after the end of its lease a holding is still used, for requests that need no space.
const HOLDING_DURATION: Timer = Timer::new("holdings", Duration::from_secs(30), Duration::from_secs(1));

/// Maximum total number of inodes and names. All holdings end on overflow.
const HELD_MAX: Limit = Limit::new(1 << 20, 12);

/// The longest file name that every file system accepts.
const NAME_BYTES_MAX: usize = 143;

/// The possible holders of what a request creates.
#[derive(Debug, Clone, Copy)]
pub struct Creator {
    pub job: Pid,
    pub step: Option<Pid>,
}

/// The state that all holdings share.
#[derive(Debug, Default)]
pub struct Holdings {
    /// By origin, the time until which guests may use space without waiting for home.
    leases: HashMap<u64, Instant>,
    /// The same by [mount](Held::mount), for all that jobs hold there.
    mount_leases: HashMap<u8, Instant>,
    /// The pairs of origins between which a link or a rename has succeeded, the lower first.
    joined: HashSet<[u64; 2]>,
    /// Whether any holding may have a [`Holder::Job`].
    has_delegations: bool,
    /// The logical time of the last recall. Home has taken back what it gives in reply to an earlier request.
    recalled_at: u64,
    /// Whether the last reply has overtaken other frames, which may include the end of a lease.
    pub is_out_of_order: bool,
}

impl Caches {
    /// Returns the holding of `inode`, however long ago guests have used it.
    pub fn holding(&self, inode: u64) -> Option<Held<'_>> {
        self.inodes.get(inode).held()
    }

    /// Returns the holding of `inode`, unless it has expired.
    pub fn recent(&self, inode: u64, now: Instant) -> Option<Held<'_>> {
        let held = self.holding(inode)?;
        (now < self.lease_end(held)? + HOLDING_DURATION.get()).then_some(held)
    }

    /// Returns the holding of `inode` if guests may use space on its file system.
    pub fn leased(&self, inode: u64, now: Instant) -> Option<Held<'_>> {
        let held = self.holding(inode)?;
        (now < self.lease_end(held)?).then_some(held)
    }

    fn lease_end(&self, held: Held<'_>) -> Option<Instant> {
        let mount = || self.holding(held.origin).filter(Held::is_delegated)?.mount();
        let shared = || {
            self.holdings
                .mount_leases
                .get(&mount().filter(|_| held.is_delegated())?)
        };
        self.holdings.leases.get(&held.origin).max(shared()).copied()
    }

    /// Begins or renews the lease of `origin`, and of its mount.
    fn lease(&mut self, origin: u64, now: Instant) {
        let (end, mount) = (
            now + LEASE_DURATION.get(),
            self.holding(origin).and_then(|it| it.mount()),
        );
        self.holdings.leases.insert(origin, end);
        self.holdings.mount_leases.extend(mount.map(|mount| (mount, end)));
    }

    /// Returns the area of a held inode. Any other counts as one of a checkout's files.
    pub fn area(&self, inode: u64) -> Area {
        self.holding(inode).map_or(Area::Files, |it| it.area)
    }

    /// Returns the holding of `inode` if `holder` has that.
    pub fn own(&self, inode: u64, holder: Holder, now: Instant) -> Option<Held<'_>> {
        self.recent(inode, now).filter(|it| it.holder == Some(holder))
    }

    /// Returns the role in which `creator` changes `inode`, or the entries of that directory.
    pub fn role(&self, inode: u64, creator: Creator) -> Holder {
        match self.holds(inode, creator.job) {
            true => Holder::Job(creator.job),
            false => creator.step.map_or(Holder::Nobody, Holder::Step),
        }
    }

    /// Returns whether `job` holds `inode`, however long ago it has used it.
    pub fn holds(&self, inode: u64, job: Pid) -> bool {
        self.job_of(inode) == Some(job)
    }

    /// Returns the job that holds `inode`.
    pub fn job_of(&self, inode: u64) -> Option<Pid> {
        match self.holding(inode)?.holder? {
            Holder::Job(job) => Some(job),
            _ => None,
        }
    }

    /// Returns the [origin](Holding::origin) that `directory` has, or gets when a job begins to hold it.
    pub fn origin(&self, directory: u64) -> u64 {
        self.holding(directory).map_or(directory, |it| it.origin)
    }

    /// Begins the holding of an inode that a guest has created in `parent`. A directory must still be empty.
    pub fn hold_new(
        &mut self,
        (parent, name): (u64, &[u8]),
        inode: u64,
        holder: Holder,
        attributes: &Attributes,
    ) {
        let flags = self.holding(parent).map_or(0, |it| it.flags);
        let area = match (holder, attributes.mode & libc::S_IFMT) {
            (Holder::Job(_), libc::S_IFDIR) => self.area(parent).child(name),
            _ => Some(self.area(parent)),
        };
        let mut holding = Holding::new(Some(area.map_or(Holder::Nobody, |_| holder)), self.origin(parent));
        (holding.is_new, holding.area) = (true, area.unwrap_or_default());
        holding.awaits_index = self.holding(parent).is_some_and(|it| it.awaits_index);
        self.begin_holding(inode, holding, attributes);
        self.update_holding(inode, HoldingEvent::Flags(flags));
    }

    /// Begins the holding of an older file in `parent`, which `holder` holds. Its extended attributes are unknown.
    pub fn adopt(&mut self, (parent, inode): (u64, u64), holder: Holder, attributes: &Attributes) {
        let mut holding = Holding::new(Some(holder), self.origin(parent));
        holding.area = self.area(parent);
        holding.keeps_dates = self.holding(parent).is_some_and(|it| it.keeps_dates);
        self.begin_holding(inode, holding, attributes);
    }

    fn begin_holding(&mut self, inode: u64, holding: Box<Holding>, attributes: &Attributes) {
        self.limit_holdings();
        self.holdings.has_delegations |= matches!(holding.holder, Some(Holder::Job(_)));
        self.inodes.apply(inode, InodeEvent::Held(holding, attributes));
    }

    /// Applies `event` to the holding of `inode`, if there is one.
    pub fn update_holding(&mut self, inode: u64, event: HoldingEvent<'_>) {
        if matches!(event, HoldingEvent::Added(_) | HoldingEvent::Doubted(_)) {
            self.limit_holdings();
        }
        self.inodes.apply(inode, InodeEvent::Holding(event));
    }

    pub fn end_holding(&mut self, inode: u64) {
        self.inodes.apply(inode, InodeEvent::Released);
    }

    fn origins(&self, inodes: [u64; 2]) -> Option<[u64; 2]> {
        let (one, other) = (self.holding(inodes[0])?.origin, self.holding(inodes[1])?.origin);
        Some([one.min(other), one.max(other)])
    }

    /// Returns whether two inodes are known to be on one mount.
    pub fn is_one_mount(&self, inodes: [u64; 2]) -> bool {
        let [one, other] = inodes.map(|inode| self.holding(inode).filter(Held::is_delegated)?.mount());
        let is_joined = |pair: [u64; 2]| pair[0] == pair[1] || self.holdings.joined.contains(&pair);
        one.is_some() && one == other || self.origins(inodes).is_some_and(is_joined)
    }

    /// Records that home has linked or moved a file from one of these inodes to the other.
    pub fn join(&mut self, inodes: [u64; 2]) {
        self.limit_holdings();
        let pair = self.origins(inodes).filter(|pair| pair[0] != pair[1]);
        self.holdings.joined.extend(pair);
    }

    pub(super) fn end_holdings(&mut self) {
        let all = &mut self.holdings;
        (all.leases, all.mount_leases, all.joined, all.has_delegations) = Default::default();
        self.inodes.apply_to_all(&InodeEvent::Released);
    }

    fn limit_holdings(&mut self) {
        let Holdings { leases, joined, .. } = &self.holdings;
        if self.inodes.usage().held + leases.len() + joined.len() >= HELD_MAX.get() {
            self.end_holdings();
        }
    }

    /// Gives everything up, including what home gives in reply to the requests so far.
    pub fn recall(&mut self) {
        self.holdings.recalled_at = self.changes;
        self.end_holdings();
    }

    /// Returns whether a request may move held directories out of the tree that the user has named.
    fn may_leave_tree(&self, touched: &Modifications) -> bool {
        let is_inside = |(directory, name): &(u64, Box<[u8]>)| {
            self.job_of(*directory).is_some() && self.area(*directory) == Area::Files && !is_metadata(name)
        };
        // An inode's type outlasts its other attributes.
        let is_file = |inode| {
            let last = self.inodes.get(inode).attributes(Validity::Stale, None);
            last.is_some_and(|it| !matches!(it.mode & libc::S_IFMT, 0 | libc::S_IFDIR))
        };
        let is_rename = touched.names().len() == 2;
        self.holdings.has_delegations
            && is_rename
            && !touched.names().iter().all(is_inside)
            && !touched.targets().all(is_file)
    }

    /// Ends the holdings that a request may change whose outcome the guest waits for. Call when it is sent.
    pub fn sent(&mut self, request: &Request<'_>, touched: &Modifications) {
        use Opcode::*;
        if touched.is_all() || self.may_leave_tree(touched) {
            self.recall();
        }
        for (directory, name) in touched.names() {
            self.update_holding(*directory, HoldingEvent::Doubted(name));
        }

        let rights = set_flag::MODE | set_flag::UID | set_flag::GID;
        // Programs try `rmdir` before they empty a directory, so that counts only if it succeeds. They also try to
        // rename another over it.
        let is_held = |inode| {
            self.holding(inode)
                .is_some_and(|it| it.is_delegated() && it.kind() == libc::S_IFDIR)
        };
        let is_harmless = match request.opcode {
            Rename => touched.inodes().all(is_held),
            SetAttributes => request
                .record()
                .is_ok_and(|set: SetAttributesRequest| set.valid & rights == 0),
            opcode => matches!(
                opcode,
                Open | Write | Allocate | CopyRange | CopyRange64 | Link | RemoveDirectory
            ),
        };
        if !is_harmless {
            touched.targets().for_each(|inode| self.end_holding(inode));
        }
    }

    /// Handles home's reply to a request for `name` in `directory`, for which the guest has waited, and which was sent at the logical time
    /// `sent_at`. `fresh` holds those of the attributes in `all` that no concurrent request has made stale.
    pub fn replied(
        &mut self,
        (opcode, directory, creator): (Opcode, u64, Option<Creator>),
        name: &[u8],
        (all, fresh): (&[PostOpAttributes], &[&PostOpAttributes]),
        names: Vec<Box<[u8]>>,
        (sent_at, now): (u64, Instant),
    ) {
        let creator = creator.filter(|_| sent_at >= self.holdings.recalled_at);
        let given = fresh.iter().find(|after| after.flags & HELD != 0);
        if let Some((given, Creator { job, .. })) = given.zip(creator.filter(|it| it.job != Pid::NONE)) {
            self.hold(given, &names, job, now);
        }

        use Opcode::{Create, Link, MakeDirectory, SymbolicLink};
        if let Some(parent) = all.iter().find(|after| after.inode == directory)
            && matches!(opcode, Create | MakeDirectory | SymbolicLink | Link)
        {
            self.update_lease(parent, now);
        }

        let holder = creator.map(|creator| self.role(directory, creator));
        let Some((new, holder)) = fresh.iter().find(|after| after.inode != directory).zip(holder) else {
            return;
        };
        if opcode == MakeDirectory {
            self.update_holding(directory, HoldingEvent::Subdirectory);
        }
        match opcode {
            // A file that is not empty was there before.
            Create if new.attributes.size == 0 => {
                self.hold_new((directory, name), new.inode, holder, &new.attributes)
            }
            Link => self.join([directory, new.inode]),
            SymbolicLink => self.hold_new((directory, name), new.inode, holder, &new.attributes),
            MakeDirectory if new.flags & HELD != 0 => self.update_holding(new.inode, HoldingEvent::Made),
            MakeDirectory if is_usable(new) => {
                self.hold_new((directory, name), new.inode, holder, &new.attributes);
                self.update_lease(new, now);
            }
            _ => {}
        }
    }

    fn hold(&mut self, given: &PostOpAttributes, names: &[Box<[u8]>], job: Pid, now: Instant) {
        let directory = given.inode;
        let origin = self.origin(directory);
        let Some(area) = Area::from_wire(field(given.flags, AREA)) else {
            return;
        };
        let mut holding = Holding::new(Some(Holder::Job(job)), origin);
        (holding.area, holding.awaits_index) = (area, given.flags & AWAITS_INDEX != 0);
        self.begin_holding(directory, holding, &given.attributes);
        self.update_holding(directory, HoldingEvent::Flags(given.flags));
        self.lease(origin, now);
        for name in names {
            self.update_holding(directory, HoldingEvent::Added(name));
        }
    }

    /// Adds a further directory that home gives `job` because of a request that was sent at the logical time `sent_at`.
    pub fn hold_ahead(
        &mut self,
        given: &PostOpAttributes,
        names: &[Box<[u8]>],
        job: Pid,
        (sent_at, now): (u64, Instant),
    ) {
        if sent_at >= self.holdings.recalled_at && !self.holds(given.inode, job) {
            self.hold(given, names, job, now);
        }
    }

    /// Renews or ends the lease of a directory in which home has just created an entry.
    pub fn update_lease(&mut self, directory: &PostOpAttributes, now: Instant) {
        const LEASED: u32 = DEFERRABLE | ENTRIES_WATCHED;
        let inode = directory.inode;
        let origin = self.holding(inode).map(|it| it.origin);
        match directory.flags & LEASED {
            LEASED if self.holdings.is_out_of_order => {}
            LEASED => {
                if origin.is_none() {
                    self.begin_holding(inode, Holding::new(None, inode), &directory.attributes);
                }
                self.update_holding(inode, HoldingEvent::Flags(directory.flags));
                self.lease(origin.unwrap_or(inode), now);
            }
            _ => {
                // The file system may be filling up.
                let mount = self.holding(inode).and_then(|it| it.mount());
                let shared = mount.and_then(|mount| self.holdings.mount_leases.get_mut(&mount));
                let own = origin.and_then(|origin| self.holdings.leases.get_mut(&origin));
                for until in own.into_iter().chain(shared) {
                    *until = now.min(*until);
                }
                self.end_holding(inode);
            }
        }
    }
}

/// Returns whether home has found a new directory empty, and expects creations there to succeed.
pub fn is_usable(directory: &PostOpAttributes) -> bool {
    directory.flags & (EMPTY | DEFERRABLE) == EMPTY | DEFERRABLE
}

/// Returns whether home is certain to accept `name` for a new file. This excludes overlong names, `.`, `..`
/// and the names that afield reserves for unlinked files.
pub fn is_ordinary(name: &[u8]) -> bool {
    name.len() <= NAME_BYTES_MAX
        && !matches!(name, b"." | b"..")
        && !name.starts_with(ALIAS_PREFIX.as_bytes())
}
