//! The errors that end a session, or keep a deputy from joining it.

use afield_link::stream::LinkError;
use afield_proto::channel::ChannelError;
use afield_rpc::endpoint::ReceiveError;
use afield_rpc::{BindError, CallError, DispatchError};
use thiserror::Error;

use crate::process::deputies::SendError;

/// An error or event that ends the session with a node.
#[derive(Debug, Error)]
pub enum SessionError {
    /// The link failed or was closed.
    #[error(transparent)]
    Link(#[from] LinkError),
    /// The node violated the protocol.
    #[error("protocol violation: {0}")]
    Violation(String),
    /// A message could not be decoded.
    #[error("protocol violation: {0}")]
    Wire(#[from] afield_link::wire::WireError),
    /// Sending to a deputy failed.
    #[error(transparent)]
    Send(#[from] SendError),
    /// A deputy's channel failed or carried invalid data.
    #[error(transparent)]
    Channel(#[from] ChannelError),
    /// An RPC to the node failed.
    #[error(transparent)]
    Call(#[from] CallError),
    /// The node lacks a required RPC interface.
    #[error("{0}: install the same version on both")]
    Interface(#[from] BindError),
    /// A system call failed.
    #[error("{0}")]
    Io(#[from] std::io::Error),
    /// The node closed its connection to home, for the given reason.
    #[error("{0}")]
    ClosedByNode(String),
    /// The agent is shutting down.
    #[error("the agent was stopped")]
    Stopped,
    /// Home closed the connection because it had no guests on the node. For example, home does this instead
    /// of reconnecting after losing contact.
    #[error("no contact")]
    Abandoned,
    /// The connection to the node reached its idle timeout.
    #[error("it was idle")]
    Idle,
}

impl SessionError {
    /// Returns the protocol error for a node that floods one descriptor with requests. Requests wait in a queue
    /// until the descriptor's buffered writes finish. Real guests cannot exceed that queue's limit.
    pub(super) fn flooded() -> Self {
        Self::Violation("too many requests about a connection".to_owned())
    }

    /// Returns whether the error only means that sending to the node has failed. Such an error does not close
    /// the connection, because frames that the node sent earlier, such as a guest's exit, must still be read.
    pub(super) fn is_send_failure(&self) -> bool {
        matches!(
            self,
            Self::Link(LinkError::Unsendable) | Self::Call(CallError::Connection(_))
        )
    }
}

impl From<ReceiveError> for SessionError {
    fn from(error: ReceiveError) -> Self {
        Self::Violation(error.to_string())
    }
}

/// The reason why a deputy has not been registered with a session.
#[derive(Debug, Error)]
pub(crate) enum JoinError {
    /// The session has ended. Holds its [`close_message`](super::outages::Outages::close_message).
    #[error("{0}")]
    Over(String),
    #[error("it has ended meanwhile")]
    Ended,
    #[error(transparent)]
    Session(#[from] SessionError),
}

impl From<DispatchError<SessionError>> for SessionError {
    fn from(error: DispatchError<SessionError>) -> Self {
        match error {
            DispatchError::Fault(error) => error,
            DispatchError::Call(error) => error.into(),
            error @ DispatchError::Arguments { .. } => Self::Violation(error.to_string()),
        }
    }
}

impl From<rustix::io::Errno> for SessionError {
    fn from(errno: rustix::io::Errno) -> Self {
        Self::Io(errno.into())
    }
}
