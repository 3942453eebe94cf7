//! A TCP relay that simulates a long link by adding a fixed delay in each direction.
//!
//! Without a rate limit, its buffer bound is far above the bandwidth-delay product, so it only adds latency.
//! With a rate limit, it paces the data and buffers as much as a link of that rate with a queue of a few
//! milliseconds would.

use std::collections::VecDeque;
use std::io::{self, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::num::NonZeroU64;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use crate::sockets::die_with_parent;

/// Maximum number of bytes that a simulated link buffers in each direction. With a delay of 20 ms, this still
/// allows about 3 GB/s.
const IN_FLIGHT_BYTES_MAX: usize = 64 << 20;

/// Read size in bytes. A rate-limited relay uses the smaller `BLOCK_BYTES_PACED` for finer pacing.
const BLOCK_BYTES: usize = 256 << 10;
const BLOCK_BYTES_PACED: usize = 32 << 10;

/// Queue depth of a rate-limited link, as transmission time.
const QUEUE: Duration = Duration::from_millis(10);

/// Maximum number of concurrent connections. Further ones are closed immediately.
const CONNECTIONS_MAX: usize = 64;

const STACK_BYTES: usize = 64 << 10;

/// Parameters of a simulated network link between two machines.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct LinkProfile {
    /// One-way delay.
    pub delay: Duration,
    /// Optional bandwidth limit per direction, in bytes per second.
    pub rate: Option<NonZeroU64>,
}

impl LinkProfile {
    /// Returns the time needed to transmit `bytes` at the link's rate.
    pub(crate) fn transmit_time(&self, bytes: usize) -> Duration {
        self.rate.map_or(Duration::ZERO, |rate| {
            Duration::from_nanos((bytes as u128 * 1_000_000_000 / u128::from(rate.get())) as u64)
        })
    }

    /// Returns the maximum number of bytes in flight.
    fn in_flight_max(&self) -> usize {
        self.rate.map_or(IN_FLIGHT_BYTES_MAX, |rate| {
            let time = 2 * self.delay + QUEUE;
            ((time.as_secs_f64() * rate.get() as f64) as usize).clamp(BLOCK_BYTES, IN_FLIGHT_BYTES_MAX)
        })
    }
}

/// Queue of the data in flight in one direction.
#[derive(Default)]
struct DelayQueue {
    line: LinkProfile,
    state: Mutex<State>,
    changed: Condvar,
}

#[derive(Default)]
struct State {
    /// Queued blocks with their delivery times. An empty block marks end of stream.
    blocks: VecDeque<(Instant, Vec<u8>)>,
    bytes: usize,
    /// The time at which transmission of the last queued block completes.
    busy_until: Option<Instant>,
    /// True once a write to the destination socket has failed. The data in `blocks` will then never be
    /// delivered.
    broken: bool,
}

impl DelayQueue {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn wait<'a>(&self, state: MutexGuard<'a, State>) -> MutexGuard<'a, State> {
        self.changed.wait(state).unwrap_or_else(PoisonError::into_inner)
    }

    /// Queues a block, waiting while the queue is full. Returns `false` if the receiver is gone.
    fn put(&self, block: Vec<u8>) -> bool {
        let come = Instant::now();
        let mut state = self.lock();
        while state.bytes > 0 && state.bytes + block.len() > self.line.in_flight_max() && !state.broken {
            state = self.wait(state);
        }
        let gone =
            state.busy_until.map_or(come, |free| free.max(come)) + self.line.transmit_time(block.len());
        state.busy_until = Some(gone);
        let due = gone + self.line.delay;
        state.bytes += block.len();
        state.blocks.push_back((due, block));
        self.changed.notify_all();
        !state.broken
    }

    fn take(&self) -> (Instant, Vec<u8>) {
        let mut state = self.lock();
        loop {
            if let Some((due, block)) = state.blocks.pop_front() {
                state.bytes -= block.len();
                self.changed.notify_all();
                return (due, block);
            }
            state = self.wait(state);
        }
    }
}

/// Prints the listening address, then relays connections to `target` with a delay in each direction.
pub fn relay_with_delay(listen: SocketAddr, target: SocketAddr, line: LinkProfile) -> io::Result<()> {
    die_with_parent()?;
    let listener = TcpListener::bind(listen)?;
    writeln!(io::stdout(), "{}", listener.local_addr()?)?;
    relay(&listener, target, line)
}

/// Relays every connection to `target`, each over its own simulated link, until the process exits.
fn relay(listener: &TcpListener, target: SocketAddr, line: LinkProfile) -> io::Result<()> {
    // The default timer slack adds 50 µs to every sleep. New threads inherit this setting.
    rustix::thread::set_current_timer_slack(std::num::NonZeroU64::new(1))?;
    let count = Arc::new(());
    loop {
        let (near, _) = listener.accept()?;
        if Arc::strong_count(&count) > CONNECTIONS_MAX {
            continue;
        }
        let guard = Arc::clone(&count);
        std::thread::Builder::new()
            .stack_size(STACK_BYTES)
            .spawn(move || {
                // Both peers see a failure as a closed connection.
                let _ = connection(&near, target, line);
                drop(guard);
            })?;
    }
}

fn connection(near: &TcpStream, target: SocketAddr, line: LinkProfile) -> io::Result<()> {
    // Simulate the round trip of the TCP handshake.
    std::thread::sleep(2 * line.delay);
    let far = &TcpStream::connect(target)?;
    for socket in [near, far] {
        socket.set_nodelay(true)?;
    }
    std::thread::scope(|scope| {
        for (from, to) in [(near, far), (far, near)] {
            let way = Arc::new(DelayQueue {
                line,
                ..DelayQueue::default()
            });
            let feed = Arc::clone(&way);
            let builder = || std::thread::Builder::new().stack_size(STACK_BYTES);
            builder().spawn_scoped(scope, move || read(from, &feed))?;
            builder().spawn_scoped(scope, move || write(to, from, &way))?;
        }
        Ok(())
    })
}

fn read(mut from: &TcpStream, way: &DelayQueue) {
    let size = match way.line.rate {
        Some(_) => BLOCK_BYTES_PACED,
        None => BLOCK_BYTES,
    };
    let mut block = vec![0; size];
    loop {
        let count = match from.read(&mut block) {
            Ok(count) => count,
            Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
            // Treat a connection reset as end of stream.
            Err(_) => 0,
        };
        if !way.put(block[..count].to_vec()) || count == 0 {
            return;
        }
    }
}

fn write(mut to: &TcpStream, from: &TcpStream, way: &DelayQueue) {
    loop {
        let (due, block) = way.take();
        std::thread::sleep(due.saturating_duration_since(Instant::now()));
        if block.is_empty() {
            let _ = to.shutdown(Shutdown::Write);
            return;
        }
        if to.write_all(&block).is_err() {
            way.lock().broken = true;
            way.changed.notify_all();
            // Wake the reader thread, which may be blocked on this socket.
            let _ = from.shutdown(Shutdown::Both);
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DELAY: Duration = Duration::from_millis(40);
    const LINE: LinkProfile = LinkProfile {
        delay: DELAY,
        rate: None,
    };

    /// Connects through a new relay to a server that handles one connection with `serve`.
    fn through(line: LinkProfile, serve: impl FnOnce(TcpStream) + Send + 'static) -> TcpStream {
        let server = TcpListener::bind("127.0.0.1:0").unwrap();
        let target = server.local_addr().unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        std::thread::spawn(move || relay(&listener, target, line));
        std::thread::spawn(move || serve(server.accept().unwrap().0));
        TcpStream::connect(address).unwrap()
    }

    #[test]
    fn a_round_trip_takes_both_delays() {
        let mut socket = through(LINE, |mut socket| {
            let mut byte = [0];
            while socket.read_exact(&mut byte).is_ok() {
                socket.write_all(&byte).unwrap();
            }
        });
        let mut byte = [1];
        for _ in 0..3 {
            let start = Instant::now();
            socket.write_all(&byte).unwrap();
            socket.read_exact(&mut byte).unwrap();
            assert!(start.elapsed() >= 2 * DELAY);
        }
    }

    #[test]
    fn throughput_is_rate_limited() {
        const COUNT: usize = 1 << 20;
        let line = LinkProfile {
            delay: Duration::ZERO,
            rate: NonZeroU64::new(10 << 20),
        };
        let mut socket = through(line, |mut socket| {
            let mut all = Vec::new();
            socket.read_to_end(&mut all).unwrap();
            socket.write_all(&[u8::from(all.len() == COUNT)]).unwrap();
        });
        let start = Instant::now();
        socket.write_all(&vec![1; COUNT]).unwrap();
        socket.shutdown(Shutdown::Write).unwrap();
        let mut same = [0];
        socket.read_exact(&mut same).unwrap();
        assert_eq!(same, [1]);
        assert!(start.elapsed() >= Duration::from_millis(100));
    }

    #[test]
    fn data_and_eof_are_delivered() {
        const COUNT: usize = 4 << 20;
        let mut socket = through(LINE, |mut socket| {
            let mut all = Vec::new();
            socket.read_to_end(&mut all).unwrap();
            let same = all.iter().enumerate().all(|(at, byte)| *byte == at as u8);
            socket.write_all(&[u8::from(same && all.len() == COUNT)]).unwrap();
        });
        let bytes: Vec<u8> = (0..COUNT).map(|at| at as u8).collect();
        socket.write_all(&bytes).unwrap();
        socket.shutdown(Shutdown::Write).unwrap();
        let mut answer = Vec::new();
        socket.read_to_end(&mut answer).unwrap();
        assert_eq!(answer, [1]);
    }
}
