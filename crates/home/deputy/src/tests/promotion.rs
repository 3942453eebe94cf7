//! Tests of recreating at home the pipes and other kernel objects that a guest created on its node.

use std::io::Read;

use afield_link::promotion::{Contents, MakeRequest, NAME_BYTES_MAX, Object, PairEnd, SHUT_WRITING};
use afield_link::wire::{self, NODE_HANDLE};
use afield_linux::Errno;

use super::*;

const ONE: u64 = NODE_HANDLE | 1;
const OTHER: u64 = NODE_HANDLE | 2;

fn making(contents: Contents, flags: [i32; 2], handles: [u64; 2]) -> Vec<u8> {
    let ends = [0, 1].map(|end: usize| (handles[end] != 0).then_some(flags[end] as u32));
    let object = Object { ends, contents };
    wire::encode(&MakeRequest { handles, object }).unwrap()
}

fn pipe(flags: [i32; 2], ends: [u64; 2], capacity: u64, pieces: &[&[u8]]) -> Vec<u8> {
    let unread = with(pieces).unread;
    making(Contents::Pipe { capacity, unread }, flags, ends)
}

fn memfd(name: &[u8], ends: [u64; 2]) -> Vec<u8> {
    making(Contents::Memfd { name: name.into() }, [0; 2], ends)
}

fn make(deputy: &mut FakeAgent, request: &[u8]) -> i64 {
    let id = deputy.operate(HandleOp::Make, 0, (0, 0, 0), 0, request);
    deputy.operation_answer(id).0
}

fn read(deputy: &mut FakeAgent, handle: u64) -> (i64, Vec<u8>) {
    let id = deputy.operate(HandleOp::Read, handle, (-1, 0, 100), libc::O_NONBLOCK, &[]);
    deputy.operation_answer(id)
}

fn refused(errno: Errno) -> i64 {
    errno.negated()
}

const WRONLY: i32 = libc::O_WRONLY;

#[test]
fn pipe_contents_are_preserved() {
    let mut deputy = FakeAgent::start(&[]);
    let request = pipe([libc::O_NONBLOCK, WRONLY], [ONE, OTHER], 1 << 20, &[b"before"]);
    assert_eq!(make(&mut deputy, &request), 0);
    let id = deputy.operate(HandleOp::Write, OTHER, (-1, 0, 0), 0, b" and after");
    assert_eq!(deputy.operation_answer(id).0, 10);
    assert_eq!(read(&mut deputy, ONE), (16, b"before and after".to_vec()));
    assert_eq!(read(&mut deputy, ONE).0, refused(Errno::EAGAIN));
    let id = deputy.operate(HandleOp::GetFlags, OTHER, (0, 0, 0), 0, &[]);
    assert_eq!(deputy.operation_answer(id).0 as i32 & libc::O_NONBLOCK, 0);
    deputy.operate(HandleOp::Close, OTHER, (0, 0, 0), 0, &[]);
    assert_eq!(read(&mut deputy, ONE), (0, vec![]));
    let much = pipe([0, WRONLY], [NODE_HANDLE | 5, 0], 1 << 30, &[]);
    assert_eq!(make(&mut deputy, &much), refused(Errno::EINVAL));
    // An end without a handle is closed.
    let (again, last) = (NODE_HANDLE | 3, NODE_HANDLE | 4);
    let request = pipe([0, 0], [again, 0], 4096, &[b"last words"]);
    assert_eq!(make(&mut deputy, &request), 0);
    assert_eq!(read(&mut deputy, again), (10, b"last words".to_vec()));
    assert_eq!(read(&mut deputy, again), (0, vec![]));
    assert_eq!(make(&mut deputy, &pipe([0, WRONLY], [0, last], 4096, &[])), 0);
    let id = deputy.operate(HandleOp::Write, last, (-1, 0, 0), 0, b"x");
    assert_eq!(deputy.operation_answer(id).0, refused(Errno::EPIPE));
}

#[test]
fn pipe_packet_boundaries_are_preserved() {
    let mut deputy = FakeAgent::start(&[]);
    let flags = [0, WRONLY | libc::O_DIRECT];
    let request = pipe(flags, [ONE, OTHER], 65536, &[b"one", b"another"]);
    assert_eq!(make(&mut deputy, &request), 0);
    assert_eq!(read(&mut deputy, ONE), (3, b"one".to_vec()));
    assert_eq!(read(&mut deputy, ONE), (7, b"another".to_vec()));
}

fn pair(kind: i32, ends: [u64; 2], like: &[PairEnd; 2]) -> Vec<u8> {
    let contents = Contents::SocketPair {
        socket_type: kind as u64,
        ends: like.clone(),
    };
    making(contents, [libc::O_NONBLOCK; 2], ends)
}

fn with(waiting: &[&[u8]]) -> PairEnd {
    PairEnd {
        unread: waiting.iter().map(|piece| piece.to_vec()).collect(),
        ..PairEnd::default()
    }
}

#[test]
fn socketpair_contents_are_preserved() {
    let mut deputy = FakeAgent::start(&[]);
    let mut ends = [with(&[b"before"]), with(&[b"back"])];
    ends[1].shut = SHUT_WRITING;
    assert_eq!(
        make(&mut deputy, &pair(libc::SOCK_STREAM, [ONE, OTHER], &ends)),
        0
    );
    assert_eq!(read(&mut deputy, ONE), (6, b"before".to_vec()));
    assert_eq!(read(&mut deputy, ONE), (0, vec![]));
    let id = deputy.operate(HandleOp::Write, ONE, (-1, 0, 0), 0, b" and after");
    assert_eq!(deputy.operation_answer(id).0, 10);
    assert_eq!(read(&mut deputy, OTHER), (14, b"back and after".to_vec()));
    let packets = [NODE_HANDLE | 3, NODE_HANDLE | 4];
    // Larger than a socket's default send buffer.
    let large = vec![1; 250_000];
    let ends = [with(&[b"one", b"", b"another"]), with(&[&large])];
    assert_eq!(make(&mut deputy, &pair(libc::SOCK_SEQPACKET, packets, &ends)), 0);
    for message in [&b"one"[..], b"", b"another"] {
        let expected = (message.len() as i64, message.to_vec());
        assert_eq!(read(&mut deputy, packets[0]), expected);
    }
    assert_eq!(read(&mut deputy, packets[0]).0, refused(Errno::EAGAIN));
}

#[test]
fn closed_peer_is_reported() {
    let mut deputy = FakeAgent::start(&[]);
    let mut ends = [with(&[b"last words"]), PairEnd::default()];
    assert_eq!(make(&mut deputy, &pair(libc::SOCK_STREAM, [ONE, 0], &ends)), 0);
    assert_eq!(read(&mut deputy, ONE), (10, b"last words".to_vec()));
    assert_eq!(read(&mut deputy, ONE), (0, vec![]));
    ends[0].broken = true;
    assert_eq!(make(&mut deputy, &pair(libc::SOCK_STREAM, [OTHER, 0], &ends)), 0);
    assert_eq!(read(&mut deputy, OTHER), (10, b"last words".to_vec()));
    assert_eq!(read(&mut deputy, OTHER).0, refused(Errno::ECONNRESET));
}

#[test]
fn invalid_socketpairs_are_rejected() {
    let mut deputy = FakeAgent::start(&[]);
    let plain = [PairEnd::default(), PairEnd::default()];
    let mut broken = plain.clone();
    broken[0].broken = true;
    let mut pointer = plain.clone();
    pointer[0].options = vec![(libc::SO_ATTACH_FILTER, vec![1; 16])];
    let many = vec![&b"x"[..]; 100_000];
    let requests = [
        pair(libc::SOCK_RAW, [ONE, OTHER], &plain),
        pair(libc::SOCK_STREAM, [0, 0], &plain),
        pair(libc::SOCK_STREAM, [ONE, OTHER], &broken),
        pair(libc::SOCK_STREAM, [ONE, OTHER], &pointer),
        pair(libc::SOCK_DGRAM, [ONE, OTHER], &[with(&many), PairEnd::default()]),
    ];
    for request in &requests {
        assert!(make(&mut deputy, request) < 0);
    }
    assert_eq!(read(&mut deputy, ONE).0, refused(Errno::EBADF));
}

#[test]
fn eventfd_count_is_preserved() {
    let mut deputy = FakeAgent::start(&[]);
    let counter = |flags, end, count| making(Contents::Eventfd { count }, [flags, 0], [end, 0]);
    assert_eq!(make(&mut deputy, &counter(0, ONE, 7_000_000_000)), 0);
    let expected = 7_000_000_000u64.to_ne_bytes().to_vec();
    assert_eq!(read(&mut deputy, ONE), (8, expected));
    let flags = libc::EFD_SEMAPHORE | libc::O_NONBLOCK;
    assert_eq!(make(&mut deputy, &counter(flags, OTHER, 2)), 0);
    for _ in 0..2 {
        assert_eq!(read(&mut deputy, OTHER), (8, 1u64.to_ne_bytes().to_vec()));
    }
    assert_eq!(read(&mut deputy, OTHER).0, refused(Errno::EAGAIN));
    let impossible = counter(0, NODE_HANDLE | 3, u64::MAX);
    assert_eq!(make(&mut deputy, &impossible), refused(Errno::EINVAL));
}

#[test]
fn a_memory_file_is_sealed() {
    const SEALS: u64 = (libc::F_SEAL_WRITE | libc::F_SEAL_SHRINK | libc::F_SEAL_GROW) as u64;
    let mut deputy = FakeAgent::start(&[]);
    let request = memfd(b"some name", [ONE, 0]);
    assert_eq!(make(&mut deputy, &request), 0);
    let id = deputy.operate(HandleOp::Write, ONE, (5, 0, 0), 0, b"contents");
    assert_eq!(deputy.operation_answer(id).0, 8);
    let argument = 0o640 << 32 | SEALS;
    let id = deputy.operate(HandleOp::Seal, ONE, (7, argument, 0), libc::O_RDONLY, &[]);
    assert_eq!(deputy.operation_answer(id).0, 0);
    let shared = deputy.send_message(&ToDeputy::Share { handle: ONE }, None);
    let (id, message) = deputy.message();
    assert!(
        id == shared && matches!(message, FromDeputy::Shared(Ok(()))),
        "{message:?}"
    );
    let mut file = std::fs::File::from(deputy.incoming.take_descriptor().unwrap());
    let mut rest = String::new();
    file.read_to_string(&mut rest).unwrap();
    assert_eq!(rest, "ntents");
    let name = std::fs::read_link(format!("/proc/self/fd/{}", file.as_raw_fd())).unwrap();
    assert_eq!(name.to_str().unwrap(), "/memfd:some name (deleted)");
    let mode = rustix::fs::fstat(&file).unwrap().st_mode;
    assert_eq!(mode & 0o7777, 0o640);
    let seals = rustix::fs::fcntl_get_seals(&file).unwrap();
    assert_eq!(u64::from(seals.bits()), SEALS);
    // Sealing the file a second time fails.
    let id = deputy.operate(HandleOp::Seal, ONE, (0, SEALS, 0), 0, &[]);
    assert!(deputy.operation_answer(id).0 < 0);
}

#[test]
fn only_own_memory_files_are_sealed() {
    let file = rustix::fs::memfd_create("of home", rustix::fs::MemfdFlags::ALLOW_SEALING).unwrap();
    let mut deputy = FakeAgent::start(&[&file]);
    let id = deputy.operate(HandleOp::Seal, 1, (0, libc::F_SEAL_WRITE as u64, 0), 0, &[]);
    assert_eq!(deputy.operation_answer(id).0, refused(Errno::EINVAL));
    assert!(rustix::fs::fcntl_get_seals(&file).unwrap().is_empty());
}

#[test]
fn invalid_objects_are_rejected() {
    let mut deputy = FakeAgent::start(&[]);
    let both = [ONE, OTHER];
    let small = vec![0u8; 2 * afield_linux::arch::page_bytes() as usize];
    let name = vec![b'x'; NAME_BYTES_MAX + 1];
    let long = memfd(&name, [ONE, 0]);
    let requests = [
        // A handle outside the node's range, a duplicate handle, and no handles.
        pipe([0, WRONLY], [1, OTHER], 4096, &[]),
        pipe([0, WRONLY], [ONE, ONE], 4096, &[]),
        pipe([0, WRONLY], [0, 0], 4096, &[]),
        making(Contents::Eventfd { count: 1 }, [0; 2], both),
        memfd(b"", [0, ONE]),
        // Capacities that are too large for a pipe, or too small for the contents.
        pipe([0, WRONLY], both, u64::MAX, &[]),
        pipe([0, WRONLY], both, 1 << 40, &[]),
        pipe([0, WRONLY], both, 4096, &[&small]),
        long,
    ];
    for request in &requests {
        assert!(make(&mut deputy, request) < 0, "{request:?}");
    }
    for handle in both {
        assert_eq!(read(&mut deputy, handle).0, refused(Errno::EBADF));
    }
    // Handles already in use.
    assert_eq!(make(&mut deputy, &pipe([0, WRONLY], both, 4096, &[])), 0);
    let taken = pipe([0, WRONLY], [NODE_HANDLE | 3, OTHER], 4096, &[]);
    assert_eq!(make(&mut deputy, &taken), refused(Errno::EINVAL));
    assert_eq!(read(&mut deputy, NODE_HANDLE | 3).0, refused(Errno::EBADF));
}

#[test]
fn promotion_respects_the_descriptor_limit() {
    let mut deputy = FakeAgent::start(&[]);
    let limit = rustix::process::Rlimit {
        current: Some(40),
        maximum: Some(40),
    };
    let pid = deputy.pid.to_rustix();
    rustix::process::prlimit(pid, rustix::process::Resource::Nofile, limit).unwrap();
    let mut made = 0;
    let failed = loop {
        let ends = [NODE_HANDLE | (100 + made), NODE_HANDLE | (200 + made)];
        match make(&mut deputy, &pipe([0, WRONLY], ends, 4096, &[])) {
            0 => made += 1,
            errno => break errno,
        }
        assert!(made < 40);
    };
    assert_eq!(failed, refused(Errno::EMFILE));
    assert!(made > 5, "{made}");
    // Closing handles frees descriptors.
    deputy.operate(HandleOp::Close, NODE_HANDLE | 100, (0, 0, 0), 0, &[]);
    deputy.operate(HandleOp::Close, NODE_HANDLE | 200, (0, 0, 0), 0, &[]);
    assert_eq!(make(&mut deputy, &pipe([0, WRONLY], [ONE, OTHER], 4096, &[])), 0);
}
