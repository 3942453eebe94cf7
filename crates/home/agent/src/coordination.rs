//! Integrates the server for locks, mailboxes (message queues) and service names ([`afield_hub`]) into home's
//! daemon. The server gets access to the daemon's state and its connections to nodes.

use std::path::Path;
use std::sync::Arc;

use afield_hub::Journal;
use afield_link::control::NodeClient;
use afield_link::stream::Writer;
use afield_rpc::endpoint::Remote;

use crate::Agent;
use crate::session::Session;

impl afield_hub::Agent for Agent {
    fn runtime(&self) -> &Path {
        self.options.runtime.path()
    }

    fn key_file(&self) -> &Path {
        &self.options.key
    }

    fn sessions(&self) -> Vec<Arc<dyn afield_hub::Session>> {
        self.sessions().into_iter().map(|session| session as _).collect()
    }
}

impl afield_hub::Session for Session {
    fn number(&self) -> u64 {
        self.number
    }

    fn name(&self) -> &str {
        &self.name
    }

    fn node(&self) -> &NodeClient<Remote<Writer>> {
        &self.node
    }

    fn journal(&self) -> &Journal {
        &self.journal
    }

    fn has_guest(&self, pid: u32) -> bool {
        self.deputy(pid).is_some()
    }

    fn is_embedded(&self) -> bool {
        self.embedded_pid.is_some()
    }

    fn is_down(&self) -> bool {
        self.link()
            .transport
            .is_some_and(|transport| transport.down.is_some())
    }

    fn is_over(&self) -> bool {
        self.is_over()
    }

    fn fence(&self, pid: u32) {
        crate::recovery::lock_lost(self, pid);
    }

    fn unfence(&self, pid: u32) {
        self.recovery.fence.renew(pid);
    }
}
