//! Ends a session, and wakes the threads that wait for its node or its deputies.

use std::sync::{Arc, OnceLock};

use afield_link::stream::Writer;
use afield_rpc::endpoint::Endpoint;

use super::deputy_table::DeputyTable;
use super::poller::Poller;
use crate::files::unlocks::Unlocks;
use crate::process::exiting::Exiting;
use crate::session::error::SessionError;

/// The reason why the session with a node ended.
#[derive(Debug, Clone)]
pub(crate) struct EndReason {
    /// The reason why the connection to the node ended, worded for the user.
    pub why: String,
    /// Whether the session ended because the agent is shutting down. If so, the node's jobs must not be
    /// restarted.
    pub stopped: bool,
    /// Whether the connection had been lost. Afterwards it looks so in any case, because the end closes it.
    pub was_down: bool,
}

/// Replies that are held back, and must reach the node before an orderly end.
pub(crate) trait Flush: std::fmt::Debug + Send + Sync {
    fn flush(&self);
}

#[derive(Debug)]
pub(crate) struct Ending {
    /// Set under the lock of `deputies`, so that a deputy is either dismissed or fails to register.
    reason: OnceLock<EndReason>,
    deputies: Arc<DeputyTable>,
    writer: Writer,
    calls: Arc<Endpoint<Writer>>,
    poller: Arc<Poller>,
    exiting: Arc<Exiting>,
    unlocks: Arc<Unlocks>,
    receipts: OnceLock<Box<dyn Flush>>,
}

impl Ending {
    pub(crate) fn new(
        deputies: &Arc<DeputyTable>,
        writer: &Writer,
        calls: &Arc<Endpoint<Writer>>,
        poller: &Arc<Poller>,
        exiting: &Arc<Exiting>,
        unlocks: &Arc<Unlocks>,
    ) -> Self {
        Self {
            reason: OnceLock::default(),
            deputies: Arc::clone(deputies),
            writer: writer.clone(),
            calls: Arc::clone(calls),
            poller: Arc::clone(poller),
            exiting: Arc::clone(exiting),
            unlocks: Arc::clone(unlocks),
            receipts: OnceLock::new(),
        }
    }

    pub(crate) fn set_receipts(&self, receipts: impl Flush + 'static) {
        self.receipts.get_or_init(|| Box::new(receipts));
    }

    /// Permanently closes the connection to the node. The event loop does the remaining cleanup.
    ///
    /// If `error` is only a failure to send, the connection stays open until the reading threads reach end
    /// of file.
    pub fn end(&self, error: &SessionError) {
        // Without its last receipts, the node would keep writes that have arrived.
        if let Some(receipts) = self.receipts.get()
            && matches!(
                error,
                SessionError::Idle | SessionError::Stopped | SessionError::Abandoned
            )
        {
            receipts.flush();
        }

        // A failed send also interrupts reading a deputy's messages, so its confirmations may never be seen.
        self.exiting.close();
        self.unlocks.close();
        if error.is_send_failure() {
            return;
        }

        let why = error.to_string();
        let reason = EndReason {
            why: why.clone(),
            stopped: matches!(error, SessionError::Stopped),
            was_down: !self.is_over() && self.writer.status().is_some_and(|link| link.down.is_some()),
        };
        let deputies = self.deputies.lock();
        if self.reason.set(reason).is_err() {
            return;
        }
        drop(deputies);

        self.writer.shutdown();
        self.calls.close(&why);
        self.poller.wake();
    }

    /// Ends the session if an operation on it has failed. For callers that cannot return the error.
    pub(crate) fn end_on_error(&self, result: Result<(), impl Into<SessionError>>) {
        if let Err(error) = result {
            self.end(&error.into());
        }
    }

    /// Returns whether the connection to the node has ended permanently.
    pub fn is_over(&self) -> bool {
        self.reason.get().is_some()
    }

    /// Returns whether the deputies' answers may go unread, because the link has failed.
    pub(crate) fn is_closed(&self) -> bool {
        self.exiting.is_closed()
    }

    pub(crate) fn reason(&self) -> Option<&EndReason> {
        self.reason.get()
    }
}
