//! Runs distcc, icecream and sshd on the benchmark's simulated machines, for comparison with afield.
//!
//! Home both preprocesses and compiles. Each node runs a compile daemon until the node is torn down.

use std::fs;
use std::io::{self, Write as _};
use std::net::TcpStream;
use std::os::unix::fs::chown;
use std::path::PathBuf;
use std::process::{Command, Stdio};

use super::JOBS_PER_MACHINE;
use crate::LinkProfile;
use crate::cluster::Program;
use crate::testbed::{Machine, Testbed, run, wait_until};

const DISTCC_PORT: u16 = 3632;

/// The port on which icecream's scheduler accepts text commands.
const CONSOLE_PORT: u16 = 8766;

/// Name and conventional uid of the user that icecream's daemons run as.
const NOBODY: (&str, u32) = ("nobody", 65_534);

/// Connects to the daemon `what` as soon as it listens on `port` of `machine`.
fn connect(machine: &Machine, port: u16, what: &str) -> io::Result<TcpStream> {
    let mut connection = Err(io::ErrorKind::NotConnected.into());
    machine.in_network(|| {
        wait_until(what, || {
            connection = TcpStream::connect((machine.address, port));
            Ok(connection.is_ok())
        })
    })?;
    connection
}

/// Starts sshd on each node.
pub fn start_sshd(testbed: &Testbed) -> io::Result<Vec<Program>> {
    let start = |node: &Machine| {
        let mut daemon = node.command("unshare")?;
        daemon.args([
            "--mount",
            "sh",
            "-c",
            include_str!("sshd.sh"),
            "sh",
            &node.address.to_string(),
        ]);
        let daemon = Program::spawn(daemon.current_dir(testbed.cluster.directory()))?;
        connect(node, 22, "sshd").map(|_| daemon)
    };
    testbed.nodes.iter().map(start).collect()
}

/// Starts distccd on each node.
pub fn start_distcc(testbed: &Testbed) -> io::Result<Vec<Program>> {
    fs::create_dir(testbed.cluster.directory().join("distcc"))?;
    let start = |node: &Machine| {
        let mut daemon = node.command("distccd")?;
        daemon.args(["--daemon", "--no-detach", "--log-file", "/dev/null"]);
        daemon.args([
            "--allow",
            &testbed.home.address.to_string(),
            "--jobs",
            &JOBS_PER_MACHINE.to_string(),
        ]);
        let daemon = Program::spawn(&mut daemon)?;
        connect(node, DISTCC_PORT, "distccd").map(|_| daemon)
    };
    testbed.nodes.iter().map(start).collect()
}

/// Sets the environment in which `command` finds the daemons of distcc and icecream.
pub fn configure(command: &mut Command, testbed: &Testbed, line: LinkProfile) {
    // distcc's own compression helps only on slow links.
    let options = if line.rate.is_some() { ",lzo" } else { "" };
    let mut hosts = vec![format!("localhost/{JOBS_PER_MACHINE}")];
    hosts.extend(
        testbed
            .nodes
            .iter()
            .map(|node| format!("{}/{JOBS_PER_MACHINE}{options}", node.address)),
    );
    command
        .env("DISTCC_HOSTS", hosts.join(" "))
        .env("DISTCC_DIR", testbed.cluster.directory().join("distcc"))
        // A broken setup must fail rather than compile at home.
        .env("DISTCC_FALLBACK", "0")
        .env(
            "ICECC_TEST_SOCKET",
            icecc_directory(testbed, &testbed.home).join("socket"),
        )
        // This only shortens the packaging of the compiler, which is not measured.
        .env("ICECC_ENV_COMPRESSION", "none");
}

fn icecc_directory(testbed: &Testbed, machine: &Machine) -> PathBuf {
    testbed
        .cluster
        .directory()
        .join(format!("icecc-{}", machine.name))
}

/// Sets up the distributed compiler icecream: starts `icecc-scheduler` at home and `iceccd` on every machine,
/// and installs `compiler` on the nodes.
pub fn start_icecc(testbed: &Testbed, compiler: &str) -> io::Result<Vec<Program>> {
    let (home, common) = (&testbed.home, ["-u", NOBODY.0, "-n", "afield-bench"]);
    let mut daemons = vec![Program::spawn(
        home.command("icecc-scheduler")?
            .args(common)
            .args(["-l", "/dev/null"]),
    )?];
    let mut console = connect(home, CONSOLE_PORT, "icecc-scheduler")?;
    let machines = || std::iter::once(home).chain(&testbed.nodes);
    for machine in machines() {
        let directory = icecc_directory(testbed, machine);
        fs::create_dir(&directory)?;
        chown(&directory, Some(NOBODY.1), Some(NOBODY.1))?;
        let mut daemon = machine.command("iceccd")?;
        daemon
            .args(common)
            .args(["-s", &home.address.to_string(), "-N", &machine.name]);
        daemon
            .args(["-m", &JOBS_PER_MACHINE.to_string(), "-b"])
            .arg(directory.join("environments"));
        // The verbose log shows when the daemon has found the scheduler.
        daemon
            .args(["-vv", "-l"])
            .arg(directory.join("log"))
            .stderr(Stdio::null());
        // By default all daemons would use the same socket path.
        daemons.push(Program::spawn(
            daemon.env("ICECC_TEST_SOCKET", directory.join("socket")),
        )?);
    }
    let log = |machine| fs::read_to_string(icecc_directory(testbed, machine).join("log")).unwrap_or_default();
    wait_until("iceccd", || {
        // After a connection, the scheduler accepts no other for 36 s unless something wakes it.
        console.write_all(b"listcs\n")?;

        Ok(machines().all(|machine| log(machine).contains("Connected to scheduler")))
    })?;
    let directory = icecc_directory(testbed, home);
    fs::write(directory.join("first.c"), "int first;\n")?;
    for node in &testbed.nodes {
        let mut first = home.command("icecc")?;
        configure(&mut first, testbed, LinkProfile::default());
        first
            .args([compiler, "-c", "first.c"])
            .env("ICECC_PREFERRED_HOST", &node.name);
        run(
            first.current_dir(&directory),
            Some(std::time::Duration::from_mins(2)),
        )?;
    }
    Ok(daemons)
}
