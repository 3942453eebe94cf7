//! Adapts the requests to those of home's services that take a client for a process of their own machine.
//!
//! The usual libraries send each of those requests in one piece. Anything else passes unchanged.
//!
//! # References
//! X Window System Protocol, "Connection Setup"; Xau(3); the GnuPG manual, "Agent's Assuan Protocol"

use afield_link::contain::{Containment, NOTIFY_SOCKET};
use afield_linux::Pid;
use rustix::net::SocketAddrUnix;
use serde::{Deserialize, Serialize};

const COOKIE_SCHEME: &[u8] = b"MIT-MAGIC-COOKIE-1";
/// The family of the entries in an authority file whose address is a host name.
const FAMILY_LOCAL: [u8; 2] = 256_u16.to_be_bytes();

/// The types of nscd's requests for a descriptor of its cache, and for a host's addresses.
const NSCD_DESCRIPTORS: [u32; 5] = [11, 12, 13, 18, 21];
const NSCD_HOSTS: [u32; 3] = [4, 5, 14];

const TERMINAL_OPTION: &str = "OPTION ttyname=";

pub(crate) type Cookie = [u8; 16];

#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Service {
    /// An X server. A client looks for its cookie under the job's host name, and so misses this one.
    Display { cookie: Option<Cookie>, is_unix: bool },
    /// nscd, which does not know the job's `host` name. glibc does without it if it closes the connection.
    NameCache { host: Vec<u8> },
    /// gpg-agent, whose pinentry opens the terminal that a client names. At home, the client's `terminal` is called `at_home`.
    KeyAgent { terminal: String, at_home: String },
    /// GnuPG's keyboxd. A client offers it a pipe for the results, and takes them from the socket if that has not arrived.
    KeyBox,
}

impl Service {
    /// Returns what home gets in place of `request`, or `None` if the connection is to be closed.
    pub fn adapt(&self, request: &[u8]) -> Option<Vec<u8>> {
        match self {
            Self::Display { cookie, is_unix } => Some(adapt_setup(request, cookie.as_ref(), *is_unix)),
            Self::NameCache { host } => (!is_beyond_nscd(request, host)).then(|| request.to_vec()),
            Self::KeyBox => Some(request.to_vec()),
            Self::KeyAgent { terminal, at_home } => {
                let rest = request.strip_prefix(format!("{TERMINAL_OPTION}{terminal}").as_bytes());
                Some(match rest {
                    Some(end @ ([] | [b'\n', ..])) => {
                        [TERMINAL_OPTION.as_bytes(), at_home.as_bytes(), end].concat()
                    }
                    _ => request.to_vec(),
                })
            }
        }
    }

    pub fn adapts_only_first_request(&self) -> bool {
        !matches!(self, Self::KeyAgent { .. } | Self::KeyBox)
    }

    /// Returns whether the descriptors in a request may be dropped.
    pub fn needs_no_descriptors(&self) -> bool {
        matches!(self, Self::KeyBox)
    }
}

fn adapt_setup(request: &[u8], cookie: Option<&Cookie>, is_unix: bool) -> Vec<u8> {
    let mut setup = request.to_vec();
    if let ([b'l', _, 11, 0, _, _, 0, 0, 0, 0, _, _], Some(cookie)) = (request, cookie) {
        (setup[6], setup[8]) = (COOKIE_SCHEME.len() as u8, cookie.len() as u8);
        setup.extend([COOKIE_SCHEME, &[0; 2], cookie].concat());
    }

    // X.Org's servers take this byte order for that of a remote client, which then gets neither descriptors nor shared memory.
    if let ([order @ b'l', _, 11, 0, ..], true) = (&mut setup[..], is_unix) {
        *order = b'r';
    }
    setup
}

fn is_beyond_nscd(request: &[u8], host: &[u8]) -> bool {
    let &[2, 0, 0, 0, kind, 0, 0, 0, _, _, _, _, ref key @ ..] = request else {
        return false;
    };
    let is_own = key
        .strip_suffix(b"\0")
        .is_some_and(|key| key.eq_ignore_ascii_case(host));
    NSCD_DESCRIPTORS.contains(&kind.into()) || NSCD_HOSTS.contains(&kind.into()) && is_own
}

/// Returns the cookie that an authority file has for a display of `host`.
pub(crate) fn find_cookie(mut file: &[u8], host: &[u8], display: &[u8]) -> Option<Cookie> {
    loop {
        let family = file.split_off(..2)?;
        let mut field = || {
            let length = u16::from_be_bytes(*file.split_off(..2)?.first_chunk()?);
            file.split_off(..usize::from(length))
        };

        let (address, number, scheme, data) = (field()?, field()?, field()?, field()?);
        if family == FAMILY_LOCAL
            && address == host
            && (number.is_empty() || number == display)
            && scheme == COOKIE_SCHEME
        {
            return data.try_into().ok();
        }
    }
}

/// Returns the value of `NOTIFY_SOCKET` in job `pid`, which must differ from those of the other jobs in its container.
pub fn notify_socket(containment: &Containment, pid: Pid) -> String {
    match containment.project {
        Some(_) => format!("{NOTIFY_SOCKET}-{pid}"),
        None => NOTIFY_SOCKET.to_owned(),
    }
}

/// Parses a value of `NOTIFY_SOCKET`.
pub(crate) fn notify_address(value: &[u8]) -> rustix::io::Result<SocketAddrUnix> {
    value
        .strip_prefix(b"@")
        .map_or_else(|| SocketAddrUnix::new(value), SocketAddrUnix::new_abstract_name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_whole_entry_for_the_display_is_found() {
        let (mut random, mut found) = (fastrand::Rng::with_seed(1), 0);
        for _ in 0..5000 {
            let (mut file, mut expected, length) = (Vec::new(), None, random.usize(..250));
            for index in 0..4 {
                let (host, number) = (
                    ["home", "other"][random.usize(..2)],
                    ["", "1", "10"][random.usize(..3)],
                );
                file.extend(FAMILY_LOCAL);
                for field in [host.as_bytes(), number.as_bytes(), COOKIE_SCHEME, &[index; 16]] {
                    file.extend([&[0, field.len() as u8], field].concat());
                }
                expected = expected
                    .or((host == "home" && number != "10" && file.len() <= length).then_some([index; 16]));
            }

            file.truncate(length);
            assert_eq!(find_cookie(&file, b"home", b"1"), expected, "{file:?}");
            found += usize::from(expected.is_some());
        }
        assert!(found > 1000);
    }

    #[test]
    fn other_protocols_pass_unchanged() {
        let mut random = fastrand::Rng::with_seed(1);
        let services = [
            Service::Display {
                cookie: Some([7; 16]),
                is_unix: true,
            },
            Service::NameCache {
                host: b"job".to_vec(),
            },
            Service::KeyAgent {
                terminal: "/dev/pts/1".to_owned(),
                at_home: "/dev/pts/7".to_owned(),
            },
        ];
        for service in services.iter().cycle().take(5000) {
            let request: Vec<u8> = (0..random.usize(..30)).map(|_| random.u8(..)).collect();
            assert_eq!(service.adapt(&request), Some(request));
        }
    }
}
