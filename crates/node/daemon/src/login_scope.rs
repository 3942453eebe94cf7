//! Lets the node daemon outlive the login that started it, so that home can reconnect after a network outage.
//!
//! | logind setting | the daemon's systemd scope | does the daemon survive logout? |
//! |---|---|---|
//! | default | the login's scope | yes |
//! | lingering enabled | under `systemd --user` | yes |
//! | `KillUserProcesses=yes` | under `systemd --user` | until 10 s after the user's last logout |
//!
//! An agent does the same, and also leaves any unit of `systemd --user`, since it serves the jobs of other units too.
//!
//! Its own scope is `afield-agent-PID.scope`. It stays in a system service or batch job.

use std::io;
use std::time::{Duration, Instant};

use afield_linux::Pid;

use crate::logind;

/// Maximum time to wait for systemd to move a daemon out of its cgroup.
const MOVED_WITHIN: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(2);

/// The D-Bus service name, object path and interface of a service manager.
const MANAGER: [&str; 3] = [
    "org.freedesktop.systemd1",
    "/org/freedesktop/systemd1",
    "org.freedesktop.systemd1.Manager",
];

/// Returns true if the user's service manager (`systemd --user`) can outlive the processes of a login
/// session. That is so if the user has lingering enabled, or if logind kills a session's processes at logout.
fn manager_outlives_login() -> io::Result<bool> {
    // Root is exempt by default (`KillExcludeUsers`).
    let is_root = rustix::process::geteuid().is_root();
    Ok(logind::is_true(logind::USER, "Linger")?
        || !is_root && logind::is_true(logind::MANAGER, "KillUserProcesses")?)
}

/// Moves the calling process from its login's systemd scope to the user's service manager. Does nothing
/// unless the move lets the process and its future children survive longer after logout.
///
/// # Errors
///
/// Fails if the user's service manager is unavailable or refuses.
pub fn leave() -> io::Result<()> {
    if !logind::is_in_login() || !manager_outlives_login()? {
        return Ok(());
    }
    enter_scope("node")
}

/// Returns whether systemd ends all of the user's processes after their last logout.
///
/// # Errors
///
/// Fails if logind does not answer.
pub fn is_ended_at_logout() -> io::Result<bool> {
    Ok(logind::is_in_login() && manager_outlives_login()? && !logind::is_true(logind::USER, "Linger")?)
}

/// Moves an agent out of the unit in which it happened to be started. It stays in a system service, which may be a batch
/// system's or outlive the user's service manager.
///
/// # Errors
///
/// Fails if the user's service manager refuses.
pub fn leave_as_agent() -> io::Result<()> {
    let moves = match logind::is_in_login() {
        true => manager_outlives_login()? && is_managed_by("--system"),
        false => (is_in(".service") || is_in(".scope")) && is_managed_by("--user"),
    };
    if moves { enter_scope("agent") } else { Ok(()) }
}

/// Returns whether the name of a cgroup that contains this process ends in `suffix`.
fn is_in(suffix: &str) -> bool {
    afield_linux::proc::read("self/cgroup")
        .is_ok_and(|groups| groups.split(['/', '\n']).any(|name| name.ends_with(suffix)))
}

/// Returns whether the service manager on `bus` knows this process by its pid, which it does not in a pid namespace.
fn is_managed_by(bus: &str) -> bool {
    let unit_of = |pid: &str| {
        logind::busctl(&[&[bus, "call"][..], &MANAGER, &["GetUnitByPID", "u", pid]].concat())
            .inspect_err(|error| tracing::debug!("no systemd unit: {error}"))
            .ok()
    };
    // Zero stands for `busctl` itself.
    unit_of("0").is_some_and(|unit| Some(unit) == unit_of(&Pid::current().to_string()))
}

fn enter_scope(role: &str) -> io::Result<()> {
    let pid = Pid::current().to_string();
    let unit = format!("afield-{role}-{pid}.scope");
    logind::busctl(
        &[
            &["--user", "call"][..],
            &MANAGER,
            &["StartTransientUnit"],
            // Unit name, conflict mode, properties (pids, and garbage-collect on failure), no auxiliary
            // units.
            &["ssa(sv)a(sa(sv))", &unit, "fail"],
            &["2", "PIDs", "au", "1", &pid],
            &["CollectMode", "s", "inactive-or-failed", "0"],
        ]
        .concat(),
    )?;
    // The manager replies before it moves the process. A session forked in between would stay in the login's
    // scope.
    let until = Instant::now() + MOVED_WITHIN;
    while !is_in(&unit) {
        if Instant::now() > until {
            return Err(io::Error::new(
                io::ErrorKind::TimedOut,
                format!("{unit} did not start"),
            ));
        }
        std::thread::sleep(POLL_INTERVAL);
    }
    Ok(())
}
