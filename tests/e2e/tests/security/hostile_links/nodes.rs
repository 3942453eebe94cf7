//! Tests a home against misbehaving nodes.

use std::io::{ErrorKind, Read as _};
use std::net::{TcpListener, TcpStream};
use std::sync::Arc;
use std::time::{Duration, Instant};

use afield_e2e::{Arena, Running};
use afield_link::carrier::Carrier;
use afield_link::control::NODE_INTERFACE;
use afield_link::frame::Kind;
use afield_link::preamble::{Answer, PREAMBLE_BYTES, SessionId};
use afield_link::resume::Limits;
use afield_link::resume::handshake::Handshake;
use afield_link::resume::proof::Secret;
use afield_link::secure::{self, Identity, SecureStream};
use afield_link::stream::{self, Socket};
use afield_link::wire::{self, HandleHeader, HandleOp, Welcome};
use afield_linux::arch::Platform;

use super::raw::{Raw, attacks, whole};
use super::{BOUND, EMBEDDED, Scene, soon};

/// A mock node that home trusts.
struct MockNode {
    listener: TcpListener,
    identity: Identity,
    address: String,
}

impl MockNode {
    fn new(scene: &Scene) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        listener.set_nonblocking(true).unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let identity = Identity::ephemeral().unwrap();
        let key = identity.fingerprint().to_string();
        let trust = scene.arena.afield(&["trust", "add", "played", &address, &key]);
        scene.arena.run(&trust).expect_exit(0);
        Self {
            listener,
            identity,
            address,
        }
    }

    /// Accepts home's next connection, or returns `None` once the job has exited. Home may connect several
    /// times, because it retries if it loses the node before the job has started.
    fn accept(&self, job: &Running) -> Option<Raw> {
        let secured = secure::accept(self.accept_plain(job)?, &self.identity, soon()).unwrap();
        Some(Raw::new(SecureStream::new(secured).unwrap()))
    }

    /// Like [`Self::accept`], but stops before the TLS handshake.
    fn accept_plain(&self, job: &Running) -> Option<TcpStream> {
        let until = soon();
        let mut socket = loop {
            match self.listener.accept() {
                Ok((socket, _)) => break socket,
                Err(error) => assert_eq!(error.kind(), ErrorKind::WouldBlock),
            }
            if !job.is_alive() {
                return None;
            }
            assert!(
                Instant::now() < until,
                "no peer arrives, and the job does not end"
            );
            std::thread::sleep(Duration::from_millis(5));
        };
        socket.set_nonblocking(false).unwrap();
        socket.set_read_timeout(Some(BOUND)).unwrap();
        socket.read_exact(&mut [0; PREAMBLE_BYTES]).unwrap();
        Answer::Accepted.write(&mut socket).unwrap();
        Some(socket)
    }

    /// Starts a job on the mock node.
    fn job(&self, scene: &Scene) -> Running {
        let run = scene.arena.afield(&["run", "--on", &self.address, "true"]);
        scene.arena.start(&run)
    }
}

fn welcome() -> Vec<u8> {
    let welcome = Welcome {
        kernel: String::new(),
        cpu_model: String::new(),
        wall_ms: None,
        cpu: Default::default(),
        protocol: afield_link::PROTOCOL,
        version: "test".into(),
        platform: Platform::local(),
        refusal: None,
        name: "played".into(),
        cpus: 1,
        caches_contents: false,
        is_cache_warm: false,
        finds_copies: false,
        direct: Vec::new(),
        file_systems: 1,
        mount_paths: Vec::new(),
        outage: Default::default(),
        interfaces: vec![NODE_INTERFACE.offer()],
    };
    wire::encode(&welcome).unwrap()
}

#[track_caller]
fn expect_lost_node(job: Running, why: &str) {
    let outcome = job.wait();
    outcome.expect_exit(125);
    let message = outcome.message();
    assert!(
        message.contains("is gone: ") && message.contains(why),
        "{message}"
    );
}

#[test]
fn break_the_links_rules() {
    let mut scene = Scene::new();
    let played = MockNode::new(&scene);
    let first = whole(0, Kind::Welcome, &welcome());
    let second_welcome = whole(1, Kind::Welcome, &welcome());
    for (why, attack) in attacks().into_iter().chain([("Welcome", second_welcome)]) {
        let job = played.job(&scene);
        while let Some(raw) = played.accept(&job) {
            let session = SessionId::random().unwrap();
            raw.greet(Handshake::node_new(Limits::default(), session, Secret([7; 32])))
                .unwrap();
            raw.send(&first);
            raw.send(&first);
            raw.expect_more();
            assert!(raw.answers_ping(77), "{why}");
            raw.send(&attack);
            raw.expect_end(why);
        }
        expect_lost_node(job, why);
        scene.step();
    }
    scene.end();
}

/// Home's first messages cannot be sent, but the user needs the reason why the link has ended.
#[test]
fn break_a_rule_before_the_session_begins() {
    let scene = Scene::in_arena(Arena::with_pause_points(EMBEDDED));
    let played = MockNode::new(&scene);
    let (why, attack) = attacks().swap_remove(0);

    let job = played.job(&scene);
    while let Some(raw) = played.accept(&job) {
        let session = SessionId::random().unwrap();
        raw.greet(Handshake::node_new(Limits::default(), session, Secret([7; 32])))
            .unwrap();
        let hold = scene.arena.hold("agent-welcome");
        raw.send(&whole(0, Kind::Welcome, &welcome()));
        scene.arena.until_held(&hold);
        raw.send(&attack);
        raw.expect_end(why);
        scene.arena.release(hold);
    }

    expect_lost_node(job, why);
    scene.end();
}

/// A stop interrupts a read that has a timeout, as does a laptop's suspend.
#[test]
fn answer_the_handshake_after_home_was_stopped() {
    let scene = Scene::new();
    let played = MockNode::new(&scene);
    let job = played.job(&scene);
    let socket = played.accept_plain(&job).expect("the job waits");
    // Home has sent its first message, and waits for the answer.
    socket.peek(&mut [0]).unwrap();

    let agent = scene.arena.agent().expect("the agent runs");
    agent.stop();
    agent.resume();
    let secured = secure::accept(socket, &played.identity, soon()).expect("home completes the handshake");

    drop((secured, played));
    job.wait().expect_exit(125);
    scene.end();
}

#[test]
fn have_another_architecture() {
    let scene = Scene::new();
    let played = MockNode::new(&scene);
    // The rest of its message need not be readable here.
    let start = wire::encode(&(afield_link::PROTOCOL, "test", "riscv64", 4096_u64)).unwrap();

    let job = played.job(&scene);
    while let Some(raw) = played.accept(&job) {
        let session = SessionId::random().unwrap();
        let carrier =
            Carrier::begin_on_node(Arc::new(raw.stream), Limits::default(), session, soon()).unwrap();
        carrier.start_maintenance().unwrap();
        let (mut reader, writer) = stream::split(Socket::Carried(carrier)).unwrap();
        reader.set_timeout(Some(BOUND)).unwrap();
        assert_eq!(reader.read_frame().unwrap().kind, Kind::Hello);
        writer.write_frame(Kind::Welcome, 0, &[&start]).unwrap();
        assert!(reader.read_frame().is_err(), "home uses the node");
    }

    let outcome = job.wait();
    outcome.expect_exit(125);
    let message = outcome.message();
    assert!(message.contains("has the architecture riscv64"), "{message}");
    scene.end();
}

/// A node cannot use the descriptors of another node's guest.
#[test]
fn meddle_with_others() {
    let scene = Scene::new();
    let played = MockNode::new(&scene);
    let job = played.job(&scene);
    let session = SessionId::random().unwrap();
    let stream = Arc::new(played.accept(&job).expect("the job waits").stream);
    let carrier = Carrier::begin_on_node(stream, Limits::default(), session, soon()).unwrap();
    carrier.start_maintenance().unwrap();
    let (mut reader, writer) = stream::split(Socket::Carried(carrier)).unwrap();
    reader.set_timeout(Some(BOUND)).unwrap();
    assert_eq!(reader.read_frame().unwrap().kind, Kind::Hello);
    writer.write_frame(Kind::Welcome, 0, &[&welcome()]).unwrap();
    let handles = 8;
    for handle in 0..handles {
        let mut head = [0; size_of::<HandleHeader>()];
        head[..4].copy_from_slice(&(scene.job.pid() as u32).to_le_bytes());
        head[4] = HandleOp::Write as u8;
        head[8] = handle;
        head[16..24].fill(0xff);
        let id = u64::from(handle) + 1;
        writer
            .write_frame(Kind::Handle, id, &[&head, b"meddled"])
            .unwrap();
    }
    for _ in 0..handles {
        let reply = loop {
            let frame = reader.read_frame().unwrap();
            if frame.kind == Kind::HandleReply {
                break frame;
            }
        };
        let result = i64::from_le_bytes(*reply.payload.first_chunk().unwrap());
        assert!(result < 0, "{result}");
    }
    // Shut down the mock node, which fails its own job.
    drop(played);
    writer.shutdown();
    job.wait().expect_exit(125);
    scene.end();
}
