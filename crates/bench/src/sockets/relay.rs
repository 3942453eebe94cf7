//! A plain TCP relay. It opens one outgoing connection per incoming one and copies data both ways with `read`
//! and `write`.
//!
//! It uses one thread and edge-triggered epoll. Each direction buffers at most one block and reads no more
//! until that block is written.

use std::collections::HashMap;
use std::io::{self, Read, Write};
use std::net::{Shutdown, TcpListener, TcpStream};

use rustix::event::epoll;

use super::server::{accept, is_retryable};
use super::{BLOCK_BYTES, EVENTS, local, wait};

/// Epoll token of the listener. The sockets of pair N have the tokens 2N and 2N+1.
const LISTENER: u64 = u64::MAX;

/// Buffer and state of one direction of a relayed connection.
struct Direction {
    block: Vec<u8>,
    /// Offset of the first byte in `block` that the relay has yet to forward. The pending data ends at offset
    /// `to`.
    from: usize,
    to: usize,
    /// Whether the source may have unread data for which no further epoll event will arrive.
    readable: bool,
    /// Whether the source reached end of stream and the target was shut down for writing.
    ended: bool,
}

impl Direction {
    fn new() -> Self {
        Self {
            block: vec![0; BLOCK_BYTES],
            from: 0,
            to: 0,
            readable: false,
            ended: false,
        }
    }

    /// Copies data from `source` to `target` until either would block. `closing` means that the source
    /// reported a hangup and must be read to end of stream.
    fn pass(&mut self, source: &mut TcpStream, target: &mut TcpStream, closing: bool) -> io::Result<()> {
        while !self.ended {
            while self.from < self.to {
                match target.write(&self.block[self.from..self.to]) {
                    Ok(length) => self.from += length,
                    Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(()),
                    Err(error) if is_retryable(&error) => {}
                    Err(error) => return Err(error),
                }
            }
            if !self.readable {
                return Ok(());
            }
            match source.read(&mut self.block) {
                Ok(0) => {
                    self.ended = true;
                    target.shutdown(Shutdown::Write)?;
                }
                Ok(length) => {
                    (self.from, self.to) = (0, length);
                    // A short read drained the socket, so new data will raise an event.
                    self.readable = length == self.block.len() || closing;
                }
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => self.readable = false,
                Err(error) if is_retryable(&error) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }
}

struct Pair {
    sockets: [TcpStream; 2],
    /// Relay state for each direction: from the first socket to the second, and back.
    directions: [Direction; 2],
    /// For each socket, whether epoll has reported that its peer stopped sending.
    closing: [bool; 2],
}

impl Pair {
    fn handle(&mut self, side: usize, flags: epoll::EventFlags) -> io::Result<()> {
        use epoll::EventFlags as Flags;
        self.closing[side] |= flags.intersects(Flags::RDHUP | Flags::HUP | Flags::ERR);
        self.directions[side].readable |= self.closing[side] || flags.contains(Flags::IN);
        let [first, second] = &mut self.sockets;
        let [there, back] = &mut self.directions;
        there.pass(first, second, self.closing[0])?;
        back.pass(second, first, self.closing[1])
    }
}

/// Relays connections from `listener` to the local `port` until the idle timeout expires.
pub fn relay(listener: &TcpListener, port: u16) -> io::Result<()> {
    use epoll::EventFlags as Flags;
    listener.set_nonblocking(true)?;
    let epoll = epoll::create(epoll::CreateFlags::CLOEXEC)?;
    let add = |socket: std::os::fd::BorrowedFd<'_>, mark, flags| {
        epoll::add(&epoll, socket, epoll::EventData::new_u64(mark), flags)
    };
    add(std::os::fd::AsFd::as_fd(listener), LISTENER, Flags::IN)?;
    let mut pairs = HashMap::new();
    let mut number = 0;
    let mut events = Vec::with_capacity(EVENTS);
    loop {
        wait(&epoll, &mut events)?;
        for event in events.drain(..) {
            let mark = event.data.u64();
            if mark == LISTENER {
                let Some(caller) = accept(listener)? else {
                    continue;
                };
                let called = TcpStream::connect(local(port))?;
                called.set_nodelay(true)?;
                called.set_nonblocking(true)?;
                let sockets = [caller, called];
                for (socket, mark) in sockets.iter().zip(2 * number..) {
                    let flags = Flags::IN | Flags::OUT | Flags::RDHUP | Flags::ET;
                    add(std::os::fd::AsFd::as_fd(socket), mark, flags)?;
                }
                let pair = Pair {
                    sockets,
                    directions: [Direction::new(), Direction::new()],
                    closing: [false; 2],
                };
                pairs.insert(number, pair);
                number += 1;
                continue;
            }
            // Skip stale events of a pair that was just removed.
            let Some(pair) = pairs.get_mut(&(mark / 2)) else {
                continue;
            };
            // An error closes only this pair, which both of its peers will notice.
            let failed = pair.handle((mark % 2) as usize, event.flags).is_err();
            if failed || pair.directions.iter().all(|direction| direction.ended) {
                pairs.remove(&(mark / 2));
            }
        }
    }
}
