//! Caches the replies that home sends speculatively.
//!
//! A prefetched reply is as coherent as the kernel's caches: it is dropped as soon as home reports a change
//! that affects it, or a guest makes one. It is used once, for an exactly matching request, as if home had
//! just replied. Unused replies are released: their lookups are forgotten and their open files are closed.

use std::collections::{BTreeMap, BTreeSet};

use afield_abi::fuse::{Attributes, AttributesReply, OPEN_FOR_EXECUTION, Opcode, OpenReply, open_reply_flag};
use afield_fuse_device::tables::{HashMap, HashSet};
use afield_link::control::OPENED_REPORTED_MAX;
use afield_link::prefetch;
use afield_link::sharing::ALIAS_PREFIX;
use afield_link::shortcuts::Shortcut;
use afield_linux::{Errno, Limit};
use zerocopy::{FromBytes, IntoBytes};

use super::listing::Listing;
use super::opens::OpenKey;
use crate::inodes::Cause;
use crate::inodes::answers::InodeQuery;
use crate::inodes::status::Wanted;
use crate::request::Request;

/// Maximum number of prefetched replies.
const ANSWERS_MAX: Limit = Limit::new(1 << 14, 8);

/// Maximum total size of prefetched replies.
const BYTES_MAX: Limit = Limit::new(16 << 20, 64 << 10);

/// Maximum size to which a prefetched directory listing may grow as new names are added. A larger listing is
/// dropped from the cache.
const LISTING_BYTES_MAX: Limit = Limit::new(1 << 20, 1 << 10);

/// Number of one-second ticks after which an unused prefetched reply expires.
const EXPIRY_TICKS: u64 = 30;

/// The cache key for a FUSE reply that home has sent in advance. It describes the request that the reply
/// would answer.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum PrefetchKey {
    /// A lookup of a name in a directory.
    Name(u64, Box<[u8]>),
    /// The same by the process that makes the sandbox's mounts. Its reply is used more than once.
    MountName(u64, Box<[u8]>),
    /// A FUSE `STATX` request for this inode.
    Status(u64),
    /// A request for an inode's attributes.
    Attributes(u64),
    /// A request for a symbolic link's target.
    Link(u64),
    /// A read-only FUSE `OPEN` or `OPENDIR` request.
    Open(OpenKey),
    /// An access check or extended attribute lookup on an inode.
    Query(u64, InodeQuery),
    /// A request for all entries of the directory with this inode.
    Names(u64),
}

impl PrefetchKey {
    /// Builds the cache key for a FUSE reply that home has sent in advance. `question` describes the request
    /// that home expects a guest to make.
    pub fn from_wire(question: &prefetch::PrefetchedRequest<'_>) -> Self {
        use prefetch::PrefetchedRequest as Wire;
        match *question {
            Wire::Name { directory, name } => Self::Name(directory, name.into()),
            Wire::MountName { directory, name } => Self::MountName(directory, name.into()),
            Wire::Link { inode } => Self::Link(inode),
            Wire::Open {
                inode,
                executes,
                directory,
            } => Self::Open(OpenKey {
                flags: if executes { OPEN_FOR_EXECUTION } else { 0 },
                ..OpenKey::plain(inode, directory)
            }),
            Wire::Status { inode } => Self::Status(inode),
            Wire::Attributes { inode } => Self::Attributes(inode),
            Wire::Access { inode, mask } => Self::Query(inode, InodeQuery::Access(mask)),
            Wire::Xattr { inode, name } => Self::Query(inode, InodeQuery::Extended(name.into())),
        }
    }

    /// Returns the prefetch cache key for a FUSE request. Returns `None` if home never sends the reply to
    /// such a request in advance.
    ///
    /// For an open, `way` gives the inode and flags. Pass `None` if the open needs its own file handle at
    /// home.
    pub fn of(request: &Request<'_>, way: Option<OpenKey>) -> Option<Self> {
        let inode = request.header.inode;
        match request.opcode {
            // Aliases are in no listing.
            Opcode::Lookup if request.name().ok()?.starts_with(ALIAS_PREFIX.as_bytes()) => None,
            Opcode::Lookup => Some(Self::Name(inode, request.name().ok()?.into())),
            Opcode::ReadLink => Some(Self::Link(inode)),
            Opcode::GetAttributes => Some(Self::Attributes(inode)),
            Opcode::Statx => Wanted::by(request).map(|_| Self::Status(inode)),
            Opcode::Open | Opcode::OpenDirectory => way.map(Self::Open),
            _ => InodeQuery::of(request).map(|question| Self::Query(inode, question)),
        }
    }

    /// Returns the inode that this FUSE request refers to. For a lookup, that is the parent directory.
    pub fn inode(&self) -> u64 {
        match self {
            Self::Name(inode, _)
            | Self::MountName(inode, _)
            | Self::Link(inode)
            | Self::Status(inode)
            | Self::Attributes(inode)
            | Self::Open(OpenKey { inode, .. })
            | Self::Query(inode, _)
            | Self::Names(inode) => *inode,
        }
    }

    /// Returns the directory and the name of a lookup.
    fn entry(&self) -> Option<(u64, &[u8])> {
        match self {
            Self::Name(directory, name) | Self::MountName(directory, name) => Some((*directory, name)),
            _ => None,
        }
    }

    fn bytes(&self) -> usize {
        size_of::<Self>() + self.entry().map_or(0, |(_, name)| name.len())
    }
}

/// A resource at home that a cache entry holds, and that must be released if the entry goes unused.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum HomeResource {
    /// The prefetched reply holds neither an inode reference nor an open file at home.
    Nothing,
    /// A FUSE lookup reference to this inode. Home took the reference when it answered a lookup in advance.
    Inode(u64),
    /// Such a reference after the kernel has taken it over. Nothing is left to release.
    Taken(u64),
    /// A file or directory that home holds open, with its handle there.
    Open(u64, OpenKey),
}

impl HomeResource {
    fn inode(self) -> Option<u64> {
        match self {
            Self::Inode(inode) | Self::Taken(inode) => Some(inode),
            _ => None,
        }
    }
}

/// A prefetched result: the body of a successful FUSE reply, or an errno.
pub type Answer = Result<Vec<u8>, Errno>;

/// Cached data that home has sent in advance: one FUSE reply, or a directory listing.
#[derive(Debug)]
pub enum Payload {
    /// A prefetched reply to a single FUSE request.
    Answer(Answer),
    /// A complete directory listing.
    Listing(Listing),
}

impl Payload {
    fn bytes(&self) -> usize {
        match self {
            Self::Answer(answer) => answer.as_ref().map_or(0, Vec::len),
            Self::Listing(listing) => listing.bytes(),
        }
    }
}

#[derive(Debug)]
struct CacheEntry {
    question: PrefetchKey,
    payload: Payload,
    resource: HomeResource,
    /// The shortcut that has brought the entry.
    source: Shortcut,
    /// When this prefetched reply arrived or, for a directory listing, was last used. Time is counted in
    /// calls to [`PrefetchCache::trim`].
    since: u64,
}

impl CacheEntry {
    fn is_single_use(&self) -> bool {
        let (HomeResource::Open(..), Payload::Answer(Ok(body))) = (self.resource, &self.payload) else {
            return false;
        };
        OpenReply::read_from_prefix(body)
            .is_ok_and(|(open, _)| open.open_flags & open_reply_flag::SINGLE_USE != 0)
    }

    /// Returns the inodes under which the cache indexes this prefetched FUSE reply. A lookup reply is indexed
    /// only under the inode that was found. The parent directory is left out because it may have very many
    /// cached lookups.
    fn inodes(&self) -> HashSet<u64> {
        let mut inodes = HashSet::default();
        if self.question.entry().is_none() {
            inodes.insert(self.question.inode());
        }
        inodes.extend(self.resource.inode());
        if let Payload::Listing(listing) = &self.payload {
            inodes.extend(listing.inodes());
        }
        inodes
    }

    /// Returns the inode references or file handle that this prefetched reply holds, which must be released
    /// at home.
    fn into_resources(self) -> Vec<HomeResource> {
        match &self.payload {
            Payload::Answer(_) => vec![self.resource],
            Payload::Listing(listing) => listing.inodes().map(HomeResource::Inode).collect(),
        }
    }

    fn bytes(&self) -> usize {
        2 * self.question.bytes() + size_of::<Self>() + self.payload.bytes()
    }
}

/// Removes prefetched reply `number` from the set of replies about `inode`.
fn unindex(index: &mut HashMap<u64, BTreeSet<u64>>, inode: u64, number: u64) {
    if index
        .get_mut(&inode)
        .is_some_and(|about| about.remove(&number) && about.is_empty())
    {
        index.remove(&inode);
    }
}

/// The cache of prefetched replies.
#[derive(Debug, Default)]
pub struct PrefetchCache {
    /// The FUSE replies and directory listings that home has sent in advance. The keys are sequence numbers,
    /// so the oldest entry comes first.
    held: BTreeMap<u64, CacheEntry>,
    numbers: HashMap<PrefetchKey, u64>,
    /// For each inode, the keys in `held` of the prefetched FUSE replies that concern that inode.
    by_inode: HashMap<u64, BTreeSet<u64>>,
    /// An index of the prefetched FUSE lookup replies by parent directory. The values are keys into `held`.
    names: HashMap<u64, BTreeSet<u64>>,
    /// The entries that are opens on shared file systems.
    single_use: BTreeSet<u64>,
    bytes: usize,
    /// The inodes that guests have modified. Prefetched replies about them are rejected, because home may
    /// have sent those replies before seeing the change. An inode leaves the set when home confirms the
    /// change or the kernel forgets the inode.
    modified: HashSet<u64>,
    /// The number of predicted changes to names that affect each inode and that home has not confirmed. They
    /// have the same effect as `modified`.
    unconfirmed: HashMap<u64, u32>,
    /// The inodes of prefetched files and directories that guests have used, not yet reported to home. Home uses the
    /// reports to prefetch the same files next time.
    opened: Vec<u64>,
    /// The shortcut to which arriving entries are attributed.
    arriving: Option<Shortcut>,
    /// The shortcut that has brought the entry which was used last.
    used: Option<Shortcut>,
    next: u64,
    now: u64,
}

impl PrefetchCache {
    /// Attributes the entries that are added from now on to a shortcut of home, or with `None` to the node.
    pub fn set_source(&mut self, source: Option<Shortcut>) {
        self.arriving = source;
    }

    /// Returns the shortcut that has brought the latest answer.
    pub fn last_source(&self) -> Option<Shortcut> {
        self.used
    }

    /// Caches a FUSE reply that home has sent in advance. If any replies are evicted or rejected, returns
    /// their inode references and file handles, which the caller must release at home.
    pub fn hold(
        &mut self,
        question: PrefetchKey,
        answer: Answer,
        brought: HomeResource,
    ) -> Vec<HomeResource> {
        self.enter(question, Payload::Answer(answer), brought)
    }

    /// Caches a directory listing that home has sent in advance. If any cache entries are evicted or
    /// rejected, returns their inode references and file handles, which the caller must release at home.
    pub fn hold_listing(&mut self, directory: u64, mut listing: Listing) -> Vec<HomeResource> {
        let own: Vec<u64> = listing
            .inodes()
            .filter(|inode| self.is_modified(*inode))
            .collect();
        for inode in &own {
            listing.invalidate(*inode);
        }
        let key = PrefetchKey::Names(directory);
        let mut back = self.enter(key, Payload::Listing(listing), HomeResource::Nothing);
        back.extend(own.into_iter().map(HomeResource::Inode));
        back
    }

    fn peek(&self, question: &PrefetchKey) -> Option<&Payload> {
        Some(&self.held.get(self.numbers.get(question)?)?.payload)
    }

    /// Returns the attributes in a prefetched reply, which stays in the cache.
    pub fn attributes(&self, inode: u64) -> Option<Attributes> {
        let Payload::Answer(Ok(body)) = self.peek(&PrefetchKey::Attributes(inode))? else {
            return None;
        };
        Some(AttributesReply::read_from_bytes(body).ok()?.attributes)
    }

    /// Returns the prefetched listing of `directory`, without counting that as a use.
    pub fn peek_listing(&self, directory: u64) -> Option<&Listing> {
        match self.peek(&PrefetchKey::Names(directory))? {
            Payload::Listing(listing) => Some(listing),
            Payload::Answer(_) => None,
        }
    }

    /// Returns whether a negative lookup or an empty listing can be cached without evicting another entry.
    pub fn has_capacity(&self) -> bool {
        const ENTRY_BYTES_MAX: usize = 4096;
        self.held.len() < ANSWERS_MAX.get() && self.bytes + ENTRY_BYTES_MAX <= BYTES_MAX.get()
    }

    fn enter(
        &mut self,
        question: PrefetchKey,
        payload: Payload,
        resource: HomeResource,
    ) -> Vec<HomeResource> {
        let held = CacheEntry {
            question,
            payload,
            resource,
            source: self.arriving.unwrap_or(Shortcut::OwnChanges),
            since: self.now,
        };
        let is_own = |inode: &u64| self.is_modified(*inode);
        if is_own(&held.question.inode()) || held.resource.inode().as_ref().is_some_and(is_own) {
            return held.into_resources();
        }
        let mut back = self.evict(self.numbers.get(&held.question).copied());
        self.insert(held);
        while (self.bytes > BYTES_MAX.get() || self.held.len() > ANSWERS_MAX.get())
            && let Some((oldest, _)) = self.held.first_key_value()
        {
            back.extend(self.evict([*oldest]));
        }
        back
    }

    fn insert(&mut self, held: CacheEntry) {
        self.next += 1;
        let number = self.next;
        if held.is_single_use() {
            self.single_use.insert(number);
        }
        self.numbers.insert(held.question.clone(), number);
        for inode in held.inodes() {
            self.by_inode.entry(inode).or_default().insert(number);
        }
        if let Some((directory, _)) = held.question.entry() {
            self.names.entry(directory).or_default().insert(number);
        }
        self.bytes += held.bytes();
        self.held.insert(number, held);
    }

    fn remove(&mut self, number: u64) -> Option<CacheEntry> {
        let held = self.held.remove(&number)?;
        self.single_use.remove(&number);
        self.bytes -= held.bytes();
        self.numbers.remove(&held.question);
        for inode in held.inodes() {
            unindex(&mut self.by_inode, inode, number);
        }
        if let Some((directory, _)) = held.question.entry() {
            unindex(&mut self.names, directory, number);
        }
        Some(held)
    }

    /// Drops the opens of files that can change unreported. Returns what home must release.
    pub fn drop_single_use(&mut self) -> Vec<HomeResource> {
        let numbers = std::mem::take(&mut self.single_use);
        self.evict(numbers)
    }

    fn evict(&mut self, numbers: impl IntoIterator<Item = u64>) -> Vec<HomeResource> {
        let held = numbers.into_iter().filter_map(|number| self.remove(number));
        held.flat_map(CacheEntry::into_resources).collect()
    }

    /// Removes and returns the reply that home sent in advance for the FUSE request `question`. The caller
    /// becomes responsible for releasing any inode reference or file handle in that reply.
    pub fn take(&mut self, question: &PrefetchKey) -> Option<Answer> {
        let number = match (self.numbers.get(question), question) {
            (Some(number), _) => *number,
            // A file opened for execution and reading also satisfies a plain read-only open.
            (None, &PrefetchKey::Open(key)) if !key.directory => {
                let flags = OPEN_FOR_EXECUTION;
                *self.numbers.get(&PrefetchKey::Open(OpenKey { flags, ..key }))?
            }
            (None, PrefetchKey::Name(directory, name)) => return self.take_listed(*directory, name),
            _ => return None,
        };

        let held = self.remove(number)?;
        self.used = Some(held.source);
        if let HomeResource::Open(_, OpenKey { inode, .. }) = held.resource {
            self.note_use(inode);
        }
        match held.payload {
            Payload::Answer(answer) => Some(answer),
            Payload::Listing(_) => None,
        }
    }

    /// Returns the reply to a [`MountName`](PrefetchKey::MountName), which stays in the cache, and what it held until now.
    pub fn use_for_mount(&mut self, directory: u64, name: &[u8]) -> Option<(Answer, HomeResource)> {
        let number = self
            .numbers
            .get(&PrefetchKey::MountName(directory, name.into()))?;
        let held = self.held.get_mut(number)?;
        let Payload::Answer(answer) = &held.payload else {
            return None;
        };

        let resource = held.resource;
        held.resource = resource.inode().map_or(resource, HomeResource::Taken);
        Some((answer.clone(), resource))
    }

    /// Drops all those replies. Returns what home must release.
    pub fn drop_mount_names(&mut self) -> Vec<HomeResource> {
        let for_mounts = self
            .held
            .iter()
            .filter(|(_, held)| matches!(held.question, PrefetchKey::MountName(..)));
        let numbers: Vec<u64> = for_mounts.map(|(number, _)| *number).collect();
        self.evict(numbers)
    }

    fn note_use(&mut self, inode: u64) {
        if self.opened.len() < OPENED_REPORTED_MAX && !self.opened.contains(&inode) {
            self.opened.push(inode);
        }
    }

    /// Returns and clears the list of inodes that guests have opened or searched using replies that home sent in advance.
    /// It has at most `OPENED_REPORTED_MAX` entries.
    pub fn take_opened(&mut self) -> Vec<u64> {
        std::mem::take(&mut self.opened)
    }

    /// Returns a directory's prefetched listing and restarts its expiry timer.
    fn listing(&mut self, directory: u64) -> Option<(u64, &mut Listing)> {
        let number = *self.numbers.get(&PrefetchKey::Names(directory))?;
        if self.held.get(&number)?.since != self.now
            && let Some(mut held) = self.remove(number)
        {
            held.since = self.now;
            self.insert(held);
        }
        let number = *self.numbers.get(&PrefetchKey::Names(directory))?;
        let held = self.held.get_mut(&number)?;
        self.used = Some(held.source);
        match &mut held.payload {
            Payload::Listing(listing) => Some((number, listing)),
            Payload::Answer(_) => None,
        }
    }

    fn take_listed(&mut self, directory: u64, name: &[u8]) -> Option<Answer> {
        let (number, listing) = self.listing(directory)?;
        let entry = listing.take(name)?;
        let others = listing.inodes().any(|inode| inode == entry.inode);
        if entry.inode != directory && !others {
            unindex(&mut self.by_inode, entry.inode, number);
        }
        self.note_use(directory);
        Some(Ok(entry.as_bytes().to_vec()))
    }

    /// Builds a FUSE `READDIR` reply from the prefetched listing of `directory`. The reply starts at `offset`
    /// and has at most `size` bytes. If `plus` is true, it is a `READDIRPLUS` reply, and the caller takes
    /// over the entries' lookup references.
    pub fn list(&mut self, directory: u64, offset: u64, size: usize, plus: bool) -> Option<Vec<u8>> {
        let (number, listing) = self.listing(directory)?;
        let (body, given) = listing.read_entries(offset, size, plus)?;
        let left: HashSet<u64> = listing.inodes().collect();
        for inode in given {
            if inode != directory && !left.contains(&inode) {
                unindex(&mut self.by_inode, inode, number);
            }
        }
        Some(body)
    }

    /// Returns home's file handle for `inode`, if home has opened that file in advance of a guest's
    /// `open`.
    pub fn open_file(&self, inode: u64) -> Option<u64> {
        let numbers = self.by_inode.get(&inode)?;
        numbers
            .iter()
            .find_map(|number| match self.held.get(number)?.resource {
                HomeResource::Open(handle, key) if !key.directory => Some(handle),
                _ => None,
            })
    }

    fn drop_where(&mut self, inode: u64, goes: impl Fn(&PrefetchKey) -> bool) -> Vec<HomeResource> {
        let Some(about) = self.by_inode.get(&inode) else {
            return Vec::new();
        };
        let held = &self.held;
        let numbers: Vec<u64> = about
            .iter()
            .filter(|number| held.get(number).is_some_and(|held| goes(&held.question)))
            .copied()
            .collect();

        let mut back = Vec::new();
        for number in numbers {
            let held = self.held.get_mut(&number);
            match held.map(|held| (held.question.inode(), &mut held.payload)) {
                // Drop only this inode's entries; the directory's names are unchanged.
                Some((directory, Payload::Listing(listing))) if directory != inode => {
                    let count = listing.invalidate(inode);
                    back.extend(std::iter::repeat_n(HomeResource::Inode(inode), count));
                    unindex(&mut self.by_inode, inode, number);
                }
                _ => back.extend(self.evict([number])),
            }
        }
        back
    }

    /// Drops all prefetched replies about an inode. Returns the inode references and file handles that they
    /// held, to be released at home.
    pub fn invalidate(&mut self, inode: u64) -> Vec<HomeResource> {
        let mut back = self.drop_where(inode, |_| true);
        back.extend(self.evict(self.names.get(&inode).cloned().unwrap_or_default()));
        back
    }

    /// Drops the prefetched replies made stale by a change to `name` in `directory`. These include the
    /// directory's attributes, but not lookups of other names.
    ///
    /// Returns the dropped replies' inode references and file handles, which the caller must release at home.
    pub fn invalidate_name(&mut self, directory: u64, name: &[u8]) -> Vec<HomeResource> {
        let mut back = self.drop_where(directory, |question| *question != PrefetchKey::Names(directory));
        for key in [PrefetchKey::Name, PrefetchKey::MountName] {
            back.extend(self.evict(self.numbers.get(&key(directory, name.into())).copied()));
        }

        let Some(number) = self.numbers.get(&PrefetchKey::Names(directory)).copied() else {
            return back;
        };
        let Some(held) = self.held.get_mut(&number) else {
            return back;
        };
        let before = held.bytes();
        let Payload::Listing(listing) = &mut held.payload else {
            return back;
        };

        let inode = listing.invalidate_name(name);
        let is_left =
            inode.is_some_and(|inode| inode == directory || listing.inodes().any(|other| other == inode));
        let is_long = listing.bytes() > LISTING_BYTES_MAX.get();
        self.bytes += held.bytes().saturating_sub(before);

        back.extend(inode.map(HomeResource::Inode));
        if let Some(inode) = inode
            && !is_left
        {
            unindex(&mut self.by_inode, inode, number);
        }
        if is_long {
            back.extend(self.evict([number]));
        }
        back
    }

    /// Drops all prefetched replies. Returns the inode references and file handles that they held, to be
    /// released at home.
    pub fn invalidate_all(&mut self) -> Vec<HomeResource> {
        self.numbers.clear();
        self.by_inode.clear();
        self.names.clear();
        self.bytes = 0;
        let held = std::mem::take(&mut self.held);
        held.into_values().flat_map(CacheEntry::into_resources).collect()
    }

    /// Drops the replies that `cause` makes stale. Returns what home must release.
    #[deny(clippy::wildcard_enum_match_arm)]
    pub fn changed(&mut self, inode: u64, cause: Cause<'_>) -> Vec<HomeResource> {
        use Cause::*;
        match cause {
            Entry(name) | ForeignEntry(name) => self.invalidate_name(inode, name),
            Linked | Unlinked | Foreign => self.invalidate(inode),
            Written(_) | Modified | SetAttributes | SetXattr => self.mark_modified(inode),
            Unknown | Everything => self.invalidate_all(),
            Failed => Vec::new(),
            Forgotten => {
                self.forgotten(inode);
                Vec::new()
            }
        }
    }

    /// Drops the prefetched replies about `inode`, and rejects any that arrive later. Called when a
    /// guest modifies the file without waiting for home. Replies already in transit would not reflect that
    /// change.
    pub fn mark_modified(&mut self, inode: u64) -> Vec<HomeResource> {
        self.modified.insert(inode);
        self.invalidate(inode)
    }

    /// Rejects arriving replies about `inode` until the matching [`Self::end_change`].
    pub fn begin_change(&mut self, inode: u64) {
        *self.unconfirmed.entry(inode).or_default() += 1;
    }

    /// Call once no reply from before the change can arrive any more.
    pub fn end_change(&mut self, inode: u64) {
        if let Some(count @ 2..) = self.unconfirmed.remove(&inode) {
            self.unconfirmed.insert(inode, count - 1);
        }
    }

    fn is_modified(&self, inode: u64) -> bool {
        self.modified.contains(&inode) || self.unconfirmed.contains_key(&inode)
    }

    /// Clears the "modified by a guest" mark of `inode`, which the kernel has forgotten. While an inode
    /// has that mark, prefetched replies about it are rejected as possibly stale.
    pub fn forgotten(&mut self, inode: u64) {
        self.modified.remove(&inode);
    }

    /// Drops prefetched replies that have expired unused. Returns the inode references and file handles that
    /// they held, to be released at home. Call once per second.
    pub fn trim(&mut self) -> Vec<HomeResource> {
        self.now += 1;
        let mut back = Vec::new();
        while let Some((oldest, held)) = self.held.first_key_value()
            && self.now - held.since > EXPIRY_TICKS
        {
            back.extend(self.expire(*oldest));
        }
        back
    }

    /// Like [`evict`](Self::evict), but keeps the names of a listed directory while the cache is less than half full.
    fn expire(&mut self, number: u64) -> Vec<HomeResource> {
        let Some(held) = self.remove(number) else {
            return Vec::new();
        };
        let Payload::Listing(listing) = held.payload else {
            return vec![held.resource];
        };

        let inodes = listing.inodes().map(HomeResource::Inode).collect();
        let has_room = self.held.len() < ANSWERS_MAX.get() / 2 && self.bytes < BYTES_MAX.get() / 2;
        if let Some(names) = listing.into_names().filter(|_| has_room) {
            self.insert(CacheEntry {
                payload: Payload::Listing(names),
                since: self.now,
                ..held
            });
        }
        inodes
    }
}

#[cfg(test)]
mod tests;
