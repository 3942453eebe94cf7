//! Warns a job if a server at home may have written its outputs to the directory that a volume hides.
//!
//! A compiler's server, such as sccache, writes to the paths that its client names, but sees home's files. Nothing shows
//! who has changed a file, so the job is warned of any change there after its first connection to a socket at home.
//! Inherited sockets do not count. On a shared file system, a server's clock that is behind can hide a change.

use std::ffi::OsStr;
use std::io::{self, ErrorKind};
use std::net::{IpAddr, SocketAddr};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use afield_link::identity::Anchor;
use afield_link::resources::NodeResources;
use afield_proto::text::strip_os_error_codes;
use rustix::time::{ClockId, Timespec, clock_gettime};

use super::job::Job;

/// The sockets below these paths answer queries or take messages, and libraries connect to them unasked.
const SYSTEM_SERVICES: [&str; 6] = [
    "/dev/log",
    "/run/nscd",
    "/run/systemd",
    "/var/lib/sss",
    "/var/run/nscd",
    "/var/run/systemd",
];
const DNS_PORT: u16 = 53;

/// A job's first connection to a server at home.
#[derive(Debug)]
pub(crate) struct ServerUse {
    /// The address, for the user.
    socket: String,
    /// From the clock that gives files their times.
    since: Timespec,
    /// The job's directories of the node.
    directories: Vec<PathBuf>,
}

impl ServerUse {
    /// Returns `None` if a `connect` to this `struct sockaddr` cannot matter.
    pub(crate) fn of(address: &[u8], resources: &NodeResources) -> Option<Self> {
        if resources.directories.is_empty() {
            return None;
        }

        Some(Self {
            socket: server_at_home(address)?,
            since: clock_gettime(ClockId::RealtimeCoarse),
            directories: Vec::from_iter(resources.directories.iter().map(|it| it.target().to_owned())),
        })
    }

    fn warning(&self, directory: &Path) -> Option<String> {
        let verb = match has_changed(directory, self.since) {
            Ok(false) => return None,
            Ok(true) => "has changed".to_owned(),
            Err(error) => format!("may have changed ({})", strip_os_error_codes(&error.to_string())),
        };
        Some(format!(
            "home's {} {verb} while this job used {} at home. If a server such as sccache has written the \
                 job's outputs there, the job has used the node's older files instead: turn that server off for jobs, \
                 or run them without the volume",
            directory.display(),
            self.socket
        ))
    }
}

impl Job {
    /// Returns the warnings for the job's end. This walks those of home's directories that `may_have_outputs`.
    pub(super) fn server_warnings(&self, may_have_outputs: impl Fn(&Path) -> bool) -> Vec<String> {
        self.server_use.get().map_or_else(Vec::new, |server| {
            let directories = server.directories.iter().filter(|it| may_have_outputs(it));
            directories.filter_map(|it| server.warning(it)).collect()
        })
    }
}

fn server_at_home(address: &[u8]) -> Option<String> {
    let (family, rest) = address.split_first_chunk()?;
    let internet = |host: IpAddr| {
        let server = SocketAddr::new(host.to_canonical(), u16::from_be_bytes(*rest.first_chunk()?));
        let is_local = server.ip().is_loopback() || server.ip().is_unspecified();
        (is_local && server.port() != DNS_PORT).then(|| format!("port {}", server.port()))
    };

    match i32::from(u16::from_ne_bytes(*family)) {
        libc::AF_INET => internet((*rest.get(2..)?.first_chunk::<4>()?).into()),
        libc::AF_INET6 => internet((*rest.get(6..)?.first_chunk::<16>()?).into()),
        libc::AF_UNIX => unix_server(rest),
        _ => None,
    }
}

fn unix_server(name: &[u8]) -> Option<String> {
    if let [0, name @ ..] = name {
        return Some(format!("the socket @{}", String::from_utf8_lossy(name)));
    }

    let name = name.split(|byte| *byte == 0).next()?;
    if Anchor::split(name).is_some() {
        return Some("a socket".to_owned());
    }
    let path = Path::new(OsStr::from_bytes(name));
    let is_service = SYSTEM_SERVICES.iter().any(|service| path.starts_with(service));
    let is_missing = || path.is_absolute() && path.try_exists().is_ok_and(|exists| !exists);
    (!is_service && !is_missing()).then(|| format!("the socket {}", path.display()))
}

/// Returns whether anything in the tree `top` has changed at or after `since`.
fn has_changed(top: &Path, since: Timespec) -> io::Result<bool> {
    let mut pending = vec![top.to_owned()];
    while let Some(path) = pending.pop() {
        // A removal during the walk shows in the time of the parent, which has been read already.
        let file = match path.symlink_metadata() {
            Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => {
                return Ok(path != top);
            }
            file => file?,
        };
        if (file.ctime(), file.ctime_nsec()) >= (since.tv_sec, since.tv_nsec) {
            return Ok(true);
        }

        if file.is_dir() {
            for entry in path.read_dir()? {
                pending.push(entry?.path());
            }
        }
    }
    Ok(false)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn address(family: i32, rest: &[&[u8]]) -> Vec<u8> {
        [&(family as u16).to_ne_bytes()[..], &rest.concat()].concat()
    }

    #[test]
    fn only_servers_at_home_count() {
        let port = 4226_u16.to_be_bytes();
        let mapped = std::net::Ipv4Addr::LOCALHOST.to_ipv6_mapped().octets();
        let cases = [
            (
                address(libc::AF_INET, &[&port, &[127, 0, 0, 1]]),
                Some("port 4226"),
            ),
            (
                address(libc::AF_INET6, &[&port, &[0; 4], &mapped]),
                Some("port 4226"),
            ),
            (address(libc::AF_INET, &[&port, &[192, 0, 2, 1]]), None),
            (address(libc::AF_INET, &[&[0, 53], &[127, 0, 0, 53]]), None),
            (
                address(libc::AF_UNIX, &[b"run/s\0rest"]),
                Some("the socket run/s"),
            ),
            (address(libc::AF_UNIX, &[b"\0s"]), Some("the socket @s")),
            (address(libc::AF_UNIX, &[b"/var/run/nscd/socket\0"]), None),
        ];
        for (address, expected) in &cases {
            assert_eq!(server_at_home(address).as_deref(), *expected);
        }

        afield_fuzz::run(&cases.map(|(address, _)| address), |_, address| {
            assert!(server_at_home(address).is_none() || address.len() >= 2);
        });
    }
}
