//! Waits for the target of a move in a way that can be given up, since the process may be paused meanwhile.

use std::time::Duration;

use afield_link::stream::Writer;
use afield_rpc::CallError;
use afield_rpc::endpoint::{Pending, Remote};

use super::{MoveError, flatten_reply};
use crate::session::Session;

const CHECK_INTERVAL: Duration = Duration::from_millis(50);

/// An outstanding call to a node.
pub(super) type Answer<T> = Pending<Result<T, String>, Remote<Writer>>;

/// Fails if the move is no longer wanted.
pub(super) type Check<'a> = dyn Fn() -> Result<(), MoveError> + 'a;

pub(super) fn check_reachable(session: &Session) -> Result<(), MoveError> {
    match session.outages.contact().is_unreachable() {
        true => Err(MoveError::Silent(session.link.name().to_owned())),
        false => Ok(()),
    }
}

#[derive(Clone, Copy)]
pub(super) struct Waiter<'a> {
    pub(super) session: &'a Session,
    pub(super) check: &'a Check<'a>,
}

impl Waiter<'_> {
    /// Waits until the link has capacity for a frame of `bytes`.
    pub(super) fn capacity(&self, bytes: usize) -> Result<(), MoveError> {
        while !self.session.link.writer().await_capacity(bytes, CHECK_INTERVAL) {
            (self.check)()?;
        }
        Ok(())
    }

    /// Waits for the result of a call.
    pub(super) fn reply<T: serde::de::DeserializeOwned>(
        &self,
        begun: Result<Answer<T>, CallError>,
    ) -> Result<T, MoveError> {
        let mut answer = begun.map_err(|error| MoveError::link(self.session.link.name(), error))?;
        loop {
            answer = match answer.wait_for(CHECK_INTERVAL) {
                Ok(result) => return flatten_reply(self.session.link.name(), result),
                Err(answer) => answer,
            };
            (self.check)()?;
        }
    }
}
