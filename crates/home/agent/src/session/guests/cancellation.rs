//! Cancels a node's request wherever it waits.

use afield_link::frame::Kind;
use afield_linux::Errno;
use afield_streams::table::Cancelled;

use super::Guests;
use super::pending::Outstanding;
use crate::session::error::SessionError;

impl Guests {
    /// Interrupts the guest's forwarded call or lock wait `id`, which the node has cancelled. Home still
    /// sends a reply for `id`.
    pub(crate) fn cancel(&self, id: u64) -> Result<(), SessionError> {
        let is_homeward = |what: Option<&mut Outstanding>| matches!(what, Some(Outstanding::Homeward(_)));
        if self.pending.with(id, is_homeward) && self.pending.remove(id).is_some() {
            return self.replies.fail_call(id, Errno::EINTR);
        }

        let deputy = match self.pending.interrupt(id) {
            Some(deputy) => Some(deputy),
            None => match self.streams.cancel(id) {
                Some(Cancelled::Deferred(Kind::Call)) => return self.replies.fail_call(id, Errno::EINTR),
                Some(Cancelled::Deferred(_)) => return self.replies.fail_operation(id, Errno::EINTR),
                // The request may have reached the deputy in the meantime.
                Some(Cancelled::Passing) => self.pending.interrupt(id),
                None => None,
            },
        };
        let Some(deputy) = deputy else {
            return Ok(());
        };
        let _sent = deputy.status.lock();
        self.channels.deliver(&deputy, Kind::Cancel, id, &[])
    }
}
