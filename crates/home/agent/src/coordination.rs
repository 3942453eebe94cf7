//! Integrates the server for locks, mailboxes (message queues) and service names ([`afield_hub`]) into home's
//! daemon. The server gets access to the daemon's state and its connections to nodes.

use std::path::Path;
use std::sync::Arc;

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
    fn has_guest(&self, pid: u32) -> bool {
        self.deputy(pid).is_some()
    }

    fn is_down(&self) -> bool {
        self.link()
            .transport
            .is_some_and(|transport| transport.down.is_some())
    }

    fn fence(&self, pid: u32) {
        crate::recovery::lock_lost(self, pid);
    }

    fn unfence(&self, pid: u32) {
        self.recovery.fence.renew(pid);
    }
}
