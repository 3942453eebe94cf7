//! The messages between a job's init and its relay.

use std::net::SocketAddr;

use afield_link::wire::SpawnError;
use afield_linux::{Errno, Pid};
use serde::{Deserialize, Serialize};

use crate::services::Service;

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum ToRelay {
    /// The first message. It carries the master of the job's terminal, if any.
    Prepared(Result<(), SpawnError>),
    /// The deputy accepts requests.
    Start,
    /// The size of home's terminal may have changed.
    Resize,
    /// Connect a socket of this type at home. The relay sends the [`Outcome`] on the attached channel, and then receives there the
    /// socket with which it is to exchange the data.
    Connect(u32, Address, Option<Service>),
    /// Send the messages of the attached socket to this `NOTIFY_SOCKET` at home.
    Notifications(Vec<u8>),
    /// Exchange the messages of the attached socket with this UDP port.
    Datagrams(SocketAddr),
    /// Listen on this port of home's loopback, or on any for 0. The relay sends [`Bound`] on the attached channel, and again for each
    /// connection. Init answers those with a socket, if the job accepts the connection. When init shuts the channel down, the relay
    /// closes the port and then the channel.
    Publish(u16),
    /// Serve [`WatchRequest`]s on the attached channel, with an `inotify` instance at home.
    Watch,
    /// Send on the attached channel the [`Outcome`] of signal 0 for this process at home.
    Probe(Pid),
    /// Send the terminal's output so far, and answer with the same stop.
    Flush(Stop),
    /// Send what is left. Fork an heir if the job still has members, or clients of its published ports.
    End { has_members: bool },
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum FromRelay {
    /// A message for the user.
    Notice(String),
    /// The relay cannot continue, for this reason.
    Failed(String),
    Flushed(Stop),
    /// The relay has closed the master of the job's terminal.
    HungUp,
    /// Answers [`ToRelay::End`] with the heir's pid.
    Ended(Result<Option<Pid>, Errno>),
}

/// A stop of the first process, possibly for a signal that came from home.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Stop {
    pub signal: i32,
    pub is_relayed: bool,
}

pub(crate) type Outcome = Result<(), Errno>;
/// The port on which home listens.
pub(crate) type Bound = Result<u16, Errno>;

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Address {
    Internet(SocketAddr),
    Path(Vec<u8>),
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum WatchRequest {
    Add {
        path: Vec<u8>,
        mask: u32,
    },
    /// It has no answer.
    Remove(i32),
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum WatchReport {
    Added(Result<i32, Errno>),
    /// Whole events.
    Events(Vec<u8>),
}

/// Splits what was read from an `inotify` instance into its events.
pub(crate) fn watch_events(mut bytes: &[u8]) -> impl Iterator<Item = &[u8]> {
    std::iter::from_fn(move || {
        let length = u32::from_ne_bytes(*bytes.as_chunks().0.get(3)?);
        bytes.split_off(..size_of::<libc::inotify_event>() + length as usize)
    })
}
