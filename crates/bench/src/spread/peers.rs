//! distcc and icecc setups for comparison. Each node runs a daemon, and home both preprocesses and compiles.
//!
//! distcc reaches its nodes with the same delay as afield. icecc's machines are network namespaces with
//! separate addresses and no delay.

use std::ffi::OsString;
use std::fs;
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::os::unix::fs::chown;
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::thread::sleep;
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};

use super::Limit;
use crate::cluster::Program;
use crate::delay::LinkProfile;
use crate::{Failure, command, program};

/// Timeout for a distcc daemon to start listening, and for the icecc daemons to find their scheduler.
const START_TIME_MAX: Duration = Duration::from_secs(60);

/// Time that a daemon is given to exit after `SIGTERM`.
const END_TIME_MAX: Duration = Duration::from_secs(3);

/// Number of concurrent compile jobs per machine.
const JOBS: usize = 2;

/// Name and conventional uid of the user that icecc's daemons run as.
const NOBODY: (&str, u32) = ("nobody", 65_534);

/// A distributed compiler that afield is compared with.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Peer {
    Distcc,
    Icecc,
}

struct Daemon(Child);

impl Drop for Daemon {
    fn drop(&mut self) {
        // Send SIGTERM first so that the daemon can terminate its worker processes.
        let _ = kill_process(Pid::from_child(&self.0), Signal::TERM);
        let deadline = Instant::now() + END_TIME_MAX;
        while matches!(self.0.try_wait(), Ok(None)) && Instant::now() < deadline {
            sleep(Duration::from_millis(10));
        }
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// A running distcc or icecc cluster. It is torn down on drop, in field order.
#[derive(Default)]
pub struct Farm {
    /// Extra arguments for `make`.
    pub make_arguments: Vec<OsString>,
    /// Command prefix for `make`, used to enter home's network namespace.
    pub command_prefix: Vec<OsString>,
    daemons: Vec<Daemon>,
    _relays: Vec<Program>,
    network: Option<Network>,
    /// The daemons' state directory.
    _directory: Option<Directory>,
}

/// A directory that is removed on drop.
struct Directory(PathBuf);

impl Drop for Directory {
    fn drop(&mut self) {
        // A leftover temporary directory is harmless.
        let _ = fs::remove_dir_all(&self.0);
    }
}

/// Returns a currently free ephemeral port, which other programs do not bind explicitly.
fn free_port() -> Result<u16, Failure> {
    let free = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).and_then(|free| free.local_addr());
    Ok(free.map_err(Failure::workload_command)?.port())
}

fn await_listener(port: u16, what: &str) -> Result<(), Failure> {
    let deadline = Instant::now() + START_TIME_MAX;
    while TcpStream::connect((Ipv4Addr::LOCALHOST, port)).is_err() {
        if Instant::now() > deadline {
            return Err(Failure::workload_command(format!("{what} is not listening")));
        }
        sleep(Duration::from_millis(10));
    }
    Ok(())
}

impl Peer {
    /// Returns whether this distributed compiler is installed.
    pub fn is_installed(self) -> bool {
        let runs = |name| {
            let mut command = Command::new(name);
            let command = command
                .arg("--version")
                .stdout(Stdio::null())
                .stderr(Stdio::null());
            command.status().is_ok()
        };
        match self {
            Self::Distcc => runs("distcc") && runs("distccd"),
            Self::Icecc => runs("icecc") && runs("iceccd") && runs("icecc-scheduler"),
        }
    }

    /// Starts this compiler's daemons under the CPU limits of home and the nodes.
    pub fn start(self, home: &Limit, nodes: &[Limit], line: LinkProfile) -> Result<Farm, Failure> {
        match self {
            Self::Distcc => start_distcc(nodes, line),
            Self::Icecc => start_icecc(home, nodes),
        }
    }
}

fn start_distcc(nodes: &[Limit], line: LinkProfile) -> Result<Farm, Failure> {
    let mut hosts = format!("localhost/{JOBS}");
    let (mut daemons, mut relays) = (Vec::new(), Vec::new());
    for node in nodes {
        let port = free_port()?;
        let mut words = program([
            "distccd",
            "--daemon",
            "--no-detach",
            "--listen",
            "127.0.0.1",
            "--allow",
            "127.0.0.1",
            "--log-file",
            "/dev/null",
        ]);
        words.extend(["--port".into(), port.to_string().into()]);
        words.extend(["--jobs".into(), JOBS.to_string().into()]);
        let daemon = command(&node.wrap_command(&words))
            .spawn()
            .map_err(Failure::workload_command)?;
        daemons.push(Daemon(daemon));
        await_listener(port, "distccd")?;
        let (relay, relayed) = Program::relay(&format!("127.0.0.1:{port}"), line)?;
        hosts.push_str(&format!(" {relayed}/{JOBS}"));
        relays.push(relay);
    }
    Ok(Farm {
        make_arguments: vec!["CC=distcc cc".into(), format!("DISTCC_HOSTS={hosts}").into()],
        daemons,
        _relays: relays,
        ..Farm::default()
    })
}

/// Bridged network namespaces, one per simulated machine. They are needed because icecc compiles locally if
/// the target address belongs to the same machine.
struct Network(Vec<String>);

impl Network {
    /// Creates namespaces for home, which gets [`address`](Self::address)`(0)`, and for `nodes` nodes.
    fn new(nodes: usize) -> Result<Self, Failure> {
        let name = |number| format!("afield-bench-{}-{number}", std::process::id());
        let network = Self((0..=nodes).map(name).collect());
        let home = &network.0[0];
        ip(&format!("netns add {home}"))?;
        ip(&format!("-n {home} link set lo up"))?;
        ip(&format!("-n {home} link add bridge type bridge"))?;
        ip(&format!(
            "-n {home} address add {}/24 dev bridge",
            Self::address(0)
        ))?;
        ip(&format!("-n {home} link set bridge up"))?;
        for (number, node) in network.0.iter().enumerate().skip(1) {
            ip(&format!("netns add {node}"))?;
            ip(&format!("-n {node} link set lo up"))?;
            ip(&format!(
                "-n {home} link add node{number} type veth peer name eth0 netns {node}"
            ))?;
            ip(&format!("-n {home} link set node{number} master bridge up"))?;
            ip(&format!(
                "-n {node} address add {}/24 dev eth0",
                Self::address(number)
            ))?;
            ip(&format!("-n {node} link set eth0 up"))?;
        }
        Ok(network)
    }

    /// Returns the address of machine `number`, from the range reserved for benchmarking.
    fn address(number: usize) -> Ipv4Addr {
        Ipv4Addr::new(198, 18, 0, number as u8 + 1)
    }

    /// Wraps a command line so that it runs in the namespace of machine `number`.
    fn on(&self, number: usize, words: &[&str]) -> Vec<OsString> {
        let mut all = program(["ip", "netns", "exec"]);
        all.push((&self.0[number]).into());
        all.extend(words.iter().map(Into::into));
        all
    }
}

impl Drop for Network {
    fn drop(&mut self) {
        for name in &self.0 {
            let _ = ip(&format!("netns delete {name}"));
        }
    }
}

fn ip(line: &str) -> Result<(), Failure> {
    let output = Command::new("ip")
        .args(line.split(' '))
        .output()
        .map_err(Failure::workload_command)?;
    let why = String::from_utf8_lossy(&output.stderr);
    match output.status.success() {
        true => Ok(()),
        false => Err(Failure::workload_command(format!(
            "ip {line}: {}",
            why.trim_end()
        ))),
    }
}

fn start_icecc(home: &Limit, nodes: &[Limit]) -> Result<Farm, Failure> {
    let directory = std::env::temp_dir().join(format!("afield-bench-icecc-{}", std::process::id()));
    fs::create_dir(&directory).map_err(Failure::workload_command)?;
    let mut farm = Farm {
        _directory: Some(Directory(directory.clone())),
        ..Farm::default()
    };
    let network = farm.network.insert(Network::new(nodes.len())?);
    let give = |path: &PathBuf| chown(path, Some(NOBODY.1), Some(NOBODY.1));
    give(&directory).map_err(Failure::workload_command)?;
    let daemons = &mut farm.daemons;
    let mut start = |limit: &Limit, words: Vec<OsString>, socket: &PathBuf| {
        let mut command = command(&limit.wrap_command(&words));
        // By default all daemons would use the same socket path.
        command.env("ICECC_TEST_SOCKET", socket).stderr(Stdio::null());
        daemons.push(Daemon(command.spawn().map_err(Failure::workload_command)?));
        Ok::<_, Failure>(())
    };
    let socket = |number: usize| directory.join(format!("socket{number}"));
    let scheduler = [
        "icecc-scheduler",
        "-u",
        NOBODY.0,
        "-n",
        "afield-bench",
        "-l",
        "/dev/null",
    ];
    start(home, network.on(0, &scheduler), &directory.join("scheduler"))?;
    let address = Network::address(0).to_string();
    for (number, limit) in std::iter::once(home).chain(nodes).enumerate() {
        let environments = directory.join(format!("environments{number}"));
        fs::create_dir(&environments)
            .and_then(|()| give(&environments))
            .map_err(Failure::workload_command)?;
        let mut words = network.on(
            number,
            &["iceccd", "-u", NOBODY.0, "-n", "afield-bench", "-s", &address],
        );
        // The verbose log shows when the daemon has found the scheduler.
        words.extend(["-vv".into(), "-N".into(), format!("machine{number}").into()]);
        words.extend([
            "-m".into(),
            JOBS.to_string().into(),
            "-b".into(),
            environments.into(),
        ]);
        words.extend(["-l".into(), directory.join(format!("{number}.log")).into()]);
        start(limit, words, &socket(number))?;
    }
    farm.command_prefix = network.on(0, &[]);
    farm.make_arguments = vec!["CC=icecc cc".into(), OsString::from("ICECC_TEST_SOCKET=")];
    farm.make_arguments[1].push(socket(0));
    // Warm up: wait for the daemons to find the scheduler, then compile once, since icecc packages the
    // compiler on first use.
    fs::write(directory.join("first.c"), "int first;\n").map_err(Failure::workload_command)?;
    let deadline = Instant::now() + START_TIME_MAX;
    let log = |number: usize| fs::read_to_string(directory.join(format!("{number}.log"))).unwrap_or_default();
    let is_connected = |number| log(number).contains("Connected to scheduler");
    while !(0..=nodes.len()).all(is_connected) {
        if Instant::now() > deadline {
            return Err(Failure::workload_command(
                "icecc's daemons cannot find their scheduler",
            ));
        }
        sleep(Duration::from_millis(100));
    }
    let mut first = command(&network.on(0, &["icecc", "cc", "-c", "first.c"]));
    first.current_dir(&directory).env("ICECC_TEST_SOCKET", socket(0));
    match first.status().map_err(Failure::workload_command)?.success() {
        true => Ok(farm),
        false => Err(Failure::workload_command("icecc does not compile")),
    }
}
