//! Tests both ends of the home-node link over loopback, through a proxy that injects faults.

use std::io::{Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use afield_sync::mpsc;

use super::*;
use crate::byte_stream::{PlainStream, plain};

/// A TCP proxy that can cut or stall its connections.
struct Relay {
    address: SocketAddr,
    shared: Arc<RelayState>,
}

#[derive(Default)]
struct RelayState {
    sockets: Mutex<Vec<TcpStream>>,
    /// If true, the test proxy closes new connections immediately.
    closed: AtomicBool,
    /// If true, the test proxy keeps connections open but forwards no data.
    silent: AtomicBool,
    /// If true, the test proxy forwards at most 1 MB/s.
    slow: AtomicBool,
    connections: AtomicUsize,
    passed_bytes: AtomicUsize,
    /// If not zero, the test proxy pauses once `passed_bytes` has reached this value.
    passed_bytes_max: AtomicUsize,
}

impl RelayState {
    fn is_paused(&self) -> bool {
        let max = self.passed_bytes_max.load(Ordering::SeqCst);
        self.silent.load(Ordering::SeqCst) || (max != 0 && self.passed_bytes.load(Ordering::SeqCst) >= max)
    }
}

impl Relay {
    fn to(target: SocketAddr) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let relay = Self {
            address: listener.local_addr().unwrap(),
            shared: Arc::default(),
        };
        let shared = Arc::clone(&relay.shared);
        std::thread::spawn(move || {
            for near in listener.incoming() {
                let near = near.unwrap();
                if shared.closed.load(Ordering::SeqCst) {
                    continue;
                }
                shared.connections.fetch_add(1, Ordering::SeqCst);
                let far = TcpStream::connect(target).unwrap();
                // Lock first, so that `cut` cannot miss a connection that already carries data.
                let mut sockets = shared.sockets.lock();
                for (from, to) in [(&near, &far), (&far, &near)] {
                    let (mut from, mut to) = (from.try_clone().unwrap(), to.try_clone().unwrap());
                    let shared = Arc::clone(&shared);
                    std::thread::spawn(move || {
                        let mut buffer = vec![0; 30_000];
                        while let Ok(count @ 1..) = from.read(&mut buffer) {
                            while shared.is_paused() {
                                std::thread::sleep(Duration::from_millis(1));
                            }
                            if shared.slow.load(Ordering::SeqCst) {
                                std::thread::sleep(Duration::from_micros(count as u64));
                            }
                            if to.write_all(&buffer[..count]).is_err() {
                                break;
                            }
                            shared.passed_bytes.fetch_add(count, Ordering::SeqCst);
                        }
                        let _ = to.shutdown(Shutdown::Both);
                        let _ = from.shutdown(Shutdown::Both);
                    });
                }
                sockets.extend([near, far]);
            }
        });
        relay
    }

    /// Shuts down all connections through the test proxy.
    fn cut(&self) {
        for socket in self.shared.sockets.lock().drain(..) {
            let _ = socket.shutdown(Shutdown::Both);
        }
    }
}

fn quick(grace_ms: u64) -> Limits {
    Limits {
        ping_interval: Duration::from_millis(100),
        silence_max: Duration::from_millis(400),
        grace: Duration::from_millis(grace_ms),
        ..Limits::default()
    }
}

/// Returns limits under which a scheduling delay is not mistaken for a lost connection.
fn patient(grace_ms: u64) -> Limits {
    Limits {
        silence_max: Duration::from_secs(20),
        ..quick(grace_ms)
    }
}

/// Connects a home and a node through a test proxy. Returns home's end, the node's end and the proxy.
fn pair(limits: &Limits) -> (Carrier, Carrier, Relay) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let relay = Relay::to(listener.local_addr().unwrap());
    let (found, session) = mpsc::channel();
    let on_node = limits.clone();
    std::thread::spawn(move || {
        let soon = || Instant::now() + HANDSHAKE_TIMEOUT;
        let first = Arc::new(PlainStream::new(listener.accept().unwrap().0).unwrap());
        let node = Carrier::begin_on_node(first, on_node, SessionId([5; 16]), soon()).unwrap();
        node.start_maintenance().unwrap();
        found.send(node.clone()).unwrap();
        for socket in listener.incoming() {
            let socket = socket.unwrap();
            node.offer(move |deadline| plain()(socket, deadline));
        }
    });
    let address = relay.address;
    let dial: Dial = Box::new(move |session, _| {
        assert_eq!(session, SessionId([5; 16]));
        let later = |error: io::Error| RedialError::Temporary(error.to_string());
        let socket = TcpStream::connect(address).map_err(later)?;
        Ok(Arc::new(PlainStream::new(socket).map_err(later)?))
    });
    let first = Arc::new(PlainStream::new(TcpStream::connect(address).unwrap()).unwrap());
    let home =
        Carrier::begin_at_home(first, limits.clone(), dial, Instant::now() + HANDSHAKE_TIMEOUT).unwrap();
    home.start_maintenance().unwrap();
    (home, session.recv().unwrap(), relay)
}

const WAIT: Option<Duration> = Some(Duration::from_secs(20));

/// Sends and receives `count` frames, checking their order.
fn exchange(end: &Carrier, count: u64) {
    std::thread::scope(|scope| {
        scope.spawn(|| {
            for id in 0..count {
                let length = if id % 50 == 0 { 300_000 } else { id as usize % 500 };
                let payload = vec![id as u8; length];
                end.write_frame(Class::Ordered, Kind::Call, id, &[&payload])
                    .unwrap();
            }
        });
        for id in 0..count {
            let frame = end.read_frame(WAIT).unwrap();
            assert_eq!(frame.id, id);
            assert!(frame.payload.iter().all(|byte| *byte == id as u8));
        }
    });
}

#[test]
fn frames_arrive_once_and_in_order_though_connections_are_cut() {
    let (home, node, relay) = &pair(&quick(20_000));
    // The transfer must not get far ahead of the thread that cuts it.
    const LEAD_BYTES: usize = 1 << 20;
    let passed_bytes_max = &relay.shared.passed_bytes_max;
    passed_bytes_max.store(LEAD_BYTES, Ordering::SeqCst);
    std::thread::scope(|scope| {
        let (running, over) = mpsc::channel::<()>();
        scope.spawn(move || {
            let passed = || relay.shared.passed_bytes.load(Ordering::SeqCst);
            let (mut turn, mut cut_at) = (0, 0);
            // Cut by byte count, not by time: on a busy machine a timer would cut connections before they
            // carried any data.
            while over.recv_timeout(Duration::from_millis(1)) == Err(mpsc::RecvTimeoutError::Timeout) {
                if passed() < cut_at {
                    continue;
                }
                relay.cut();
                cut_at = passed() + 200_000;
                passed_bytes_max.store(cut_at + LEAD_BYTES, Ordering::SeqCst);
                turn += 1;
                if turn % 20 == 0 {
                    relay.shared.silent.store(true, Ordering::SeqCst);
                    std::thread::sleep(Duration::from_millis(500));
                    relay.shared.silent.store(false, Ordering::SeqCst);
                }
            }
        });
        let other = scope.spawn(|| exchange(node, 1000));
        exchange(home, 1000);
        other.join().unwrap();
        drop(running);
    });
    assert!(home.status().traffic.resumes > 3, "{:?}", home.status());
    home.shutdown();
    node.shutdown();
}

#[test]
fn both_ends_close_when_the_grace_period_expires() {
    let (home, node, relay) = pair(&patient(700));
    exchange_once(&home, &node);
    relay.shared.closed.store(true, Ordering::SeqCst);
    let began = Instant::now();
    relay.cut();
    for end in [&home, &node] {
        let error = end.read_frame(WAIT).unwrap_err();
        assert!(
            matches!(error, CarrierError::Ended(CloseReason::Dead(_))),
            "{error}"
        );
        assert!(
            error.to_string().starts_with("no connection for 0.7 s"),
            "{error}"
        );
        end.write_frame(Class::Ordered, Kind::Call, 1, &[]).unwrap_err();
    }
    assert!(began.elapsed() >= Duration::from_millis(600));
}

fn exchange_once(home: &Carrier, node: &Carrier) {
    for (from, to) in [(home, node), (node, home)] {
        from.write_frame(Class::Ordered, Kind::Call, 7, &[b"one", b"two"])
            .unwrap();
        assert_eq!(to.read_frame(WAIT).unwrap().payload, b"onetwo");
    }
}

#[test]
fn a_half_open_connection_is_noticed_and_replaced() {
    let (home, node, relay) = pair(&quick(20_000));
    exchange_once(&home, &node);
    let before = relay.shared.connections.load(Ordering::SeqCst);
    relay.shared.silent.store(true, Ordering::SeqCst);
    home.write_frame(Class::Ordered, Kind::Call, 1, &[b"into the hole"])
        .unwrap();
    while relay.shared.connections.load(Ordering::SeqCst) == before {
        std::thread::sleep(Duration::from_millis(5));
    }
    relay.shared.silent.store(false, Ordering::SeqCst);
    assert_eq!(node.read_frame(WAIT).unwrap().payload, b"into the hole");
    exchange_once(&home, &node);
    home.shutdown();
    assert!(matches!(
        node.read_frame(WAIT),
        Err(CarrierError::Ended(CloseReason::Closed))
    ));
}

#[test]
fn an_orderly_end_comes_after_everything_that_was_sent() {
    let (home, node, _relay) = pair(&patient(20_000));
    let payload = vec![3; 100_000];
    for id in 0..10 {
        home.write_frame(Class::Data { stream: 1 }, Kind::FileReply, id, &[&payload])
            .unwrap();
    }
    home.shutdown();
    for id in 0..10 {
        assert_eq!(node.read_frame(WAIT).unwrap().id, id);
    }
    assert!(matches!(
        node.read_frame(WAIT),
        Err(CarrierError::Ended(CloseReason::Closed))
    ));
    home.finish();
    node.finish();
}

/// A sender that is blocked by a full receive window and send queue continues once the peer starts reading.
#[test]
fn blocked_writer_resumes_when_the_peer_reads() {
    let limits = Limits {
        window_bytes: 1 << 20,
        ..quick(20_000)
    };
    let (home, node, _relay) = pair(&limits);
    let payload = vec![9; 100_000];
    std::thread::scope(|scope| {
        let writer = scope.spawn(|| {
            for id in 0..200 {
                home.write_frame(Class::Ordered, Kind::Call, id, &[&payload])
                    .unwrap();
            }
        });
        while home.status().traffic.waiting_bytes < 500_000 {
            std::thread::sleep(Duration::from_millis(1));
        }
        for id in 0..200 {
            assert_eq!(node.read_frame(WAIT).unwrap().id, id);
        }
        writer.join().unwrap();
    });
    assert_eq!(home.status().traffic.frames_out, 200);
    home.shutdown();
    node.shutdown();
}

#[test]
fn piggybacked_updates_surround_frames() {
    use crate::stream::{Socket, split, tests::check_piggyback_order};
    let (home, node, _relay) = pair(&quick(20_000));
    let (_, writer) = split(Socket::Carried(home.clone())).unwrap();
    let (mut reader, _keep) = split(Socket::Carried(node.clone())).unwrap();
    check_piggyback_order(&writer, &mut reader);
    home.shutdown();
    node.shutdown();
}

#[test]
fn wrong_secret_is_rejected() {
    let (home, node, _relay) = pair(&Limits::default());
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let thief = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
    let socket = listener.accept().unwrap().0;
    node.offer(move |deadline| plain()(socket, deadline));
    let greeting = Handshake::home_resumes(quick(1), Secret([1; 32]), 99, 0, [2; 32]);
    let thief = PlainStream::new(thief).unwrap();
    let error = run_handshake(&thief, greeting, Instant::now() + HANDSHAKE_TIMEOUT, || 0).unwrap_err();
    assert!(
        matches!(error, HandshakeError::Protocol(ProtocolError::Secret)),
        "{error}"
    );
    exchange_once(&home, &node);
    assert_eq!(node.status().traffic.resumes, 0);
    home.shutdown();
}

#[test]
fn file_data_is_compressed_on_a_slow_link() {
    let (home, node, relay) = pair(&Limits::default());
    relay.shared.slow.store(true, Ordering::SeqCst);
    let text = "movq %rsp, %rbp\n".repeat(4096).into_bytes();
    let mut sent = Vec::new();
    for (id, kind) in (0..).zip([Kind::FileReply; 8].into_iter().chain([Kind::HandleReply])) {
        let before = home.status().traffic.bytes_out;
        home.write_frame(Class::Ordered, kind, id, &[&text]).unwrap();
        let frame = node.read_frame(Some(Duration::from_secs(30))).unwrap();
        assert!((frame.kind, frame.id, &frame.payload) == (kind, id, &text));
        node.write_frame(Class::Ordered, Kind::File, id, &[]).unwrap();
        assert_eq!(home.read_frame(Some(Duration::from_secs(30))).unwrap().id, id);
        sent.push(home.status().traffic.bytes_out - before);
    }
    assert!(
        sent[..8].iter().all(|bytes| *bytes < 1000) && sent[8] > 65_536,
        "{sent:?}"
    );
}
