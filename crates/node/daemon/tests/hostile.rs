//! Tests real node processes against misbehaving homes. Each protocol violation must end only the offending
//! home's connection, with a clean error.

#[macro_use(test)]
extern crate afield_runner;
use afield_runner::main;

mod common;

use std::time::{Duration, Instant};

use afield_link::control::{NODE_INTERFACE, NodeClient};
use afield_link::frame::{FILE_ID, Kind, encode_head};
use afield_link::stream::{LinkError, Reader, Writer};
use afield_link::wire::{self, Welcome};
use afield_linux::Pid;
use afield_rpc::endpoint::{Connection, Endpoint, Remote};
use afield_rpc::envelope::Envelope;

use common::{answer, hello, spawn, start, welcome};

struct Attacked {
    child: std::process::Child,
    reader: Reader,
    writer: Writer,
    welcome: Welcome,
}

impl Attacked {
    fn new() -> Self {
        let (child, mut reader, writer) = start();
        writer
            .write_frame(Kind::Hello, 0, &[&wire::encode(&hello()).unwrap()])
            .unwrap();
        let welcome = welcome(&mut reader);
        assert_eq!(welcome.refusal, None);
        reader.set_timeout(Some(Duration::from_secs(20))).unwrap();
        Self {
            child,
            reader,
            writer,
            welcome,
        }
    }

    fn node(&self) -> NodeClient<Remote<Writer>> {
        let imports = [&NODE_INTERFACE];
        let calls = Endpoint::new(self.writer.clone(), &[], &imports, &self.welcome.interfaces).unwrap();
        NodeClient::new(calls.remote(0))
    }

    /// Asserts that the node process closes the connection and exits with an error. A panic or a fatal signal
    /// fails the test.
    fn expect_end(mut self, what: &str) {
        let error = loop {
            if let Err(error) = self.reader.read_frame() {
                break error;
            }
        };
        if matches!(&error, LinkError::Io(error) if error.kind() == std::io::ErrorKind::WouldBlock) {
            self.writer.shutdown();
            panic!("{what}: the link stays open");
        }
        let status = self.child.wait().unwrap();
        assert_eq!(status.code(), Some(1), "{what}: {status:?}");
    }
}

#[test]
fn a_hostile_home_loses_its_session_and_no_more() {
    // A well-behaved home's session, which must be unaffected.
    let mut other = Attacked::new();

    type Attack = fn(&Attacked);
    let attacks: [(&str, Attack); 12] = [
        ("a second hello", |it| {
            let again = wire::encode(&hello()).unwrap();
            it.writer.write_frame(Kind::Hello, 0, &[&again]).unwrap();
        }),
        ("a call, which only nodes make", |it| {
            it.writer.write_frame(Kind::Call, 1, &[&[0; 72]]).unwrap();
        }),
        ("a file request, which only nodes make", |it| {
            it.writer.write_frame(Kind::File, FILE_ID, &[&[0; 40]]).unwrap();
        }),
        ("a short file reply", |it| {
            it.writer.write_frame(Kind::FileReply, FILE_ID, &[b"x"]).unwrap();
        }),
        ("a short reply to an operation", |it| {
            it.writer
                .write_frame(Kind::HandleReply, FILE_ID | 1, &[b"x"])
                .unwrap();
        }),
        ("noise in place of a call", |it| {
            it.writer.write_frame(Kind::Control, 0, &[&[0xff; 40]]).unwrap();
        }),
        ("a call of an operation that there is not", |it| {
            let message = Envelope::Request {
                binding: 0,
                number: 1,
                floor: 1,
                operation: 999,
                arguments: &[],
            };
            it.writer.send(&message.encode()).unwrap();
        }),
        ("a call under a binding that there is not", |it| {
            let message = Envelope::Notification {
                binding: 7,
                number: 1,
                operation: 2,
                arguments: &[1],
            };
            it.writer.send(&message.encode()).unwrap();
        }),
        ("arguments that are others", |it| {
            let message = Envelope::Notification {
                binding: 0,
                number: 1,
                operation: 1,
                arguments: &[0xff, 0xff, 0xff],
            };
            it.writer.send(&message.encode()).unwrap();
        }),
        ("a call that comes again", |it| {
            let message = Envelope::Notification {
                binding: 0,
                number: 1,
                operation: 2,
                arguments: &[5],
            };
            for _ in 0..2 {
                it.writer.send(&message.encode()).unwrap();
            }
        }),
        ("a siginfo that is none", |it| {
            it.node().signal(Pid::new(4321), vec![1; 127]).unwrap();
        }),
        ("a binding where there is nothing to bind", |it| {
            let message = Envelope::Bind;
            it.writer.send(&message.encode()).unwrap();
        }),
    ];
    for (what, attack) in attacks {
        let attacked = Attacked::new();
        attack(&attacked);
        attacked.expect_end(what);
    }
    // Requests for pids that are not this home's guests are harmless.
    let node = other.node();
    for pid in [0, 1, 2, u32::MAX, i32::MAX as u32, std::process::id()].map(Pid::new) {
        node.kill(pid).unwrap();
        node.hold(pid).unwrap();
        node.release(pid).unwrap();
        node.priority(pid, -20).unwrap();
        node.ready(pid, u64::MAX, u32::MAX, 1).unwrap();
        node.signal(pid, vec![9; 128]).unwrap();
    }
    other.expect_start_of("execve");
}

impl Attacked {
    /// Asserts that the node process still responds and exits cleanly. The node is asked to start a
    /// nonexistent program, and must report that the operation named `step` failed.
    fn expect_start_of(&mut self, step: &str) {
        assert_eq!(self.refusal_of(spawn()).step.to_string(), step);
    }

    /// Asks the node for a start that must fail, and ends the session.
    fn refusal_of(&mut self, spawn: wire::Spawn) -> wire::SpawnError {
        let imports = [&NODE_INTERFACE];
        // Call numbers continue from the previous client's.
        let calls = Endpoint::new(self.writer.clone(), &[], &imports, &self.welcome.interfaces).unwrap();
        let node = NodeClient::new(calls.remote(0));
        let mut started = node.begin_start(spawn, Vec::new()).unwrap();
        let error = loop {
            let frame = self.reader.read_frame().unwrap();
            match frame.kind {
                Kind::File if frame.id & !FILE_ID != 0 => {
                    let reply = answer(&frame.payload);
                    self.writer
                        .write_frame(Kind::FileReply, frame.id, &[&reply])
                        .unwrap();
                }
                Kind::Control => {
                    calls.receive(&frame.payload).unwrap();
                    if let Some(result) = started.poll() {
                        break result.unwrap().unwrap_err();
                    }
                }
                _ => {}
            }
        };
        self.writer.shutdown();
        assert!(self.child.wait().unwrap().success());
        error
    }
}

/// A new guest opens home's paths before it drops its capabilities.
#[test]
fn a_home_cannot_name_the_memory_of_init() {
    let inherit = |name| {
        let path = format!("/.afield/proc/1/{name}").into_bytes();
        let object = wire::Inherited::Path {
            path,
            flags: 0,
            offset: 0,
        };
        let descriptors = vec![wire::Descriptor { number: 3, object }];
        Attacked::new().refusal_of(wire::Spawn {
            descriptors,
            ..spawn()
        })
    };

    assert_eq!(inherit("status").step.to_string(), "execve");
    assert_eq!(inherit("mem").errno, afield_linux::Errno::EACCES);
}

#[test]
fn an_announced_length_is_bounded() {
    use std::io::Write;
    use std::os::unix::net::UnixStream;
    let (mut raw, child) = common::start_raw();
    let mut head = encode_head(Kind::Hello, 0, 0).unwrap();
    head[..4].copy_from_slice(&u32::MAX.to_le_bytes());
    raw.write_all(&head).unwrap();
    let closed = |mut raw: UnixStream| {
        use std::io::Read;
        raw.set_read_timeout(Some(Duration::from_secs(20))).unwrap();
        matches!(raw.read(&mut [0; 16]), Ok(0))
    };
    assert!(closed(raw));
    let mut child = child;
    assert_eq!(child.wait().unwrap().code(), Some(1));
}

/// Checks that a node does not panic when home sends corrupted FUSE replies. The node may disconnect. The
/// requests come from a real kernel.
#[test]
fn damaged_file_replies() {
    let seconds = std::env::var("AFIELD_FUZZ_SECONDS")
        .ok()
        .and_then(|text| text.parse().ok());
    let end = Instant::now() + Duration::from_secs(seconds.unwrap_or(2));
    let mut random = afield_fuzz::Random::new(3);
    let (mut sessions, mut damaged) = (0, 0);
    // On a busy machine, the first sessions may time out before any reply has been damaged.
    while Instant::now() < end || (damaged == 0 && end.elapsed() < Duration::from_secs(20)) {
        let mut it = Attacked::new();
        it.reader.set_timeout(Some(Duration::from_millis(300))).unwrap();
        let node = it.node();
        let started = node.begin_start(spawn(), Vec::new()).unwrap();
        sessions += 1;
        let mut left = 200;
        while let Ok(frame) = it.reader.read_frame() {
            left -= 1;
            if left == 0 {
                break;
            }
            if frame.kind != Kind::File || frame.id & !FILE_ID == 0 {
                continue;
            }
            let mut reply = answer(&frame.payload);
            if random.below(3) == 0 {
                afield_fuzz::mutate(&mut random, &mut reply, &[]);
                damaged += 1;
            }
            if it
                .writer
                .write_frame(Kind::FileReply, frame.id, &[&reply])
                .is_err()
            {
                break;
            }
        }
        it.writer.shutdown();
        std::mem::forget(started);
        let status = it.child.wait().unwrap();
        assert!(
            matches!(status.code(), Some(0 | 1)),
            "session {sessions}: {status:?}"
        );
    }
    assert!(damaged > 0);
}
