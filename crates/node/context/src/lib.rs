//! The state that every part of a node's session uses: the guests, the link and home's cached answers.
//!
//! This crate never knows about home's file tree, the proxies or the tracer's state.
//!
//! * [`Context`]: the guests, the link, the FUSE devices and the state below.
//! * [`facts`]: cached results of queries to home about guests and the machine.
//! * [`children`]: which thread has forked each child.
//! * [`pacing`]: shares a full link among jobs.
//! * [`spool`], [`receipts`], [`exits`]: what home has yet to receive or confirm.
//! * [`threads`], [`tracer`]: the queues of the memory thread and the tracer.

pub mod children;
pub mod exits;
pub mod facts;
pub mod pacing;
pub mod receipts;
pub mod spool;
pub mod threads;
pub mod tracer;

use afield_fuse_device::connections::Connections;
use afield_fuse_device::owners::{IdMap, Ids, Owner};
use afield_guests::Guests;
use afield_link::control::HomeClient;
use afield_link::stream::Writer;
use afield_rpc::endpoint::Remote;

use crate::exits::Exits;
use crate::facts::Facts;
use crate::pacing::Pacer;
use crate::receipts::Receipts;
use crate::spool::Spool;
use crate::threads::{Callback, Queue};

/// The lowest part of a session.
#[derive(Debug)]
pub struct Context {
    /// The sending half of the link.
    pub writer: Writer,
    /// The RPC client for home's control interface.
    pub home: HomeClient<Remote<Writer>>,
    pub guests: Guests,
    pub facts: Facts,
    /// The FUSE devices, which take the replies to the node's kernel.
    pub kernel: Connections,
    pub spool: Spool,
    pub receipts: Receipts,
    exits: Exits,
    pacer: Pacer,
    user: Owner,
    id_map: Option<IdMap>,
    memory: Queue<Callback>,
}

impl Context {
    /// `ids` says which user and group IDs the sandbox maps. `user`, the user at home, is always among them.
    pub fn new(
        writer: Writer,
        home: HomeClient<Remote<Writer>>,
        guests: Guests,
        kernel: Connections,
        ids: Ids,
        user: Owner,
        memory: Queue<Callback>,
    ) -> Self {
        Self {
            writer,
            home,
            guests,
            facts: Facts::default(),
            kernel,
            spool: Spool::default(),
            receipts: Receipts::default(),
            exits: Exits::default(),
            pacer: Pacer::default(),
            user,
            id_map: IdMap::new(ids, user),
            memory,
        }
    }

    /// Returns the uid and gid of the user at home.
    pub fn user(&self) -> Owner {
        self.user
    }

    /// Returns whether the user at home is root. Root may perform operations at home that the node's kernel
    /// denies inside a sandbox.
    pub fn is_privileged(&self) -> bool {
        self.user.0 == 0
    }

    /// Returns the IDs that the sandbox maps, if it lacks some of home's.
    pub fn owners(&self) -> Option<&IdMap> {
        self.id_map.as_ref()
    }

    /// Runs `task` on the memory thread. The FUSE server's threads and the tracer must not access guest memory, which may be
    /// backed by a file whose requests wait for them.
    pub fn with_memory(&self, task: Callback) {
        self.memory.send(task);
    }
}
