//! Queries to systemd-logind, through `busctl`.

use std::io;
use std::path::Path;
use std::process::{Command, Stdio};

/// The D-Bus service name, object path and interface of systemd-logind's manager object.
pub const MANAGER: [&str; 3] = [
    "org.freedesktop.login1",
    "/org/freedesktop/login1",
    "org.freedesktop.login1.Manager",
];

/// D-Bus service, object path and interface of logind's object for the calling user.
pub const USER: [&str; 3] = [
    "org.freedesktop.login1",
    "/org/freedesktop/login1/user/self",
    "org.freedesktop.login1.User",
];

/// Returns whether this process belongs to a systemd-logind session, such as an ssh login.
pub fn is_in_login() -> bool {
    Path::new("/run/systemd/system").exists()
        && afield_linux::proc::read("self/cgroup").is_ok_and(|groups| is_of_login(&groups))
}

/// Returns whether `groups` names a login session's cgroup, such as `session-7.scope`. `groups` is the
/// contents of `/proc/PID/cgroup`.
fn is_of_login(groups: &str) -> bool {
    let mut units = groups.lines().filter_map(|line| line.rsplit('/').next());
    units.any(|unit| unit.starts_with("session-") && unit.ends_with(".scope"))
}

/// Reads a boolean D-Bus property.
pub fn is_true(object: [&str; 3], property: &str) -> io::Result<bool> {
    let value = busctl(&[&["get-property"], &object[..], &[property]].concat())?;
    Ok(value == "b true")
}

/// Runs `busctl` and returns its output, or its message as the error.
pub fn busctl(arguments: &[&str]) -> io::Result<String> {
    let mut command = Command::new("busctl");
    let output = command
        .arg("--timeout=5")
        .args(arguments)
        .stdin(Stdio::null())
        .output()?;
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).trim().to_owned();
    match output.status.success() {
        true => Ok(text(&output.stdout)),
        false => Err(io::Error::other(text(&output.stderr))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_login_is_known_by_its_scope() {
        assert!(is_of_login("0::/user.slice/user-1000.slice/session-7.scope\n"));
        assert!(is_of_login(
            "2:pids:/x\n1:name=systemd:/user.slice/user-0.slice/session-c1.scope\n"
        ));
        assert!(!is_of_login(
            "0::/user.slice/user-1000.slice/user@1000.service/app.slice/afield-node-9.scope\n"
        ));
        assert!(!is_of_login("0::/\n"));
    }
}
