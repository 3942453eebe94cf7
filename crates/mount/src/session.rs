//! What the threads that serve files share, and what they need of the session around them.

use std::fmt::Debug;
use std::io;
use std::sync::Arc;
use std::thread;

use afield_guests::Guests;
use afield_link::control::HomeClient;
use afield_link::frame::Kind;
use afield_link::stream::Writer;
use afield_link::wire::HandleHeader;
use afield_rpc::endpoint::Remote;
use tracing::debug;

use crate::facts::Facts;
use crate::fs::connections::ConnectionSet;
use crate::fs::{Files, HomeReply};
use crate::leases::{Lease, Leases};

/// Stack of a session's threads; none of them recurses.
const STACK_BYTES: usize = 256 << 10;

/// What the threads that serve files share.
#[derive(Debug)]
pub struct Shared {
    /// To home.
    pub writer: Writer,
    /// What home can be asked to do.
    pub home: HomeClient<Remote<Writer>>,
    /// Who is in the world.
    pub guests: Guests,
    /// What home has said of them and of its machine.
    pub facts: Facts,
    /// The file door.
    pub files: Files,
    /// Places in memory that is shared with home, if this node is embedded.
    pub leases: Option<Arc<Leases>>,
    /// What they are a part of.
    pub session: Box<dyn Session>,
}

/// The session, as far as the file door needs it.
pub trait Session: Debug + Send + Sync {
    /// Has the tracer do something, after what it was ordered before.
    fn order(&self, order: Order);

    /// Has the memory thread do something: whoever serves files must not touch guest memory, which may be a file's.
    fn with_memory(&self, task: MemoryTask);

    /// A handle for a new home object.
    fn new_handle(&self) -> u64;

    /// Has the kernel write out what guests have stored in mapped files of these connections. Waits for that.
    ///
    /// # Errors
    /// The kernel's, or nobody can do it.
    fn write_out(&self, connections: ConnectionSet) -> io::Result<()>;

    /// Sees to an operation on a home object that is about to go there under a frame id. False: it goes.
    fn takes(&self, header: &HandleHeader, data: &[u8], id: u64) -> bool;

    /// Interrupts a request that has not gone home. False: home has it.
    fn interrupts(&self, id: u64) -> bool;
}

/// Work that touches guest memory.
pub type MemoryTask = Box<dyn FnOnce(&Arc<Shared>) + Send>;

/// What the file door has the tracer do. Threads are named by their id in the session's pid namespace.
pub enum Order {
    /// Give `reply`, an `EINTR`, to a thread whose call is to be restarted as natively.
    ReplyInterrupted { tid: i32, reply: Vec<u8> },
    /// Give `reply` to a thread, and correct the result of its call.
    Correct {
        tid: i32,
        correction: Correction,
        reply: Vec<u8>,
    },
    /// The working directory of a thread's process has links that are descriptors: have the notify door see which it reads. Then do this.
    WatchLinks {
        tid: i32,
        then: Box<dyn FnOnce() + Send>,
    },
    /// Whoever stops from now on stays so: the kernel is being told of changed files.
    Hush,
    /// Give `reply` to a thread, which is to stop before it gets to know it.
    ReplyHushed { tid: i32, reply: HomeReply },
}

/// What is put right of a call's result, where the node's kernel cannot show an object as it is.
#[derive(Debug)]
pub enum Correction {
    /// The file is this one, by home's `struct stat`.
    Status(Box<[u8; STAT_BYTES]>),
    /// The owner is what home says of the file that is shown.
    Owners,
    /// It is the name of a descriptor that a `readlink` has read: the notify door knows it. `former`: what its buffer held before, as the
    /// name shown may be shorter.
    Link { former: Vec<u8> },
    /// It opens what is no link natively.
    Opening,
    /// `statfs` shows a file system of this type, mounted with these flags.
    FileSystem { kind: u32, flags: u32 },
}

/// Bytes of the kernel's `struct stat` on x86-64.
pub const STAT_BYTES: usize = 144;

/// True for calls whose result can be corrected by home's `struct stat`.
pub fn is_status_call(number: u64) -> bool {
    matches!(
        number as i64,
        libc::SYS_stat | libc::SYS_lstat | libc::SYS_fstat | libc::SYS_newfstatat | libc::SYS_statx
    )
}

impl Shared {
    /// Has the memory thread do something.
    pub fn with_memory(&self, task: MemoryTask) {
        self.session.with_memory(task);
    }

    /// The place in shared memory that the operation under this frame id had, which is over.
    pub fn take_lease(&self, id: u64) -> Option<Lease> {
        self.leases.as_ref()?.take(id)
    }

    /// Asks home to interrupt a request.
    pub fn cancel(&self, id: u64) {
        if self.session.interrupts(id) {
            return;
        }
        if let Err(error) = self.writer.write_frame(Kind::Cancel, id, &[]) {
            debug!("cancelling: {error}");
        }
    }
}

/// Starts a thread of the session.
pub fn start(name: &str, body: impl FnOnce() + Send + 'static) -> io::Result<()> {
    thread::Builder::new()
        .name(name.to_owned())
        .stack_size(STACK_BYTES)
        .spawn(body)
        .map(drop)
}
