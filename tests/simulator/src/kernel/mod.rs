//! A model of Linux's FUSE client: its caches of names, attributes, pages and listings, the lookup counts, and the
//! locks that make an invalidation wait for a request in flight. It follows `fs/fuse` of Linux 6.12.
//!
//! It leaves out the invalidation of pages after a change of mtime, because two changes can have the same mtime.

mod files;
mod mappings;
mod names;
mod notify;

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, HashMap, VecDeque};
use std::rc::Rc;

use afield_abi::fuse::{
    Attributes, AttributesReply, EntryReply, ForgetOne, GET_HANDLE, GetAttributesRequest, Opcode, ROOT_INODE,
    ReplyHeader, RequestHeader, Statx, StatxReply, StatxRequest, StatxTime,
};
use afield_file_client::request::encode;
use afield_file_client::{CallKind, StatCall, Status, basic_status};
use afield_link::deferred::ASSIGNED;
use afield_linux::{Errno, Pid};
use rustix::fs::StatxFlags;
use zerocopy::{FromBytes, IntoBytes};

pub use self::files::File;
pub use self::names::NAMES;
use crate::columns::Store;
use crate::oracle::{Change, Fact, Number};
use crate::page_bytes;
use crate::tasks::{Lock, preempt, until};

pub type Result<T> = std::result::Result<T, Errno>;

#[derive(Debug)]
pub struct Inode {
    pub id: u64,
    pub number: Number,
    /// `i_rwsem`.
    lock: Lock,
    /// Stands for the locks of all pages.
    page_lock: Lock,
    lookups: Cell<u64>,
    attributes: Cell<Attributes>,
    birth: Cell<Option<StatxTime>>,
    /// Whether `stat` may use the attributes, and whether `read` may use the size.
    is_valid: Cell<bool>,
    is_size_valid: Cell<bool>,
    /// `attr_version`: a reply to an older request does not change the attributes.
    version: Cell<u64>,
    /// Whether a guest has appended to the file.
    has_appends: Cell<bool>,
    /// Whether a short read has been ignored since the size was last set.
    missed_end: Cell<bool>,
    pages: RefCell<BTreeMap<usize, u32>>,
    mapped: RefCell<BTreeMap<usize, mappings::MappedPage>>,
    listing: RefCell<Option<Vec<String>>>,
}

#[derive(Debug)]
struct Dentry {
    /// `None` if the name does not exist.
    inode: Option<Rc<Inode>>,
    is_valid: Cell<bool>,
}

/// A thread in a system call.
#[derive(Debug, Default)]
pub struct Thread {
    /// Its index among the node's guests.
    pub guest: usize,
    pub call: Cell<Option<CallKind>>,
    pub is_exiting: Cell<bool>,
    pub is_killed: Cell<bool>,
    /// Whether it stands for the sandbox's init, which makes mounts.
    pub is_mounter: Cell<bool>,
    /// Whether the tracer would repeat a `rename` that succeeds now.
    pub has_stale_rename: Cell<bool>,
    /// The facts that the current call has seen, with the events.
    pub seen: RefCell<Vec<(Number, Fact, usize)>>,
    /// The result of the current call, if that is a `stat` with exact times.
    pub status: Cell<Option<(Number, Statx)>>,
}

/// A request in the FUSE device's queue.
#[derive(Debug)]
pub enum Queued {
    Request(Submitted),
    Forget(ForgetOne),
}

#[derive(Debug, Clone)]
pub struct Submitted {
    pub bytes: Vec<u8>,
    /// `None` for a request in the background.
    pub thread: Option<Rc<Thread>>,
    /// The effects of the request if it succeeds. [`NEW_FILE`] stands for the file that it creates.
    pub changes: Vec<(Number, Change)>,
}

pub const NEW_FILE: Number = u64::MAX;

#[derive(Debug)]
pub struct Kernel {
    pub root: Rc<Inode>,
    /// The guests' uid.
    user: u32,
    inodes: RefCell<BTreeMap<u64, Rc<Inode>>>,
    dentries: RefCell<BTreeMap<(u64, String), Rc<Dentry>>>,
    version: Cell<u64>,
    /// The last event at which attributes were ignored for their version.
    dropped_size: Cell<usize>,
    unique: Cell<u64>,
    pub queue: RefCell<VecDeque<Queued>>,
    pub replies: RefCell<HashMap<u64, Vec<u8>>>,
    /// The number of the current event.
    pub event: Cell<usize>,
    /// The calls that are changing each file. The node gets no invalidation for those, so the file's old state may be
    /// seen until they return.
    pub changing: RefCell<Vec<(usize, Number)>>,
    /// The targets of the renames that have not returned, by guest. The kernel gives them the file that it had cached
    /// under the old name, which is the wrong one if that name has just been replaced at home.
    pub targets: RefCell<HashMap<usize, (u64, String)>>,
    /// The stores that guests have made to mapped pages.
    pub stores: RefCell<Vec<Store>>,
    /// Whether guests use `fcntl` instead of `flock`.
    pub has_record_locks: Cell<bool>,
    /// A violation that needs no history.
    pub violation: RefCell<Option<String>>,
}

pub fn pid_of(guest: usize) -> Pid {
    Pid::new(100 + guest as u32)
}

fn record<T: FromBytes>(body: &[u8]) -> T {
    T::read_from_prefix(body).expect("a whole reply").0
}

impl Inode {
    fn new(id: u64, attributes: Attributes) -> Rc<Self> {
        Rc::new(Self {
            id,
            number: attributes.inode,
            lock: Lock::default(),
            page_lock: Lock::default(),
            lookups: Cell::new(0),
            attributes: Cell::new(attributes),
            birth: Cell::new(None),
            is_valid: Cell::new(false),
            is_size_valid: Cell::new(false),
            version: Cell::new(0),
            has_appends: Cell::new(false),
            missed_end: Cell::new(false),
            pages: RefCell::default(),
            mapped: RefCell::default(),
            listing: RefCell::default(),
        })
    }

    pub fn kind(&self) -> u32 {
        self.attributes.get().mode & libc::S_IFMT
    }

    fn size(&self) -> usize {
        self.attributes.get().size as usize / page_bytes()
    }

    fn set_size(&self, pages: usize) {
        let size = (pages * page_bytes()) as u64;
        self.attributes.set(Attributes {
            size,
            ..self.attributes.get()
        });
    }

    fn invalidate_attributes(&self) {
        self.is_valid.set(false);
        self.is_size_valid.set(false);
    }
}

impl Kernel {
    pub fn new(root: Number, user: u32) -> Self {
        let attributes = Attributes {
            inode: root,
            mode: libc::S_IFDIR,
            ..Attributes::default()
        };
        Self {
            root: Inode::new(ROOT_INODE, attributes),
            user,
            inodes: RefCell::default(),
            dentries: RefCell::default(),
            version: Cell::new(1),
            dropped_size: Cell::new(0),
            unique: Cell::new(0),
            queue: RefCell::default(),
            replies: RefCell::default(),
            event: Cell::new(0),
            changing: RefCell::default(),
            targets: RefCell::default(),
            stores: RefCell::default(),
            has_record_locks: Cell::new(false),
            violation: RefCell::default(),
        }
    }

    fn see(&self, thread: &Thread, inode: &Inode, fact: Fact) {
        thread
            .seen
            .borrow_mut()
            .push((inode.number, fact, self.event.get()));
    }

    /// Records that the thread's call may change these files.
    fn begin_change(&self, thread: &Thread, inodes: &[&Rc<Inode>]) {
        self.changing
            .borrow_mut()
            .extend(inodes.iter().map(|inode| (thread.guest, inode.number)));
    }

    /// Call when the node takes a thread's change to names. Linux would apply a reply that is already on its way even after that change,
    /// if the receiving thread is slow enough. No FUSE server can prevent that, and the model drops the reply.
    pub fn outdate_replies(&self, thread: &Thread) {
        if self.replies.borrow().is_empty() {
            return;
        }
        let (inodes, changing) = (self.inodes.borrow(), self.changing.borrow());
        let all = inodes.values().chain([&self.root]);
        all.filter(|inode| changing.contains(&(thread.guest, inode.number)))
            .for_each(|inode| self.bump(inode));
    }

    fn bump(&self, inode: &Inode) {
        self.version.set(self.version.get() + 1);
        inode.version.set(self.version.get());
    }

    /// Builds a request. Without a thread, it is sent in the background.
    fn prepare(
        &self,
        thread: Option<&Rc<Thread>>,
        opcode: Opcode,
        inode: &Inode,
        parts: &[&[u8]],
    ) -> Submitted {
        self.unique.set(self.unique.get() + 2);
        let header = RequestHeader {
            opcode: opcode as u32,
            unique: self.unique.get(),
            inode: inode.id,
            uid: self.user,
            gid: rustix::process::getegid().as_raw(),
            pid: thread.map_or(Pid::NONE, |thread| pid_of(thread.guest)),
            ..RequestHeader::default()
        };
        Submitted {
            bytes: encode(header, parts),
            thread: thread.cloned(),
            changes: Vec::new(),
        }
    }

    /// Sends a request, and returns the body of the reply. Even a killed thread waits for that.
    async fn submit(&self, request: Submitted) -> Result<Vec<u8>> {
        let unique = record::<RequestHeader>(&request.bytes).unique;
        preempt().await;
        if request
            .thread
            .as_ref()
            .is_some_and(|thread| thread.is_killed.get() && !thread.is_exiting.get())
        {
            return Err(Errno::EINTR);
        }

        self.queue.borrow_mut().push_back(Queued::Request(request));
        let mut reply = until(|| self.replies.borrow_mut().remove(&unique)).await;
        let header: ReplyHeader = record(&reply);
        assert_eq!(
            header.length as usize,
            reply.len(),
            "the kernel rejects this reply"
        );
        match header.error {
            0 => Ok(reply.split_off(size_of::<ReplyHeader>())),
            error => Err(Errno::from_raw(-error)),
        }
    }

    async fn ask(
        &self,
        thread: &Rc<Thread>,
        opcode: Opcode,
        inode: &Inode,
        parts: &[&[u8]],
    ) -> Result<Vec<u8>> {
        self.submit(self.prepare(Some(thread), opcode, inode, parts))
            .await
    }

    /// `fuse_change_attributes`. `version` is the connection's when the request was made, or 0.
    async fn change_attributes(&self, inode: &Inode, attributes: Attributes, valid: u64, version: u64) {
        if version != 0 && inode.version.get() > version {
            return self.dropped_size.set(self.event.get());
        }

        self.bump(inode);
        let old = inode.attributes.replace(attributes);
        inode.is_valid.set(valid > 0);
        inode.is_size_valid.set(valid > 0);
        if inode.kind() == libc::S_IFREG && old.size != attributes.size {
            self.drop_pages(inode).await;
            inode.missed_end.set(false);
        }
    }

    pub fn find(&self, id: u64) -> Option<Rc<Inode>> {
        let root = (id == ROOT_INODE).then(|| Rc::clone(&self.root));
        root.or_else(|| self.inodes.borrow().get(&id).cloned())
    }

    /// `fuse_iget`.
    async fn get_inode(&self, entry: &EntryReply, version: u64) -> Rc<Inode> {
        let new = || Inode::new(entry.inode, entry.attributes);
        let inode = Rc::clone(self.inodes.borrow_mut().entry(entry.inode).or_insert_with(new));
        inode.lookups.set(inode.lookups.get() + 1);
        self.change_attributes(&inode, entry.attributes, entry.attributes_valid, version)
            .await;
        inode
    }

    /// `fuse_do_getattr`.
    async fn get_attributes(
        &self,
        thread: &Rc<Thread>,
        inode: &Inode,
        handle: Option<u64>,
    ) -> Result<Attributes> {
        let version = self.version.get();
        let request = GetAttributesRequest {
            flags: if handle.is_some() { GET_HANDLE } else { 0 },
            handle: handle.unwrap_or(0),
            ..GetAttributesRequest::default()
        };
        let reply: AttributesReply = record(
            &self
                .ask(thread, Opcode::GetAttributes, inode, &[request.as_bytes()])
                .await?,
        );
        self.change_attributes(inode, reply.attributes, reply.valid, version)
            .await;
        Ok(reply.attributes)
    }

    /// `fuse_do_statx`.
    async fn get_status(&self, thread: &Rc<Thread>, inode: &Inode) -> Result<Statx> {
        let version = self.version.get();
        let request = StatxRequest {
            mask: (StatxFlags::BASIC_STATS | StatxFlags::BTIME).bits(),
            ..StatxRequest::default()
        };
        let reply = self
            .ask(thread, Opcode::Statx, inode, &[request.as_bytes()])
            .await?;
        let StatxReply { valid, statx, .. } = record(&reply);
        let attributes = Attributes {
            inode: statx.inode,
            size: statx.size,
            mode: statx.mode.into(),
            links: statx.links,
            mtime: statx.mtime.seconds as u64,
            mtime_nanoseconds: statx.mtime.nanoseconds,
            ctime: statx.ctime.seconds as u64,
            ctime_nanoseconds: statx.ctime.nanoseconds,
            ..inode.attributes.get()
        };
        inode.birth.set(Some(statx.btime));
        self.change_attributes(inode, attributes, valid, version).await;
        Ok(statx)
    }

    pub async fn stat(&self, thread: &Rc<Thread>, inode: &Inode, wants_birth: bool) -> Result<()> {
        let cached = basic_status(&inode.attributes.get());
        let status = match (wants_birth, inode.is_valid.get(), inode.birth.get()) {
            (false, true, _) => cached,
            (false, false, _) => basic_status(&self.get_attributes(thread, inode, None).await?),
            (true, true, Some(btime)) => Statx { btime, ..cached },
            (true, ..) => self.get_status(thread, inode).await?,
        };
        self.see_status(thread, inode.number, &status);

        // A documented difference: a new, empty file's times are estimates. Those that scripts set are small.
        if inode.id & ASSIGNED != 0 && status.size == 0 && status.mtime.seconds > 1 << 30 {
            thread.status.take();
            thread
                .seen
                .borrow_mut()
                .pop_if(|(_, fact, _)| matches!(fact, Fact::Mtime(_)));
        }
        Ok(())
    }

    /// A `stat` that the node intercepts, and lets `answer` serve without the kernel. Returns `None` if that declines.
    pub fn intercepted_stat(
        &self,
        thread: &Thread,
        (from, name): (&Inode, &str),
        wants_birth: bool,
        answer: impl FnOnce(StatCall<'_>) -> Option<Result<Status>>,
    ) -> Option<Result<()>> {
        let result = answer(StatCall {
            from: from.id,
            path: name.as_bytes(),
            follows: false,
            wants_birth,
        })?;

        // The oracle knows a file by the number that the kernel saw first.
        let number = |status: &Status| {
            let inodes = self.inodes.borrow();
            let known = inodes
                .values()
                .find(|inode| inode.attributes.get().inode == status.record.inode);
            known.map_or(status.record.inode, |inode| inode.number)
        };
        let is_target = |(of, target): &(u64, String)| (*of, &**target) == (from.id, name);
        if !name.is_empty() && !self.targets.borrow().values().any(is_target) {
            self.see(
                thread,
                from,
                Fact::Entry(name.to_owned(), result.as_ref().ok().map(number)),
            );
        }
        Some(result.map(|status| self.see_status(thread, number(&status), &status.record)))
    }

    fn see_status(&self, thread: &Thread, number: Number, attributes: &Statx) {
        if attributes.inode & ASSIGNED != 0 {
            self.violation.replace(Some(format!(
                "stat reports the placeholder {:x}",
                attributes.inode
            )));
        }

        let see = |fact| thread.seen.borrow_mut().push((number, fact, self.event.get()));
        let mode = u32::from(attributes.mode);
        let time = |time: StatxTime| crate::oracle::mtime(time.seconds, time.nanoseconds.into());
        thread.status.set(Some((number, *attributes)));
        see(Fact::Mode(mode));
        see(Fact::Links(attributes.links));
        if attributes.btime.seconds != 0 {
            see(Fact::Birth(time(attributes.btime)));
        }
        if mode & libc::S_IFMT == libc::S_IFREG {
            let size = attributes.size as usize / page_bytes();
            see(Fact::Size(size, size));
            see(Fact::Mtime(time(attributes.mtime)));
        }
    }

    /// Drops an unused inode with its names, as under memory pressure. Returns its ID.
    pub fn evict(&self, choice: usize) -> Option<u64> {
        let (mut inodes, mut dentries) = (self.inodes.borrow_mut(), self.dentries.borrow_mut());
        let is_unused = |inode: &Rc<Inode>| {
            let is_it =
                |dentry: &&Rc<Dentry>| dentry.inode.as_ref().is_some_and(|other| other.id == inode.id);
            let names = dentries
                .values()
                .filter(is_it)
                .filter(|dentry| Rc::strong_count(dentry) == 1);
            let has_children = dentries
                .iter()
                .any(|((parent, _), it)| *parent == inode.id && it.inode.is_some());
            Rc::strong_count(inode) == 1 + names.count() && !has_children
        };
        let unused: Vec<u64> = inodes
            .values()
            .filter(|inode| is_unused(inode))
            .map(|inode| inode.id)
            .collect();
        let inode = inodes.remove(&unused[choice.checked_rem(unused.len())?])?;

        dentries.retain(|(parent, _), it| {
            *parent != inode.id && it.inode.as_ref().is_none_or(|it| it.id != inode.id)
        });
        self.forget(inode.id, inode.lookups.get());
        Some(inode.id)
    }

    fn forget(&self, inode: u64, lookups: u64) {
        self.queue
            .borrow_mut()
            .push_back(Queued::Forget(ForgetOne { inode, lookups }));
    }
}
