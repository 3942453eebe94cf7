//! Starts real node processes for tests that act as home.

// Each test binary uses only some of these helpers.
#![allow(dead_code)]

use std::os::unix::net::UnixStream;
use std::process::{Child, Command};

use afield_abi::fuse::{Attributes, AttributesReply, Opcode, ROOT_INODE, ReplyHeader, RequestHeader};
use afield_link::control::HOME_INTERFACE;
use afield_link::frame::Kind;
use afield_link::stream::{self, Reader, Socket, Writer};
use afield_link::wire::{self, Hello, Spawn, Welcome};
use afield_linux::Pid;
use afield_linux::arch::Platform;
use zerocopy::{FromBytes, IntoBytes};

/// The environment variable that passes a socket's descriptor number to the node process under test. The
/// socket is connected to the mock home.
const SESSION: &str = "AFIELD_TEST_SESSION";

pub fn hello() -> Hello {
    Hello {
        protocol: afield_link::PROTOCOL,
        version: "test".into(),
        platform: Platform::local(),
        uid: 1000,
        gid: 1000,
        groups: vec![],
        uname: ["Linux", "home", "1", "1", "x86_64", ""].map(str::to_owned),
        monotonic_ns: 5_000_000_000,
        boottime_ns: 7_000_000_000,
        home: 1,
        epoch: 1,
        origin: Default::default(),
        mounts: vec![],
        interfaces: vec![HOME_INTERFACE.offer()],
        devices: Default::default(),
        resources: Default::default(),
    }
}

/// Starts a node in a new process, and connects to it as home. The new process reruns the calling test, and
/// becomes the node when it reaches this call.
pub fn start() -> (Child, Reader, Writer) {
    let (ours, child) = start_raw();
    let (reader, writer) = stream::split(Socket::Unix(ours)).unwrap();
    (child, reader, writer)
}

/// Starts a node process, and returns it with the test's end of the connecting socket.
pub fn start_raw() -> (UnixStream, Child) {
    use std::os::fd::AsRawFd;
    session_in_this_process();
    afield_runner::require_fuse();
    afield_runner::require_namespaces();

    let (ours, theirs) = UnixStream::pair().unwrap();
    let theirs = rustix::io::dup(&theirs).unwrap();
    rustix::io::fcntl_setfd(&theirs, rustix::io::FdFlags::empty()).unwrap();
    let child = Command::new(std::env::current_exe().unwrap())
        .env(SESSION, theirs.as_raw_fd().to_string())
        .spawn()
        .unwrap();
    (ours, child)
}

pub fn welcome(reader: &mut Reader) -> Welcome {
    let frame = reader.read_frame().unwrap();
    assert_eq!(frame.kind, Kind::Welcome);
    wire::decode(&frame.payload).unwrap()
}

/// Runs the node under test and exits, if this process was started for that purpose. Forks first, because the
/// node must start single-threaded and the test runner has several threads.
fn session_in_this_process() {
    let Ok(number) = std::env::var(SESSION) else {
        return;
    };
    use std::os::fd::{FromRawFd, OwnedFd};
    // SAFETY: the parent left the descriptor open for us, and only the forked child takes ownership of it.
    unsafe {
        let child = libc::fork();
        if child == 0 {
            let link = OwnedFd::from_raw_fd(number.parse().unwrap());
            let result = afield_daemon::session::serve_embedded(link, "/nonexistent".into());
            if let Err(error) = &result {
                eprintln!("session: {error}");
            }
            libc::_exit(i32::from(result.is_err()));
        }
        libc::close(number.parse().unwrap());
        let mut status = 0;
        libc::waitpid(child, &mut status, 0);
        libc::_exit(if libc::WIFEXITED(status) {
            libc::WEXITSTATUS(status)
        } else {
            128 + libc::WTERMSIG(status)
        });
    }
}

/// Builds a mock home's reply to a FUSE request. The mock's root directory is empty and accessible to
/// everyone.
pub fn answer(request: &[u8]) -> Vec<u8> {
    let (header, _) = RequestHeader::read_from_prefix(request).unwrap();
    let attributes = AttributesReply {
        attributes: Attributes {
            inode: ROOT_INODE,
            mode: libc::S_IFDIR | 0o755,
            links: 2,
            ..Attributes::default()
        },
        ..AttributesReply::default()
    };
    let (error, body) = match Opcode::from_wire(header.opcode).unwrap() {
        Opcode::GetAttributes => (0, attributes.as_bytes()),
        Opcode::Access => (0, &[][..]),
        _ => (-libc::ENOENT, &[][..]),
    };
    let reply = ReplyHeader {
        length: (size_of::<ReplyHeader>() + body.len()) as u32,
        error,
        unique: header.unique,
    };
    [reply.as_bytes(), body].concat()
}

/// Returns a request to start `/bin/true`.
pub fn spawn() -> Spawn {
    Spawn {
        pid: Pid::new(4321),
        program: b"/bin/true".to_vec(),
        arguments: vec![b"true".to_vec()],
        environment: vec![],
        directory: b"/".to_vec(),
        umask: 0o22,
        limits: vec![],
        ignored: 0,
        blocked: 0,
        ids: [1000; 6],
        ipc_owner: false,
        childless: true,
        clocks_ns: [next_hour_ns(); 2],
        clock_use: Default::default(),
        cpus: Vec::new(),
        is_spread: false,
        containment: None,
        deferral: Default::default(),
        python_module: None,
        devices: None,
        descriptors: vec![],
    }
}

/// The node would ask home again about readings that seem late.
fn next_hour_ns() -> i64 {
    static HOURS: std::sync::atomic::AtomicI64 = std::sync::atomic::AtomicI64::new(1);
    HOURS.fetch_add(1, std::sync::atomic::Ordering::Relaxed) * 3_600_000_000_000
}
