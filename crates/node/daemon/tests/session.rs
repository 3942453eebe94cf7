//! Tests a node process against a mock home. The tests cover the handshake, creating a sandbox with an empty
//! root, and requests that the node must refuse.

#[macro_use(test)]
extern crate afield_runner;
use afield_runner::main;

mod common;

use std::os::unix::net::UnixStream;
use std::sync::Arc;

use afield_abi::fuse::{EntryReply, Opcode, ROOT_INODE, ReplyHeader, RequestHeader};
use afield_link::control::{NODE_INTERFACE, NodeClient};
use afield_link::frame::{FILE_ID, Kind};
use afield_link::invalidation::{self, Change, FOREVER_SECONDS};
use afield_link::prefetch;
use afield_link::stream::{LinkError, Reader, Writer};
use afield_link::wire::{self, Hello, Spawn};
use afield_linux::{Errno, Pid};
use afield_rpc::endpoint::Endpoint;
use zerocopy::{FromBytes, IntoBytes};

use common::{answer, hello, spawn, start, welcome};

#[test]
fn empty_sandbox_is_created_and_destroyed() {
    let (mut child, mut reader, writer) = start();
    writer
        .write_frame(Kind::Hello, 0, &[&wire::encode(&hello()).unwrap()])
        .unwrap();
    let welcome = welcome(&mut reader);
    assert_eq!(welcome.refusal, None);
    let calls = Endpoint::new(writer.clone(), &[], &[&NODE_INTERFACE], &welcome.interfaces).unwrap();
    let node = NodeClient::new(calls.remote(0));
    let mut start = node.begin_start(spawn(), Vec::new()).unwrap();
    // This home has only an empty root directory.
    let error = loop {
        let frame = reader.read_frame().unwrap();
        match frame.kind {
            Kind::File => {
                if frame.id & !FILE_ID != 0 {
                    writer
                        .write_frame(Kind::FileReply, frame.id, &[&answer(&frame.payload)])
                        .unwrap();
                }
            }
            Kind::Control => {
                assert!(calls.receive(&frame.payload).unwrap().is_none());
                if let Some(result) = start.poll() {
                    break result.unwrap().unwrap_err();
                }
            }
            other => panic!("{other:?}"),
        }
    };
    assert_eq!(
        (error.step, error.errno),
        (afield_link::wire::SpawnStep::Execute, Errno::ENOENT)
    );
    writer.shutdown();
    assert!(child.wait().unwrap().success());
}

#[test]
fn another_version_is_refused() {
    let (mut child, mut reader, writer) = start();
    let other = Hello {
        protocol: afield_link::PROTOCOL + 1,
        ..hello()
    };
    writer
        .write_frame(Kind::Hello, 0, &[&wire::encode(&other).unwrap()])
        .unwrap();
    let refusal = welcome(&mut reader).refusal.unwrap().to_string();
    let theirs = format!("protocol {}", other.protocol);
    assert!(refusal.contains(&theirs), "{refusal}");
    assert!(!child.wait().unwrap().success());
}

#[test]
fn another_architecture_is_refused() {
    let (mut child, mut reader, writer) = start();
    let mut other = hello();
    other.platform.architecture = "riscv64".to_owned();
    writer
        .write_frame(Kind::Hello, 0, &[&wire::encode(&other).unwrap()])
        .unwrap();
    let refusal = welcome(&mut reader).refusal.unwrap().to_string();
    assert!(
        refusal.contains("the home has the architecture riscv64"),
        "{refusal}"
    );
    assert!(!child.wait().unwrap().success());
}

#[test]
fn another_interface_is_refused() {
    let (mut child, mut reader, writer) = start();
    let mut other = hello();
    let needed = other.interfaces[0].version;
    other.interfaces[0].version += 1;
    writer
        .write_frame(Kind::Hello, 0, &[&wire::encode(&other).unwrap()])
        .unwrap();
    let refusal = welcome(&mut reader).refusal.unwrap().to_string();
    let reason = format!(
        "the other side has version {} of interface afield.home, this side needs version {needed}",
        needed + 1
    );
    assert!(refusal.contains(&reason), "{refusal}");
    assert!(!child.wait().unwrap().success());
}

#[test]
fn peer_that_sends_garbage_is_disconnected() {
    use std::io::Write;
    let (ours, theirs) = UnixStream::pair().unwrap();
    drop(theirs);
    drop(ours);
    let (mut child, mut reader, writer) = start();
    // A frame kind that is invalid as the first frame.
    writer.write_frame(Kind::FileReply, 3, &[b"noise"]).unwrap();
    assert!(matches!(
        reader.read_frame(),
        Err(LinkError::Closed | LinkError::Io(_))
    ));
    assert!(!child.wait().unwrap().success());
    std::io::stderr().flush().unwrap();
}

/// A mock home whose root directory is empty. It answers every FUSE lookup with a negative entry that never
/// expires.
struct Empty {
    reader: Reader,
    writer: Writer,
    calls: Arc<Endpoint<Writer>>,
    pid: Pid,
}

impl Empty {
    /// Asks the node to start the nonexistent `program`, and returns true if the mock home receives a FUSE
    /// lookup for that name. Calls `before` just before answering the lookup.
    fn is_asked_for(&mut self, program: &str, before: impl Fn(&Writer)) -> bool {
        self.pid = Pid::new(self.pid.get() + 1);
        let node = NodeClient::new(self.calls.remote(0));
        let mut start = node
            .begin_start(
                Spawn {
                    pid: self.pid,
                    program: format!("/{program}").into(),
                    ..spawn()
                },
                Vec::new(),
            )
            .unwrap();
        let mut asked = false;
        loop {
            let frame = self.reader.read_frame().unwrap();
            if frame.kind == Kind::Control {
                assert!(self.calls.receive(&frame.payload).unwrap().is_none());
                if let Some(result) = start.poll() {
                    assert_eq!(result.unwrap().unwrap_err().errno, Errno::ENOENT);
                    return asked;
                }
            }
            if frame.kind != Kind::File || frame.id & !FILE_ID == 0 {
                continue;
            }
            let (header, body) = RequestHeader::ref_from_prefix(&frame.payload).unwrap();
            let reply = match Opcode::from_wire(header.opcode) {
                Some(Opcode::Lookup) => {
                    if body.strip_suffix(b"\0") == Some(program.as_bytes()) {
                        before(&self.writer);
                        asked = true;
                    }
                    none(header.unique)
                }
                _ => answer(&frame.payload),
            };
            let sent = self.writer.write_frame(Kind::FileReply, frame.id, &[&reply]);
            sent.unwrap();
        }
    }
}

/// Builds a FUSE lookup reply saying that the name does not exist. The kernel may cache that answer
/// indefinitely.
fn none(unique: u64) -> Vec<u8> {
    let reply = ReplyHeader {
        length: (size_of::<ReplyHeader>() + size_of::<EntryReply>()) as u32,
        error: 0,
        unique,
    };
    [reply.as_bytes(), no_entry().as_bytes()].concat()
}

fn no_entry() -> EntryReply {
    EntryReply {
        entry_valid: FOREVER_SECONDS,
        ..EntryReply::default()
    }
}

/// Sends the node an unsolicited lookup result: `name` does not exist in home's root directory.
fn tell_early(writer: &Writer, name: &[u8]) {
    let question = prefetch::PrefetchedRequest::Name {
        directory: ROOT_INODE,
        name,
    };
    let body = no_entry();
    let item = prefetch::Item::Answer {
        request: question,
        result: Ok(body.as_bytes()),
    };
    let mut payload = Vec::new();
    prefetch::append(&mut payload, &item);
    writer.write_frame(Kind::Prefetch, 0, &[&payload]).unwrap();
}

/// The node must discard a prefetched lookup result that was queued behind a cache invalidation. Later
/// replies from home can overtake the queued result and make it stale. For example, the result may say that a
/// file is missing after a guest has created the file.
#[test]
fn delayed_prefetch_replies_are_discarded() {
    let (mut child, mut reader, writer) = start();
    writer
        .write_frame(Kind::Hello, 0, &[&wire::encode(&hello()).unwrap()])
        .unwrap();
    let welcome = welcome(&mut reader);
    let calls = Endpoint::new(writer.clone(), &[], &[&NODE_INTERFACE], &welcome.interfaces).unwrap();
    let mut home = Empty {
        reader,
        writer,
        calls,
        pid: Pid::new(5000),
    };
    let nothing = |_: &Writer| {};
    assert!(home.is_asked_for("known", nothing));
    // The kernel blocks entry invalidations in a directory while a lookup there is pending.
    let asked = home.is_asked_for("slow", |writer| {
        let mut news = Vec::new();
        let change = Change::Name {
            directory: ROOT_INODE,
            name: b"known",
        };
        invalidation::append(&mut news, change).unwrap();
        tell_early(writer, b"early");
        writer.write_frame(Kind::Invalidate, 0, &[&news]).unwrap();
        tell_early(writer, b"late");
    });
    assert!(asked);
    assert!(!home.is_asked_for("early", nothing));
    assert!(home.is_asked_for("late", nothing));
    home.writer.shutdown();
    assert!(child.wait().unwrap().success());
}
