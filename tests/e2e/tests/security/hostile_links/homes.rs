//! Tests a node against misbehaving homes.

use std::sync::Arc;
use std::time::Instant;

use afield_link::carrier::{Carrier, Dial, RedialError};
use afield_link::control::{HOME_INTERFACE, NODE_INTERFACE, NodeClient};
use afield_link::frame::Kind;
use afield_link::invalidation::FOREVER_SECONDS;
use afield_link::preamble::SessionId;
use afield_link::prefetch::{self, Item, PrefetchedRequest};
use afield_link::resume::handshake::Handshake;
use afield_link::resume::proof::Secret;
use afield_link::resume::{Limits, ProtocolError};
use afield_link::secure::Identity;
use afield_link::stream::{self, LinkError, Reader, Socket, Writer};
use afield_link::wire::{self, Hello, Welcome};
use afield_linux::arch::Platform;
use afield_linux::{Errno, Pid};
use afield_rpc::endpoint::Endpoint;

use super::raw::{CLOSE, Raw, attacks, record, whole};
use super::{BOUND, Scene, soon};

fn hello(home: u64, epoch: u64) -> Hello {
    Hello {
        protocol: afield_link::PROTOCOL,
        version: "test".into(),
        platform: Platform::local(),
        uid: 0,
        gid: 0,
        groups: Vec::new(),
        uname: [const { String::new() }; 6],
        monotonic_ns: 1,
        boottime_ns: 1,
        home,
        epoch,
        origin: Default::default(),
        mounts: vec![],
        interfaces: vec![HOME_INTERFACE.offer()],
        devices: Default::default(),
        resources: Default::default(),
    }
}

#[test]
fn break_the_links_rules() {
    let mut scene = Scene::new();
    let identity = scene.admitted();
    let before = scene.sessions();
    let first = whole(0, Kind::Hello, &wire::encode(&hello(7, 1)).unwrap());
    let second_hello = whole(1, Kind::Hello, &wire::encode(&hello(7, 1)).unwrap());
    for (what, attack) in attacks().into_iter().chain([("a second hello", second_hello)]) {
        let raw = Raw::dial(&scene.address, SessionId::default(), &identity).unwrap();
        raw.greet(Handshake::home_new(Limits::default())).unwrap();
        raw.send(&first);
        // A retransmitted piece is ignored.
        raw.send(&first);
        assert!(raw.answers_ping(77), "{what}");
        raw.send(&attack);
        raw.expect_end(what);
        let left = scene.arena.watch().until_none(BOUND, |process| {
            Some(process.parent) == scene.arena.node_pid() && !before.contains(&process.pid)
        });
        assert!(left.is_empty(), "{what}: {left:?}");
        scene.step();
    }
    scene.end();
}

/// Knowing the ID of a home-node session is not enough to reconnect to it. The node refuses attempts with
/// another home's key, a wrong session secret or an outdated connection number.
#[test]
fn come_for_a_session() {
    let mut scene = Scene::new();
    let thief = Identity::ephemeral().unwrap();
    let identity = scene.admitted();
    let home = scene.arena.fingerprint(scene.arena.afield(&[]));
    let keys = [
        home,
        identity.fingerprint().to_string(),
        thief.fingerprint().to_string(),
    ];
    scene
        .arena
        .admit(&format!("priority=normal {}\n", keys.join("\npriority=normal ")));
    let limits = Limits::default;
    let raw = Raw::dial(&scene.address, SessionId::default(), &identity).unwrap();
    let outcome = raw.greet(Handshake::home_new(limits())).unwrap();
    let (session, secret) = outcome.new_session.unwrap();
    raw.send(&whole(0, Kind::Hello, &wire::encode(&hello(7, 1)).unwrap()));
    assert!(raw.answers_ping(1));
    let address = scene.address.clone();
    let resume = |identity, secret, epoch| {
        let raw = Raw::dial(&address, session, identity).unwrap();
        let greeted = raw.greet(Handshake::home_resumes(limits(), secret, epoch, 0, [5; 32]));
        (raw, greeted)
    };
    let (other, greeted) = resume(&thief, secret, 9);
    assert!(greeted.is_err());
    other.expect_end("another home's key");
    let (_, greeted) = resume(&identity, Secret([0; 32]), 9);
    assert_eq!(
        greeted.unwrap_err().to_string(),
        ProtocolError::Secret.to_string()
    );
    let (other, greeted) = resume(&identity, secret, 1);
    greeted.unwrap();
    other.expect_end("an epoch that has been");
    assert!(raw.answers_ping(2));
    // A valid resumption takes over and closes the previous connection.
    let (next, greeted) = resume(&identity, secret, 2);
    greeted.unwrap();
    assert!(next.answers_ping(3));
    raw.expect_end("an earlier connection");
    let (other, greeted) = resume(&identity, secret, 2);
    greeted.unwrap();
    other.expect_end("the same epoch again");
    assert!(next.answers_ping(4));
    drop((raw, next));
    scene.step();
    // The node forgets a session that its home has closed.
    let (last, greeted) = resume(&identity, secret, 3);
    greeted.unwrap();
    last.send(&record(CLOSE, 0, 0, 0, 0));
    let until = soon();
    while Raw::dial(&scene.address, session, &identity).is_ok() {
        assert!(Instant::now() < until, "an ended session is still known");
    }
    scene.end();
}

/// Connects to the test's node, using the same handshake as a real home.
fn session(scene: &Scene, identity: &Identity, hello: &Hello) -> (Reader, Writer, Welcome) {
    let raw = Raw::dial(&scene.address, SessionId::default(), identity).unwrap();
    let dial: Dial = Box::new(|_, _| Err(RedialError::Permanent("one connection is enough".to_owned())));
    let carrier = Carrier::begin_at_home(Arc::new(raw.stream), Limits::default(), dial, soon()).unwrap();
    carrier.start_maintenance().unwrap();
    let (mut reader, writer) = stream::split(Socket::Carried(carrier)).unwrap();
    reader.set_timeout(Some(BOUND)).unwrap();
    let hello = wire::encode(hello).unwrap();
    writer.write_frame(Kind::Hello, 0, &[&hello]).unwrap();
    let frame = reader.read_frame().unwrap();
    assert_eq!(frame.kind, Kind::Welcome);
    let welcome = wire::decode(&frame.payload).unwrap();
    (reader, writer, welcome)
}

/// Returns whether a node keeps serving a home after receiving `payload` as a prefetch frame. Connects as a
/// home, sends the frame, and checks that the node still answers an RPC.
fn survives_prefetch(scene: &Scene, identity: &Identity, epoch: u64, payload: &[u8]) -> bool {
    let (mut reader, writer, welcome) = session(scene, identity, &hello(11, epoch));
    assert_eq!(welcome.refusal, None);
    let calls = Endpoint::new(writer.clone(), &[], &[&NODE_INTERFACE], &welcome.interfaces).unwrap();
    writer.write_frame(Kind::Prefetch, 0, &[payload]).unwrap();
    let node = NodeClient::new(calls.remote(0));
    let mut guests = match node.begin_guests() {
        Ok(guests) => guests,
        Err(_) => return false,
    };
    loop {
        match reader.read_frame() {
            Ok(frame) if frame.kind == Kind::Control => drop(calls.receive(&frame.payload).unwrap()),
            Ok(_) => {}
            Err(LinkError::Io(error)) => panic!("neither answered nor ended: {error}"),
            Err(_) => return false,
        }
        if let Some(answer) = guests.poll() {
            return answer.is_ok();
        }
    }
}

fn encode_answer(question: PrefetchedRequest<'_>, result: Result<&[u8], i32>) -> Vec<u8> {
    let mut payload = Vec::new();
    prefetch::append(
        &mut payload,
        &Item::Answer {
            request: question,
            result: result.map_err(Errno::from_raw),
        },
    );
    payload
}

fn name(name: &[u8]) -> PrefetchedRequest<'_> {
    PrefetchedRequest::Name { directory: 77, name }
}

/// A node disconnects a home that sends malformed prefetch data. Well-formed data with false contents does
/// not harm the node.
#[test]
fn answer_before_they_are_asked() {
    let mut scene = Scene::new();
    let identity = scene.admitted();
    let open = |node| PrefetchedRequest::Open {
        inode: node,
        executes: false,
        directory: false,
    };
    // Open replies with `FOPEN_KEEP_CACHE` and `FOPEN_DIRECT_IO`.
    let [kept, direct] =
        [2u8, 1].map(|flags| [[9, 0, 0, 0, 0, 0, 0, 0], [flags, 0, 0, 0, 0, 0, 0, 0]].concat());
    let (mut listing, mut pieces) = (Vec::new(), Vec::new());
    let entries = &[0xff; 300];
    prefetch::append(
        &mut listing,
        &Item::Listing {
            inode: 77,
            full: true,
            entries,
        },
    );
    let (node, first, end) = (78, 0, 60_000);
    prefetch::append(
        &mut pieces,
        &Item::Chunks {
            inode: node,
            first,
            end,
        },
    );
    let impossible = [
        vec![0],
        [[0xaa; 64], [0; 64]].concat(),
        encode_answer(name(b".."), Err(libc::ENOENT)),
        encode_answer(name(b"a/b"), Err(libc::ENOENT)),
        encode_answer(name(b"short"), Ok(b"entry")),
        // A positive entry without the required validity period.
        encode_answer(name(b"brief"), Ok(&[5; 128])),
        encode_answer(name(b"odd"), Err(-1)),
        encode_answer(PrefetchedRequest::Link { inode: 77 }, Ok(b"")),
        encode_answer(
            PrefetchedRequest::Link { inode: u64::MAX },
            Ok(b"of the node's own"),
        ),
        encode_answer(open(77), Ok(&direct)),
        encode_answer(open(77), Ok(&[&kept[..], b"garbage"].concat())),
        encode_answer(PrefetchedRequest::Access { inode: 77, mask: 4 }, Ok(b"more")),
        listing,
    ];
    for (at, payload) in impossible.iter().enumerate() {
        assert!(
            !survives_prefetch(&scene, &identity, 1 + at as u64, payload),
            "{at}"
        );
        scene.step();
    }
    // A negative entry: inode ID 0, valid until invalidated.
    let mut absent = [0; 128];
    absent[16..24].copy_from_slice(&FOREVER_SECONDS.to_ne_bytes());
    let many: Vec<u8> = (0..3000)
        .flat_map(|at| encode_answer(name(format!("name {at}").as_bytes()), Ok(&absent)))
        .collect();
    let twice = encode_answer(open(77), Ok(&kept)).repeat(2);
    for (at, payload) in [many, twice, pieces].iter().enumerate() {
        assert!(
            survives_prefetch(&scene, &identity, 100 + at as u64, payload),
            "{at}"
        );
        scene.step();
    }
    scene.end();
}

/// A malicious home cannot affect another home on the same node by using the victim's ID or its guests' pids.
#[test]
fn meddle_with_others() {
    let mut scene = Scene::new();
    let identity = scene.admitted();
    let incarnation = std::fs::read_to_string(scene.arena.runtime().join("incarnation")).unwrap();
    let (victim, _) = incarnation.split_once(' ').unwrap();
    let victim = u64::from_str_radix(victim, 16).unwrap();
    let (mut reader, writer, welcome) = session(&scene, &identity, &hello(victim, u64::MAX));
    assert_eq!(welcome.refusal, None);
    let calls = Endpoint::new(writer.clone(), &[], &[&NODE_INTERFACE], &welcome.interfaces).unwrap();
    let node = NodeClient::new(calls.remote(0));
    let pid = scene.job.pid() as u32;
    node.hold(Pid::new(pid)).unwrap();
    node.signal(Pid::new(pid), vec![9; 128]).unwrap();
    node.kill(Pid::new(pid)).unwrap();
    // The reply proves that the calls above have been processed.
    let mut guests = node.begin_guests().unwrap();
    let answer = loop {
        let frame = reader.read_frame().unwrap();
        if frame.kind == Kind::Control {
            calls.receive(&frame.payload).unwrap();
        }
        if let Some(answer) = guests.poll() {
            break answer.unwrap();
        }
    };
    assert_eq!(answer, []);
    scene.step();
    // A superseded epoch is refused.
    let (_, _, welcome) = session(&scene, &identity, &hello(8, 5));
    assert_eq!(welcome.refusal, None);
    let (_, _, welcome) = session(&scene, &identity, &hello(8, 4));
    let refusal = welcome.refusal.unwrap().to_string();
    assert!(refusal.contains("incarnation 4"), "{refusal}");
    writer.shutdown();
    scene.end();
}
