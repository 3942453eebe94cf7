//! Bad input and bad peers must give a clear message and the right exit status, without side effects.

use std::io::{Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::sync::Arc;
use std::time::{Duration, Instant};

use afield_e2e::{Arena, Case, Mode, Outcome, Random, cases, free_address, script};
use afield_link::carrier::Carrier;
use afield_link::frame::{Kind, encode_head};
use afield_link::preamble::{Answer, PREAMBLE_BYTES, SessionId};
use afield_link::resume::Limits;
use afield_link::secure::{self, Identity, SecureStream};
use afield_link::stream::{self, Socket};
use afield_link::wire::{self, Welcome};
use afield_linux::arch::Platform;

cases! {
    /// For an unprivileged user, an execute-only program fails with status 126 and a hint. It runs natively,
    /// but afield cannot read it to send it to the node.
    execute_only: Case::home(script!("errors/execute_only.sh"));
    execute_only_child: Case::guest("cp /bin/echo e; chmod 111 e; ./e runs; chmod 755 e").comes_home();
    unreadable_working_directory: Case::home(script!("errors/unreadable_working_directory.sh"));
    unreadable_directory: Case::guest(script!("errors/unreadable_directory.sh")).stderr("Permission denied");
}

cases! {
    /// A guest that fills a file system gets the same errors as natively. The test uses a 1 MiB tmpfs in a
    /// private mount namespace.
    full_disk: Case::home(script!("errors/full_disk.sh")).tools(&["unshare"]).stderr("No space left");
    file_size_limit: Case::home(script!("errors/file_size_limit.sh")).stderr("File size limit exceeded");
    file_size_limit_on_output: Case::home(script!("errors/file_size_limit_on_output.sh")).stderr("File size limit exceeded");
    /// `RLIMIT_FSIZE` applies when a guest appends to a file or shares a descriptor. In both cases, the limit
    /// must be checked against the file offset at home.
    file_size_limit_on_appended: Case::home(script!("errors/file_size_limit_on_appended.sh")).stderr("File size limit exceeded");
    /// `RLIMIT_FSIZE` does not apply to pipes. Home's agent daemon is started before the limit is set,
    /// because it could not lift the limit without privileges.
    file_size_limit_on_pipes: Case::home_bash(script!("errors/file_size_limit_on_pipes.sh"));
    memory_limit:
        Case::home("ulimit -v 200000; $AF perl -e '$x = \"x\" x 500_000_000' 2>&1 | head -c 14; $AF true; echo $?")
        .tools(&["perl"]);
}

/// Runs `afield` with `arguments` and expects status 125, a short message that contains `words`, and no other
/// output.
#[track_caller]
fn refused(arena: &Arena, arguments: &[&str], words: &[&str]) -> Outcome {
    let outcome = arena.run(&arena.afield(arguments));
    outcome.expect_refusal(words);
    assert!(outcome.message().lines().count() <= 3, "{}", outcome.message());
    outcome
}

#[test]
fn control_characters_in_a_programs_name_are_escaped() {
    crate::common::accounts::check(script!("errors/control_characters.sh"));
}

#[test]
fn unknown_node() {
    let mut arena = Arena::new(Mode::EMBEDDED);
    refused(&arena, &["run", "--on", "nowhere", "true"], &["nowhere"]);
    refused(&arena, &["run", "--on", "", "true"], &[]);
    arena.expect_clean();
}

#[test]
fn unreachable_node() {
    let mut arena = Arena::new(Mode::EMBEDDED);
    let address = free_address();
    arena.trust(&address, KEY);
    refused(&arena, &["run", "--on", &address, "true"], &[&address]);
    arena.trust("no-such-host.invalid:7070", KEY);
    refused(
        &arena,
        &["run", "--on", "no-such-host.invalid:7070", "true"],
        &["no-such-host.invalid"],
    );
    // The agent still works.
    arena.run(&arena.afield(&["run", "true"])).expect_exit(0);
    arena.expect_clean();
}

#[test]
fn unreachable_node_over_the_cable() {
    let mut arena = Arena::new(Mode::TCP);
    let address = arena.node_address();
    arena.exchange_keys(&address);
    refused(&arena, &["run", "--on", &address, "true"], &[&address]);
    arena.start_node();
    arena
        .run(&arena.afield(&["run", "--on", &address, "true"]))
        .expect_exit(0);
    arena.expect_clean();
}

/// A fingerprint that matches no real key.
const KEY: &str = "SHA256:AAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA";

/// Runs a job against a mock node on loopback that handles one connection with `serve`, and expects a clean
/// error.
fn peer(serve: impl FnOnce(TcpStream) + Send + 'static) {
    peer_with_key(KEY, serve);
}

/// Runs a job against a mock node that handles one connection with `serve`, and expects a clean error. Home
/// trusts `key` for that node.
fn peer_with_key(key: &str, serve: impl FnOnce(TcpStream) + Send + 'static) {
    let mut arena = Arena::new(Mode::EMBEDDED);
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let thread = std::thread::spawn(move || serve(listener.accept().expect("the agent connects").0));
    arena.trust(&address, key);
    refused(&arena, &["run", "--on", &address, "true"], &[&address]);
    thread.join().unwrap();
    arena.run(&arena.afield(&["run", "true"])).expect_exit(0);
    arena.expect_clean();
}

#[test]
fn peer_of_another_version() {
    let identity = Identity::ephemeral().unwrap();
    peer_with_key(&identity.fingerprint().to_string(), move |mut socket| {
        let deadline = Instant::now() + Duration::from_secs(20);
        socket.read_exact(&mut [0; PREAMBLE_BYTES]).unwrap();
        Answer::Accepted.write(&mut socket).unwrap();
        let secured = secure::accept(socket, &identity, deadline).unwrap();
        let stream = Arc::new(SecureStream::new(secured).unwrap());
        let carrier =
            Carrier::begin_on_node(stream, Limits::default(), SessionId([7; 16]), deadline).unwrap();
        carrier.start_maintenance().unwrap();
        let (mut reader, writer) = stream::split(Socket::Carried(carrier)).unwrap();
        let welcome = Welcome {
            kernel: String::new(),
            cpu_model: String::new(),
            wall_ms: None,
            cpu: Default::default(),
            protocol: afield_link::PROTOCOL + 1,
            version: "99.0".into(),
            platform: Platform::local(),
            refusal: None,
            name: "future".into(),
            cpus: 1,
            caches_contents: false,
            is_cache_warm: false,
            finds_copies: false,
            direct: Vec::new(),
            file_systems: 1,
            mount_paths: Vec::new(),
            outage: Default::default(),
            interfaces: vec![],
        };
        let payload = wire::encode(&welcome).unwrap();
        writer.write_frame(Kind::Welcome, 0, &[&payload]).unwrap();
        while reader.read_frame().is_ok() {}
    });
}

/// If home's agent daemon is stopped while waiting for a node's handshake reply, the node sees an orderly
/// close rather than a timeout.
#[test]
fn agent_that_ends_meanwhile() {
    let mut arena = Arena::new(Mode::EMBEDDED);
    let identity = Identity::ephemeral().unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    arena.trust(&address, &identity.fingerprint().to_string());
    let job = arena.start(&arena.afield(&["run", "--on", &address, "true"]));
    let deadline = Instant::now() + Duration::from_secs(20);
    let mut socket = listener.accept().unwrap().0;
    socket.read_exact(&mut [0; PREAMBLE_BYTES]).unwrap();
    Answer::Accepted.write(&mut socket).unwrap();
    let secured = secure::accept(socket, &identity, deadline).unwrap();
    let stream = Arc::new(SecureStream::new(secured).unwrap());
    let carrier = Carrier::begin_on_node(stream, Limits::default(), SessionId([7; 16]), deadline).unwrap();
    carrier.start_maintenance().unwrap();
    let (mut reader, _writer) = stream::split(Socket::Carried(carrier)).unwrap();
    reader.set_timeout(Some(Duration::from_secs(20))).unwrap();
    assert_eq!(reader.read_frame().unwrap().kind, Kind::Hello);
    arena.run(&arena.afield(&["agent", "stop"])).expect_exit(0);
    // Expect an orderly close, not a timeout.
    let ended = reader.read_frame();
    assert!(matches!(ended, Err(stream::LinkError::Closed)), "{ended:?}");
    job.wait().expect_exit(125);
    arena.expect_clean();
}

/// Home reports a clean error when a node with another protocol version refuses the connection at the start
/// of the handshake.
#[test]
fn peer_of_another_protocol() {
    peer(|mut socket| {
        socket.read_exact(&mut [0; PREAMBLE_BYTES]).unwrap();
        let mut answer = Answer::Refused("99.0".to_owned()).encode();
        answer[8..12].copy_from_slice(&(afield_link::PROTOCOL + 1).to_le_bytes());
        socket.write_all(&answer).unwrap();
    });
}

#[test]
fn peer_that_sends_garbage() {
    let mut random = Random::seeded("peer_that_sends_garbage");
    for length in [1, 16, 100, 1 << 20] {
        let bytes: Vec<u8> = (0..length).map(|_| random.number() as u8).collect();
        peer(move |mut stream| {
            let _ = stream.write_all(&bytes);
            let _ = stream.shutdown(std::net::Shutdown::Write);
            let _ = stream.read_to_end(&mut Vec::new());
        });
    }
}

#[test]
fn peer_that_hangs_up() {
    peer(drop);
}

#[test]
#[ignore = "long run"]
fn silent_peer_times_out() {
    peer(|mut stream| {
        let _ = stream.read_to_end(&mut Vec::new());
    });
}

/// A node survives garbage connections and then serves a real home.
#[test]
fn garbage_for_a_node() {
    let mut arena = Arena::new(Mode::EMBEDDED);
    let address = free_address();
    arena.start_node_at(&address);
    let mut random = Random::seeded("garbage_for_a_node");
    for length in [0, 1, 16, 24, 1000, 1 << 20] {
        let mut stream = TcpStream::connect(&address).unwrap();
        let bytes: Vec<u8> = (0..length).map(|_| random.number() as u8).collect();
        let _ = stream.write_all(&bytes);
    }
    let mut hello = encode_head(Kind::Hello, 0, 5).unwrap().to_vec();
    hello.extend([0xff; 5]);
    let mut stream = TcpStream::connect(&address).unwrap();
    stream.write_all(&hello).unwrap();
    stream.set_read_timeout(Some(Duration::from_secs(20))).unwrap();
    // The node must refuse or disconnect promptly.
    assert!(
        stream.read_to_end(&mut Vec::new()).is_ok(),
        "the node keeps a stranger's connection"
    );
    arena
        .run(&arena.afield(&["run", "--on", &address, "true"]))
        .expect_exit(0);
    arena.expect_clean();
}

#[test]
fn node_at_no_address_of_its_machine() {
    let mut arena = Arena::new(Mode::EMBEDDED);
    refused(&arena, &["node", "--listen", "nonsense"], &["nonsense"]);
    refused(&arena, &["node", "--listen", "192.0.2.1:7070"], &["192.0.2.1"]);
    arena.expect_clean();
}

#[test]
fn address_in_use() {
    let mut arena = Arena::new(Mode::EMBEDDED);
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    refused(&arena, &["node", "--listen", &address], &[&address]);
    arena.expect_clean();
}

/// Without `/dev/fuse` no job can run, and the error names the cause.
#[test]
fn no_fuse_device() {
    let mut arena = Arena::new(Mode::EMBEDDED);
    let script = "exec unshare -rm sh -c 'mount --bind /dev/null /dev/fuse && exec \"$0\" run true' \"$0\"";
    let mut job = arena.afield(&[]);
    let binary = job.arguments.remove(0);
    job.arguments = vec!["sh".into(), "-c".into(), script.into(), binary];
    let outcome = arena.run(&job);
    outcome.expect_exit(125);
    assert!(outcome.message().contains("fuse"), "{}", outcome.message());
    arena.expect_clean();
}

#[test]
fn runtime_directory_of_others() {
    let mut arena = Arena::new(Mode::EMBEDDED);
    let path = arena.work().join("open");
    std::fs::create_dir(&path).unwrap();
    std::fs::set_permissions(&path, std::os::unix::fs::PermissionsExt::from_mode(0o777)).unwrap();
    let mut job = arena.afield(&["run", "true"]);
    job.environment
        .push(("AFIELD_RUNTIME_DIR".into(), path.clone().into()));
    let outcome = arena.run(&job);
    outcome.expect_exit(125);
    assert!(
        outcome.message().contains(path.to_str().unwrap()),
        "{}",
        outcome.message()
    );
    arena.expect_clean();
}
