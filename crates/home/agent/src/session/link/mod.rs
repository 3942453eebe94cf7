//! The link to the node, and what the node has said about itself.
//!
//! Owns the sending side of the link, the RPC endpoint, the cached load and clock skew, and the memory pages in transit.
//! It knows nothing of guests. The receiving side belongs to the dispatchers, so no part can read a frame out of order.

pub(crate) mod load_cache;
mod memory;
mod page_size;
pub(crate) mod sent_pages;
pub(crate) mod turn;
mod wall_clock;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use afield_link::control::{HOME_INTERFACE, NODE_INTERFACE, NodeClient};
use afield_link::stream::Writer;
use afield_link::wall_clock::Skew;
use afield_link::wire::Welcome;
use afield_linux::Pid;
use afield_rpc::endpoint::{Endpoint, Remote};

use self::load_cache::LoadCache;
use self::memory::ReceivedChunks;
use self::sent_pages::SentPages;
use self::wall_clock::WallClock;
use crate::session::error::SessionError;

/// The id to assign to the next connection to a node.
static SESSION_NEXT: AtomicU64 = AtomicU64::new(1);

/// The client of a node's RPC interface.
pub(crate) type NodeCalls = NodeClient<Remote<Writer>>;

/// The identity of a session, and the means to send to its node.
#[derive(Debug)]
pub(crate) struct NodeLink {
    /// The node's name as the user first gave it.
    name: String,
    /// The id of the session, unique within the agent.
    number: u64,
    /// The node's handshake message.
    welcome: Welcome,
    /// Set only for the embedded node.
    embedded_pid: Option<Pid>,
    writer: Writer,
    /// For calls in both directions.
    endpoint: Arc<Endpoint<Writer>>,
    node: NodeCalls,
    /// The memory received from guests that are leaving the node.
    memory: ReceivedChunks,
    sent_pages: SentPages,
    load_cache: LoadCache,
    clock: WallClock,
}

impl NodeLink {
    pub(super) fn new(
        name: String,
        embedded_pid: Option<Pid>,
        writer: Writer,
        welcome: Welcome,
        skew: Option<Skew>,
    ) -> Result<Self, SessionError> {
        let endpoint = Endpoint::new(
            writer.clone(),
            &[&HOME_INTERFACE],
            &[&NODE_INTERFACE],
            &welcome.interfaces,
        )?;

        Ok(Self {
            name,
            number: SESSION_NEXT.fetch_add(1, Ordering::Relaxed),
            welcome,
            embedded_pid,
            writer,
            node: NodeClient::new(endpoint.remote(0)),
            endpoint,
            memory: ReceivedChunks::default(),
            sent_pages: SentPages::default(),
            load_cache: LoadCache::default(),
            clock: WallClock::new(skew),
        })
    }
}

/// The components that the parts above use directly.
impl NodeLink {
    pub fn name(&self) -> &str {
        &self.name
    }

    pub fn number(&self) -> u64 {
        self.number
    }

    pub fn welcome(&self) -> &Welcome {
        &self.welcome
    }

    pub fn embedded_pid(&self) -> Option<Pid> {
        self.embedded_pid
    }

    pub fn writer(&self) -> &Writer {
        &self.writer
    }

    pub fn endpoint(&self) -> &Arc<Endpoint<Writer>> {
        &self.endpoint
    }

    pub fn node(&self) -> &NodeCalls {
        &self.node
    }

    pub fn memory(&self) -> &ReceivedChunks {
        &self.memory
    }

    pub fn sent_pages(&self) -> &SentPages {
        &self.sent_pages
    }

    pub fn clock(&self) -> &WallClock {
        &self.clock
    }
}
