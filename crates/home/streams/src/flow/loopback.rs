//! One end of a TCP connection between two guests of a node.
//!
//! The node delivers written data to the reader at once, and home repeats each write and read on the real sockets.
//! So any other call, a close or a move finds them in their native state.
//!
//! TCP may take a moment to carry data from one socket to the other. The reading socket then *lags* behind what guests
//! have seen, and requests on it wait.
//!
//! Connecting, socket options, the first transfers and the end of the stream wait for home, as do writes of
//! over [`WRITE_BYTES_MAX`](afield_link::streams::WRITE_BYTES_MAX), and calls with an address or ancillary
//! data. All data passes through home if
//!
//! * an end has `SO_RCVTIMEO`, `TCP_CORK`, `O_ASYNC` or a packet filter, or has been shut down or passed over
//!   a socket;
//! * a process with that connection has been moved or checkpointed;
//! * a deferred change of that node is unconfirmed, or one has ever failed in the session;
//! * home's kernel is older than Linux 5.14.

use std::os::fd::AsFd;

use afield_home_sys::stream::{self, ChannelId, ready_for};
use rustix::event::PollFlags;
use rustix::fs::OFlags;
use rustix::net::sockopt::{self, Timeout};
use tracing::debug;

use super::Flow;
use crate::local::Local;

#[derive(Debug, Default)]
pub(crate) struct Loopback {
    /// Whether the socket's options allowed delivery on the node after the last request. Only a request changes them.
    pub(super) is_direct: bool,
    /// Bytes that guests have read, and that have yet to be removed from the socket.
    pub(super) owed: usize,
}

impl Flow {
    /// Returns the network namespace and the identity of an established TCP socket.
    pub(crate) fn connection_identity(&self) -> Option<(u64, ChannelId)> {
        let socket = Some(self.file.as_fd()).filter(|socket| stream::is_established(*socket))?;
        stream::network_namespace(socket).zip(stream::channel_id(socket))
    }

    /// Records that guests of this node hold `peer`, the other end.
    pub(crate) fn join(&mut self, peer: ChannelId) {
        self.local = Some(Local::with_peer(peer));
        self.loopback.get_or_insert_default();
        self.writes = !self.ends;
        // Home knows the write position only if no write can be in flight.
        self.invalidated |= self.had_credit;
    }

    /// Decides whether the node may deliver data. If so, returns the total bytes written, and those sent to the node or read.
    pub(super) fn grant_delivery(&mut self) -> Option<stream::Positions> {
        let (loopback, socket) = (self.loopback.as_mut()?, self.file.as_fd());
        let is_allowed = self.backlog.is_empty()
            && self.waiting.is_empty()
            && sockopt::tcp_cork(socket) == Ok(false)
            && sockopt::socket_timeout(socket, Timeout::Recv) == Ok(None)
            && rustix::fs::fcntl_getfl(socket).is_ok_and(|flags| !flags.contains(OFlags::ASYNC))
            && !afield_linux::socket_options::may_have_filter(socket);

        let positions = is_allowed.then(|| stream::positions(socket)).flatten();
        loopback.is_direct = positions.is_some();
        positions.map(|positions| stream::Positions {
            read: positions.read + self.pushed as u64,
            ..positions
        })
    }

    /// Records that the node has added `count` bytes to its read-ahead data, and has woken the pollers.
    pub(crate) fn delivered(&mut self, count: usize) {
        if self.loopback.is_none() {
            return;
        }

        self.pushed += count;
        if let Some(reported) = &mut self.reported {
            reported.arrived += count as u64;
            reported.ready |= PollFlags::IN;
        }
    }

    /// Sends what Nagle's algorithm holds back, because the node has already reported it to the reader.
    pub(super) fn push(&self) {
        let set = |is_on| sockopt::set_tcp_nodelay(&self.file, is_on);
        if self.loopback.is_some()
            && sockopt::tcp_nodelay(&self.file) == Ok(false)
            && let Err(errno) = set(true).and_then(|()| set(false))
        {
            debug!("cannot push a connection's data: {errno}");
        }
    }

    /// Returns whether guests have read data that has yet to be removed from the socket.
    pub(crate) fn owes(&self) -> bool {
        self.loopback.as_ref().is_some_and(|loopback| loopback.owed > 0)
    }

    /// Removes the data that guests have read, as far as it has arrived.
    pub(crate) fn catch_up(&mut self) {
        let socket = self.file.as_fd();
        while let Some(loopback) = self.loopback.as_mut().filter(|loopback| loopback.owed > 0) {
            let has_ended = !ready_for(socket, PollFlags::RDHUP).is_empty();
            // Reading an empty socket would consume its pending error.
            let taken = stream::unread_bytes(socket).and_then(|unread| match unread {
                0 => Ok(0),
                _ => stream::consume(socket, unread.min(loopback.owed)),
            });

            match taken {
                Ok(0) if !has_ended => return,
                Ok(taken @ 1..) => loopback.owed -= taken,
                _ => {
                    debug!(?taken, "a connection has ended before data that a guest has read");
                    loopback.owed = 0;
                }
            }
        }
    }

    /// Returns whether a call on the socket could contradict what guests have seen: it has yet to lose data that they
    /// have read, to become readable, or to be closed by the peer.
    pub(crate) fn lags(&self) -> bool {
        let is_empty = || ready_for(self.file.as_fd(), PollFlags::IN).is_empty();
        self.loopback.is_some()
            && (self.owes() || !self.awaited.is_empty() || self.pushed > 0 && !self.disabled && is_empty())
    }
}
