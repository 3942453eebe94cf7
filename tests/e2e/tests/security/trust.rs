//! Trust and admission: keys, refusal of unknown homes, and resource limits.

use std::fs;
use std::net::{Shutdown, TcpListener, TcpStream};
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use afield_e2e::{Arena, Backoff, Ended, Job, Mode, Outcome, Random, free_address, modes, require, script};
use afield_link::carrier::{Carrier, Dial, RedialError};
use afield_link::frame::Kind;
use afield_link::preamble::{self, SessionId};
use afield_link::resume::Limits;
use afield_link::secure::{self, Identity, SecureStream};
use afield_link::stream::{self, Reader, Socket, Writer};
use afield_link::wire::{self, Hello, Welcome};
use afield_linux::arch::Platform;

modes! {
    unknown_key [remote]: |mode| with_node(mode, unknown);
    wrong_fingerprint [remote]: |mode| with_node(mode, other);
    revoked_while_running [remote]: |mode| with_node(mode, revoked);
    key_file_modes [remote]: |mode| with_node(mode, modes);
    admission_file_modes [remote]: |mode| with_node(mode, writable);
    invalid_trust_line [remote]: |mode| with_node(mode, mistaken);
    guests_are_counted [remote]: |mode| with_node(mode, counted);
    hours_are_kept [remote]: |mode| with_node(mode, hours);
    cpus_are_lent [remote]: |mode| with_node(mode, cpus);
    memory_is_bounded [remote]: |mode| with_node(mode, memory);
    key_is_asked_for [remote]: |mode| with_node(mode, asked);
    commands_of_trust [remote]: |mode| with_node(mode, commands);
}

fn with_node(mode: Mode, test: fn(&mut Arena)) {
    let mut arena = Arena::with_node(mode);
    test(&mut arena);
    arena.expect_clean();
}

/// A fingerprint that matches no real key.
const KEY: &str = "SHA256:AAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA";

/// Runs a shell script on the node.
fn run(arena: &Arena, script: &str) -> Outcome {
    arena.run(&arena.afield_script(script))
}

fn home_key(arena: &Arena) -> String {
    arena.fingerprint(arena.afield(&[]))
}

fn node_key(arena: &Arena) -> String {
    arena.fingerprint(arena.afield_at_node(&[]))
}

fn unknown(arena: &mut Arena) {
    let key = home_key(arena);
    arena.admit(&format!("{KEY} somebody else\n"));
    run(arena, "true").expect_refusal(&[
        "does not admit this home's key",
        &format!("afield trust admit {key}"),
    ]);
    arena
        .run(&arena.afield_at_node(&["trust", "admit", &key, "the", "home"]))
        .expect_exit(0);
    run(arena, "exit 3").expect_exit(3);
}

fn other(arena: &mut Arena) {
    let address = arena.node_address();
    let key = node_key(arena);
    arena.trust(&address, KEY);
    run(arena, "true").expect_refusal(&[&format!("its key is {key}, not {KEY}"), "afield trust remove"]);
    fs::remove_file(arena.config().join("afield/trusted_nodes")).unwrap();
    run(arena, "true").expect_refusal(&[
        "not trusted yet",
        &format!("afield trust add NAME {address} --ask"),
    ]);
    arena.trust(&address, &key);
    run(arena, "exit 4").expect_exit(4);
}

fn revoked(arena: &mut Arena) {
    let key = home_key(arena);
    let mut job = arena.start(&arena.afield_script("echo begun; sleep 1000"));
    job.until_output("begun");
    let node = arena.node_pid().unwrap();
    arena
        .run(&arena.afield_at_node(&["trust", "revoke", &key]))
        .expect_exit(0);
    let outcome = job.wait();
    outcome.expect_exit(125);
    let message = outcome.message();
    assert!(
        message.contains("is gone: it does not admit this home's key"),
        "{message}"
    );
    let left = arena
        .watch()
        .until_none(Duration::from_secs(10), |process| process.parent == node);
    assert!(left.is_empty(), "{left:?}");
    run(arena, "true").expect_refusal(&["does not admit"]);
    arena.admit(&format!("{key}\n"));
    run(arena, "exit 5").expect_exit(5);
}

fn set_mode(path: &Path, mode: u32) {
    fs::set_permissions(path, fs::Permissions::from_mode(mode)).unwrap();
}

fn modes(arena: &mut Arena) {
    let path = arena.config().join("afield/key");
    let shown = path.to_str().unwrap();
    for mode in [0o640, 0o604, 0o660] {
        set_mode(&path, mode);
        let mode = format!("mode {mode:04o}");
        let remedy = format!("chmod 600 {shown}");
        run(arena, "true").expect_refusal(&[shown, &mode, &remedy]);
        arena
            .run(&arena.afield(&["key"]))
            .expect_refusal(&[shown, &mode, &remedy]);
        let doctor = arena.run(&arena.afield(&["doctor"]));
        assert_eq!(doctor.ended, Ended::Exit(1));
        assert!(doctor.output().contains(&remedy), "{}", doctor.output());
    }
    set_mode(&path, 0o600);
    run(arena, "exit 6").expect_exit(6);
    let path = arena.node_config().join("afield/key");
    set_mode(&path, 0o644);
    arena
        .run(&arena.afield_at_node(&["node", "--listen", "127.0.0.1:0"]))
        .expect_refusal(&[path.to_str().unwrap(), "chmod 600"]);
    set_mode(&path, 0o600);
}

fn writable(arena: &mut Arena) {
    let path = arena.node_config().join("afield/authorized_homes");
    set_mode(&path, 0o666);
    run(arena, "true").expect_refusal(&["cannot read its list of admitted homes"]);
    arena
        .run(&arena.afield_at_node(&["node", "--listen", "127.0.0.1:0"]))
        .expect_refusal(&[path.to_str().unwrap(), "chmod go-w"]);
    set_mode(&path, 0o644);
    let path = arena.config().join("afield/trusted_nodes");
    set_mode(&path, 0o646);
    run(arena, "true").expect_refusal(&[path.to_str().unwrap(), "chmod go-w"]);
    set_mode(&path, 0o644);
    run(arena, "exit 7").expect_exit(7);
}

fn mistaken(arena: &mut Arena) {
    let key = home_key(arena);
    arena.admit(&format!("# homes\n\ncpu=1 {key} the home\n{key}\n"));
    // The running node keeps the last valid version of the line.
    run(arena, "exit 3").expect_exit(3);
    let listed = arena.run(&arena.afield_at_node(&["trust", "list"]));
    assert!(
        listed
            .output()
            .contains("authorized_homes:3: unknown option `cpu`"),
        "{}",
        listed.output()
    );
}

fn counted(arena: &mut Arena) {
    let key = home_key(arena);
    arena.admit(&format!("guests=3,priority=normal {key} the home\n"));
    // The shell is the first guest. It exits if a fork fails, and must free the quota of its children first.
    let script = "sleep 1000 & first=$!; sleep 1000 & trap 'kill $first $!; wait' EXIT; echo two; (true) || echo refused";
    let outcome = run(arena, script);
    let message = outcome.message();
    assert!(message.contains("at most 3 guests from this home"), "{message}");
    assert!(outcome.output().starts_with("two\n"), "{}", outcome.output());
    // The limit applies across jobs, and exited guests release their quota.
    let mut jobs: Vec<_> = (0..3)
        .map(|_| {
            let mut job = arena.start(&arena.afield_script("echo there; exec sleep 1000"));
            job.until_output("there");
            job
        })
        .collect();
    run(arena, "true").expect_refusal(&["at most 3 guests"]);
    let ended = jobs.pop().unwrap();
    kill(ended.pid());
    ended.wait();
    run(arena, "exit 3").expect_exit(3);
    for job in jobs {
        kill(job.pid());
        job.wait();
    }
    for _ in 0..20 {
        run(arena, "(true); (true)").expect_exit(0);
    }
}

fn kill(pid: i32) {
    let pid = rustix::process::Pid::from_raw(pid).unwrap();
    rustix::process::kill_process(pid, rustix::process::Signal::TERM).unwrap();
}

/// Returns the time `hours` from now as `HH:MM`, in the node's time zone (UTC).
fn hour_from_now(hours: u64) -> String {
    let seconds = SystemTime::now()
        .duration_since(SystemTime::UNIX_EPOCH)
        .unwrap()
        .as_secs();
    let minute = (seconds / 60 + hours * 60) % (24 * 60);
    format!("{:02}:{:02}", minute / 60, minute % 60)
}

fn hours(arena: &mut Arena) {
    let key = home_key(arena);
    let closed = format!("hours={}-{}", hour_from_now(2), hour_from_now(5));
    let open = format!("hours={}-{}", hour_from_now(22), hour_from_now(3));
    let agent_stop = arena.afield(&["agent", "stop"]);
    arena.admit(&format!("{closed} {key}\n"));
    run(arena, "true").expect_refusal(&["only at certain hours", &closed[6..]]);
    arena.admit(&format!("{closed},{open} {key}\n"));
    run(arena, "exit 8").expect_exit(8);
    arena.run(&agent_stop).expect_exit(0);
}

fn cpus(arena: &mut Arena) {
    require(&["taskset"]);
    let key = home_key(arena);
    arena.admit(&format!("cpus=1 {key}\n"));
    let outcome = run(
        arena,
        "nproc; taskset -p ffffffff $$ > /dev/null; nproc; (taskset -p ffffffff $$ > /dev/null; nproc); taskset -c 0-1000 nproc",
    );
    assert_eq!(outcome.output(), "1\n1\n1\n1\n", "{}", outcome.message());
    // CPUs are assigned round-robin, so the next session gets a different one.
    let first = run(arena, "taskset -cp $$").output();
    arena.run(&arena.afield(&["agent", "stop"])).expect_exit(0);
    let second = run(arena, "taskset -cp $$").output();
    let cpu = |text: &str| text.trim().rsplit(' ').next().map(str::to_owned);
    if std::thread::available_parallelism().unwrap().get() > 1 {
        assert_ne!(cpu(&first), cpu(&second));
    }
}

fn memory(arena: &mut Arena) {
    require(&["perl"]);
    let key = home_key(arena);
    arena.admit(&format!("memory=80M,priority=normal {key}\n"));
    run(arena, "exec perl -e '$x = \"x\" x 20_000_000; sleep 1; exit 9'").expect_exit(9);
    // Each process alone is within the limit; together they exceed it, and the larger moves home.
    let script = script!("trust/memory.sh");
    let job = arena.start(&arena.afield_script(script));
    let (deadline, mut pace) = (Instant::now() + Duration::from_mins(1), Backoff::new());
    loop {
        let log = arena.run(&arena.afield(&["log"])).output();
        if log.contains("is short of memory") {
            break;
        }
        assert!(Instant::now() < deadline, "{log}");
        pace.pause();
    }
    arena.write("end", "");
    job.wait().expect_exit(0);
}

fn asked(arena: &mut Arena) {
    let address = arena.node_address();
    let key = node_key(arena);
    let trusted = arena.config().join("afield/trusted_nodes");
    fs::remove_file(&trusted).unwrap();
    let ask = arena.afield(&["trust", "add", "there", &address, "--ask"]);
    arena.run(&ask).expect_refusal(&["not a terminal", "afield key"]);
    for (answer, code) in [("no\r", 125), ("\r", 125), ("yes\r", 0)] {
        assert!(!trusted.exists());
        let terminal = arena.open_terminal(&ask, &arena.work(), (24, 100));
        terminal.until("(yes/no)");
        assert!(terminal.text().contains(&key), "{}", terminal.text());
        terminal.keys(answer);
        let (ended, trouble) = terminal.wait();
        assert_eq!(ended, Ended::Exit(code));
        assert!(trouble.is_empty(), "{trouble:?}");
    }
    arena
        .run(&arena.afield(&["run", "--on", "there", "sh", "-c", "exit 3"]))
        .expect_exit(3);
}

fn commands(arena: &mut Arena) {
    let address = arena.node_address();
    let (home, node) = (home_key(arena), node_key(arena));
    let at_home = |words: &[&str]| arena.run(&arena.afield(words));
    let at_node = |words: &[&str]| arena.run(&arena.afield_at_node(words));
    at_home(&["trust", "add", "there", &address, &node]).expect_exit(0);
    at_home(&["trust", "add", "there", &address, &node]).expect_exit(0);
    at_home(&["trust", "add", "there", &address, KEY]).expect_refusal(&["another key", "trust remove there"]);
    at_home(&["trust", "add", "home", &address, KEY]).expect_refusal(&["the name is reserved"]);
    at_home(&["trust", "add", "x", "nowhere", KEY]).expect_refusal(&["HOST:PORT"]);
    at_home(&["trust", "add", "x", &address, "SHA256:x"]).expect_refusal(&["not a fingerprint"]);
    at_home(&["run", "--on", "there", "sh", "-c", "exit 3"]).expect_exit(3);
    let listed = at_home(&["trust", "list"]).output();
    let listed = listed.split_whitespace().collect::<Vec<_>>().join(" ");
    assert!(
        listed.contains(&format!("node there {address} {node}")),
        "{listed}"
    );
    at_home(&["trust", "remove", "there"]).expect_exit(0);
    at_home(&["trust", "remove", "there"]).expect_refusal(&["`there`"]);
    at_home(&["run", "--on", "there", "true"]).expect_refusal(&["unknown node `there`"]);

    at_node(&["trust", "revoke", "the home"]).expect_exit(0);
    at_node(&["trust", "revoke", "the home"]).expect_refusal(&["`the home`"]);
    at_node(&["trust", "admit", &home, "--options", "cpus=0"]).expect_refusal(&["`cpus`"]);
    at_node(&[
        "trust",
        "admit",
        &home,
        "me",
        "again",
        "--options",
        "guests=9,hours=00:00-24:00",
    ])
    .expect_exit(0);
    at_node(&["trust", "admit", &home]).expect_refusal(&["already listed in"]);
    let listed = at_node(&["trust", "list"]).output();
    assert_eq!(
        listed.split_once("REMARK\n").unwrap().1,
        format!("home guests=9,hours=00:00-24:00 {home} me again\n")
    );
    run(arena, "exit 4").expect_exit(4);
}

/// Starts a node on loopback, to which the test can connect directly.
fn node_here() -> (Arena, String) {
    let mut arena = Arena::new(Mode::EMBEDDED);
    let address = free_address();
    arena.start_node_at(&address);
    (arena, address)
}

fn link(address: &str, identity: &Identity) -> (Reader, Writer) {
    let mut socket = TcpStream::connect(address).unwrap();
    preamble::exchange(&mut socket, SessionId::default()).unwrap();
    let deadline = Instant::now() + Duration::from_secs(20);
    let secured = secure::connect(socket, identity, None, deadline).unwrap();
    let stream = Arc::new(SecureStream::new(secured).unwrap());
    let dial: Dial = Box::new(|_, _| Err(RedialError::Permanent("one connection is enough".to_owned())));
    let carrier = Carrier::begin_at_home(stream, Limits::default(), dial, deadline).unwrap();
    carrier.start_maintenance().unwrap();
    let (mut reader, writer) = stream::split(Socket::Carried(carrier)).unwrap();
    reader.set_timeout(Some(Duration::from_secs(20))).unwrap();
    (reader, writer)
}

fn refusal(reader: &mut Reader) -> String {
    let frame = reader.read_frame().unwrap();
    assert_eq!(frame.kind, Kind::Welcome);
    let welcome: Welcome = wire::decode(&frame.payload).unwrap();
    welcome.refusal.unwrap().to_string()
}

/// A node tells a home with an unauthorized key why it is refused, whatever data that home sends.
#[test]
fn unknown_home_that_sends_data() {
    let (mut arena, address) = node_here();
    let mut random = Random::seeded("unknown_home_that_sends_data");
    for length in [0, 100, 70_000] {
        let (mut reader, writer) = link(&address, &Identity::ephemeral().unwrap());
        let bytes: Vec<u8> = (0..length).map(|_| random.number() as u8).collect();
        let _ = writer.write_frame(Kind::File, 7, &[&bytes]);
        assert!(refusal(&mut reader).contains("does not admit this home's key"));
        assert!(reader.read_frame().is_err());
    }
    arena
        .run(&arena.afield(&["run", "--on", &address, "true"]))
        .expect_exit(0);
    arena.expect_clean();
}

#[test]
fn home_of_another_version() {
    let (mut arena, address) = node_here();
    let identity = Identity::ephemeral().unwrap();
    arena.admit(&format!("{}\n", identity.fingerprint()));
    let (mut reader, writer) = link(&address, &identity);
    let hello = Hello {
        protocol: afield_link::PROTOCOL + 1,
        version: "99.0".into(),
        platform: Platform::local(),
        uid: 1,
        gid: 1,
        groups: Vec::new(),
        uname: [const { String::new() }; 6],
        monotonic_ns: 0,
        boottime_ns: 0,
        home: 1,
        epoch: 1,
        origin: Default::default(),
        mounts: vec![],
        interfaces: Vec::new(),
        devices: Default::default(),
        resources: Default::default(),
    };
    writer
        .write_frame(Kind::Hello, 0, &[&wire::encode(&hello).unwrap()])
        .unwrap();
    let why = refusal(&mut reader);
    assert!(why.contains("99.0") && why.contains("protocol"), "{why}");
    arena.expect_clean();
}

/// A node limits the number of unauthenticated connections, and serves normally once they are closed.
#[test]
fn strangers_are_bounded() {
    let (mut arena, address) = node_here();
    let node = arena.node_pid().unwrap();
    let strangers: Vec<TcpStream> = (0..100).map(|_| TcpStream::connect(&address).unwrap()).collect();
    let sessions = || {
        let processes = arena.watch().all();
        processes.iter().filter(|process| process.parent == node).count()
    };
    // Excess connections are closed.
    let mut open = 0;
    for stranger in &strangers {
        stranger
            .set_read_timeout(Some(Duration::from_millis(100)))
            .unwrap();
        let got = std::io::Read::read(&mut &*stranger, &mut [0]);
        open += usize::from(got.is_err_and(|error| error.kind() == std::io::ErrorKind::WouldBlock));
    }
    assert!((1..=16).contains(&open), "{open}");
    assert!(sessions() <= 16);
    for stranger in strangers {
        // Closing is not enough while a process forked by another test holds a copy of the descriptor.
        let _ = stranger.shutdown(Shutdown::Both);
    }
    arena
        .watch()
        .until_none(Duration::from_secs(10), |process| process.parent == node);
    arena
        .run(&arena.afield(&["run", "--on", &address, "true"]))
        .expect_exit(0);
    arena.expect_clean();
}

/// A job times out if the node never completes the handshake.
#[test]
#[ignore = "long run"]
fn key_of_a_silent_node() {
    let mut arena = Arena::new(Mode::EMBEDDED);
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    arena.trust(&address, KEY);
    let job: Job = arena.afield(&["run", "--on", &address, "true"]);
    arena.run(&job).expect_refusal(&[&address, "timed out"]);
    arena.expect_clean();
}
