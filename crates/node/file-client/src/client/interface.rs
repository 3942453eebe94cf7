//! The types of the client's inputs and outputs.

use afield_abi::fuse::{EntryReply, Opcode, ReplyHeader};
use afield_fuse_device::RESERVED_BITS;
use afield_link::deferred::Scope;
use afield_link::post_op::{self, PostOp};
use afield_link::wire::WireError;
use afield_linux::Pid;
use zerocopy::FromBytes;

use crate::caches::holdings::Creator;
use crate::caches::written::Excerpt;
use crate::contents::{Chunks, Digest, Load};
use crate::table::Note;

/// The guest that has made a request.
#[derive(Debug, Clone, Copy)]
pub struct Caller {
    /// Its pid at home.
    pub pid: Pid,
    /// Whether it has executed its first program.
    pub has_started: bool,
    /// The first process of its job.
    pub job: Pid,
    /// The changes that its job may defer.
    pub scope: Scope,
    /// If its program is a build step, the first process of that step.
    pub step: Option<Pid>,
}

impl Caller {
    pub(super) fn creator(self) -> Creator {
        let (job, is_step) = (self.job, self.scope == Scope::BuildStep);
        Creator {
            job,
            step: is_step.then_some(job).or(self.step),
        }
    }
}

/// A question that only an inspection of the calling thread can answer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Question {
    /// In which system call is it? See [`RequestContext::call`].
    Call,
    /// Will it see the result of its `close`? See [`RequestContext::sees_result`].
    SeesResult,
}

/// The system calls that let the node answer a lookup.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CallKind {
    /// It changes a file by path, and neither opens it nor reports its attributes.
    ChangesByPath,
    MakesDirectory,
    Other,
}

/// The facts about a request that are not in its bytes.
#[derive(Debug, Default)]
pub struct RequestContext {
    pub caller: Option<Caller>,
    /// The caller is making the sandbox's mounts. Its lookups are recorded, and use only replies that home has meant for it.
    pub is_mounter: bool,
    /// The first mounts are not complete.
    pub is_building: bool,
    /// The file's data is on the node, and not at home.
    pub is_retained: bool,
    /// In addition, only this node's guests can write to it.
    pub is_unshared: bool,
    /// Home is away, and the spool has capacity for this request.
    pub may_spool: bool,
    /// Home assigns record locks to the kernel's lock owners rather than to deputies, as it does for contained jobs.
    pub has_lock_owners: bool,
    /// The reply from that data, if the request reads it.
    pub retained_reply: Option<Vec<u8>>,
    /// A copy of the request if it is a `WRITE`. It saves making one under the client's lock.
    pub copy: Option<Vec<u8>>,
    /// If this is set, no prefetched reply is used.
    pub note: Option<Note>,
    /// Set if the caller relies on an outdated version of the file that it changes.
    pub former_view: Option<super::FormerView>,

    pub call: Option<CallKind>,
    /// False for a close during exit or `execve`.
    pub sees_result: Option<bool>,
}

/// Something that the client's user has to do.
#[derive(Debug)]
pub enum Event {
    /// Send this reply to the kernel.
    Reply {
        bytes: Vec<u8>,
        treatment: Treatment,
    },
    /// Serve this request of the kernel again.
    Retry(Vec<u8>),
    /// Take note of this entry as if home had just replied with it. The reply for the kernel follows.
    FoundForMount(Awaited, EntryReply),
    Load(Load),
    Digest(Digest),
    /// Add these chunks to the disk cache.
    Save(Chunks),
    /// Hash these chunks and add them to the disk cache. Later loads should find them.
    SaveWritten(Vec<Excerpt>),
    /// Tell the user that this guest fetches much of a file that is too large for the disk cache.
    TooLarge {
        pid: Pid,
        bytes: u64,
    },
}

/// The treatment of the thread that receives a reply. A `Pid` is that thread's ID in the sandbox.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Treatment {
    Plain,
    /// Stop it before it returns to user mode, until the kernel has applied all invalidations.
    Stop(Pid),
    /// Its lookup has overlapped with a change, so the kernel may see one file under its old and its new name. A `rename`
    /// between those succeeds without any request, and must then be repeated. `stops` adds [`Stop`](Self::Stop).
    Contested {
        thread: Pid,
        stops: bool,
    },
    /// Its wait for a lock was interrupted, so the call restarts or fails as it would natively.
    Interrupted(Pid),
    /// Its `execve` must be repeated at home.
    ExecuteAtHome(Pid),
    /// Its `statfs` must report these values, which FUSE cannot pass on.
    FileSystem {
        thread: Pid,
        kind: u32,
        flags: u32,
    },
}

/// A request to which home is about to reply.
#[derive(Debug)]
pub struct Awaited {
    pub opcode: Opcode,
    pub inode: u64,
    /// The calling thread's ID in the sandbox.
    pub thread: Pid,
    pub is_mounter: bool,
    /// The request opens a file whose handle the kernel has already.
    pub is_behind: bool,
    pub note: Option<Note>,
}

/// A validated reply from home.
#[derive(Debug)]
pub struct HomeReply {
    pub unique: u64,
    /// Zero or a negated errno.
    pub error: i32,
    /// The reply for the kernel, with its header.
    pub bytes: Vec<u8>,
    pub(super) after: PostOp,
}

impl HomeReply {
    /// Parses the payload of the frame that answers request `unique`.
    ///
    /// # Errors
    /// Fails if it is malformed.
    pub fn parse(unique: u64, mut bytes: Vec<u8>) -> Result<Self, WireError> {
        let malformed = || WireError::Malformed("file reply");
        let (header, _) = ReplyHeader::read_from_prefix(&bytes).map_err(|_| malformed())?;
        let length = header.length as usize;
        if header.unique != unique || !(size_of::<ReplyHeader>()..=bytes.len()).contains(&length) {
            return Err(malformed());
        }

        let after = post_op::decode(&bytes[length..])?;
        if after.inodes.iter().any(|after| after.inode & RESERVED_BITS != 0) {
            return Err(malformed());
        }
        bytes.truncate(length);
        Ok(Self {
            unique,
            error: header.error,
            bytes,
            after,
        })
    }

    pub fn body(&mut self) -> &mut [u8] {
        &mut self.bytes[size_of::<ReplyHeader>()..]
    }
}
