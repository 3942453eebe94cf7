//! The ssh connection that a client opens for the agent.
//!
//! The agent has no terminal. If ssh must prompt, the client logs in, and leaves a master connection in the
//! [runtime directory](crate::runtime). Both must call ssh with the same options and destination.

use std::fmt;
use std::io;
use std::os::fd::OwnedFd;
use std::path::Path;
use std::process::{Command, Stdio};

use rustix::fs::{FlockOperation, Mode, OFlags, flock, open};

/// Options that override the user's ssh configuration, as in scp(1). A remote command, a terminal or failing
/// port forwards would interfere.
pub const PLAIN: [&str; 21] = [
    "-T",
    "-x",
    // OpenSSH before 8.7 lacks the next three options.
    "-o",
    "IgnoreUnknown=*",
    "-o",
    "StdinNull=no",
    "-o",
    "SessionType=default",
    "-o",
    "ForkAfterAuthentication=no",
    "-o",
    "PermitLocalCommand=no",
    "-o",
    "ClearAllForwardings=yes",
    "-o",
    "RemoteCommand=none",
    "-o",
    "RequestTTY=no",
    // A lower level hides the reason for a failure, and a banner with a link to visit.
    "-o",
    "LogLevel=INFO",
    "-a",
];

/// The characters between a user's name and domain.
pub(crate) const DOMAIN_SEPARATORS: [char; 2] = ['@', '\\'];

/// The destination of an `ssh://` URL in the form that ssh's command line accepts.
#[derive(Debug)]
pub struct Destination {
    /// Set for a domain's user, whom ssh would misread in a URL.
    user: Option<String>,
    port: Option<String>,
    name: String,
}

impl Destination {
    /// Converts an `ssh://` URL to a destination for ssh. A URL with an IPv6 address is split into host and
    /// port, since OpenSSH 9.2 rejects such URLs; others are unchanged.
    pub fn of(url: &str) -> Self {
        let rest = url.strip_prefix("ssh://").unwrap_or(url);
        if let Some((user, host)) = rest.rsplit_once('@')
            && user.contains(DOMAIN_SEPARATORS)
        {
            return Self {
                user: Some(user.to_owned()),
                ..Self::of(&format!("ssh://{host}"))
            };
        }

        let (user, host) = rest.split_at(rest.rfind('@').map_or(0, |at| at + 1));
        let split = match host.strip_prefix('[').and_then(|host| host.split_once(']')) {
            Some((address, "")) => Some((address, None)),
            Some((address, port)) => port.strip_prefix(':').map(|port| (address, Some(port))),
            None => (host.matches(':').count() > 1).then_some((host, None)),
        };
        let Some((address, port)) = split else {
            return Self {
                user: None,
                port: None,
                name: url.to_owned(),
            };
        };
        // In a URL the `%` before a zone is written `%25` (RFC 6874).
        let name = match address.split_once("%25") {
            Some((address, zone)) if !zone.is_empty() => format!("{user}{address}%{zone}"),
            _ => format!("{user}{address}"),
        };
        Self {
            user: None,
            port: port.map(str::to_owned),
            name,
        }
    }

    /// Returns the ssh arguments that directly precede the remote command.
    pub fn arguments(&self) -> Vec<&str> {
        let port = self.port.iter().flat_map(|port| ["-p", port]);
        let user = self.user.iter().flat_map(|user| ["-l", user]);
        user.chain(port).chain(["--", &self.name]).collect()
    }
}

impl fmt::Display for Destination {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(user) = &self.user {
            write!(formatter, "-l '{user}' ")?;
        }
        if let Some(port) = &self.port {
            write!(formatter, "-p {port} ")?;
        }
        formatter.write_str(&self.name)
    }
}

/// Opens a persistent ssh master connection, letting ssh prompt on the terminal. Returns `false` on failure,
/// for which ssh has already printed the reason.
pub fn connect_on_terminal(url: &str, connection: &Path) -> bool {
    // Jobs that start together on one terminal prompt once: the others wait, and then find the connection.
    let _turn = lock_terminal().inspect_err(|error| tracing::debug!("prompts may overlap: {error}"));

    let mut command = Command::new("ssh");
    command
        .args(PLAIN)
        .args(["-o", "ControlMaster=auto", "-o", "ControlPersist=600"])
        .args(visible_proxy(url))
        .args(["-o", "ServerAliveInterval=5", "-S"])
        .arg(connection)
        .args(Destination::of(url).arguments())
        .arg("true");
    // The master stays for hours, and must not keep the user's directory busy.
    command
        .current_dir("/")
        .stdin(Stdio::null())
        .stdout(Stdio::null());
    command.status().is_ok_and(|status| status.success())
}

/// Locks the terminal on standard error, if there is one. `/dev/tty` would be one lock for all terminals.
fn lock_terminal() -> io::Result<OwnedFd> {
    let path = rustix::termios::ttyname(io::stderr(), Vec::new())?;
    let terminal = open(
        path,
        OFlags::WRONLY | OFlags::NOCTTY | OFlags::CLOEXEC,
        Mode::empty(),
    )?;
    flock(&terminal, FlockOperation::LockExclusive)?;
    Ok(terminal)
}

/// Returns the option that sends the messages of the user's `ProxyCommand` to the terminal. With `ControlPersist`, ssh discards them.
fn visible_proxy(url: &str) -> Option<String> {
    let has_redirection = !std::env::var("SHELL").is_ok_and(|shell| shell.ends_with("csh"));
    std::fs::File::open("/dev/tty").ok().filter(|_| has_redirection)?;

    let settings = Command::new("ssh")
        .arg("-G")
        .args(Destination::of(url).arguments())
        .output()
        .ok()?;
    let proxy = str::from_utf8(&settings.stdout)
        .ok()?
        .lines()
        .find_map(|line| line.strip_prefix("proxycommand "))?;
    Some(format!("-oProxyCommand={proxy} 2>/dev/tty"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ipv6_addresses_and_domains_are_not_passed_as_urls() {
        for (url, arguments) in [
            ("ssh://me@host:22", "-- ssh://me@host:22"),
            ("ssh://me@[::1]:2222", "-p 2222 -- me@::1"),
            ("ssh://[2001:db8::7]", "-- 2001:db8::7"),
            ("ssh://me@2001:db8::7", "-- me@2001:db8::7"),
            ("ssh://[fe80::1%eth0]:22", "-p 22 -- fe80::1%eth0"),
            ("ssh://[fe80::1%25eth0]", "-- fe80::1%eth0"),
            ("ssh://[fe80::1%25]", "-- fe80::1%25"),
            ("ssh://me@corp@host:22", "-l me@corp -- ssh://host:22"),
            (r"ssh://CORP\me@[::1]:22", r"-l CORP\me -p 22 -- ::1"),
            ("ssh://[::1]22", "-- ssh://[::1]22"),
        ] {
            assert_eq!(Destination::of(url).arguments().join(" "), arguments);
        }
    }
}
