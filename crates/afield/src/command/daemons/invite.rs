//! Parses and advertises a node's listening address, and implements `afield node --invite`. That option
//! prints a one-time code with which a home finds the node and pairs with it.

use std::fs::{self, File, TryLockError};
use std::io::{self, Write};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::Duration;

use afield_daemon::admission::{self, invitations};
use afield_link::invitation::{Invitation, Secret};
use afield_link::secure::Identity;

use crate::cli::nodes::{DEFAULT_PORT, Invite};
use crate::config::Settings;
use crate::config::node_storage::host_name;
use crate::failure::Failure;
use crate::output::output;

/// Name prefix of the lock files that advertise running node daemons. Each file is in the runtime directory,
/// and its name ends with the daemon's listening address.
const MARKER_PREFIX: &str = "listening-";

/// Maximum number of the node's IP addresses in the pairing code from `afield node --invite`. Home may spend
/// five seconds trying to connect to each address.
const ADDRESSES_MAX: usize = 4;

/// Parses the value of `--listen`, in which either the address or the port may be omitted.
pub fn listen_address(text: &str) -> Result<SocketAddr, String> {
    if let Ok(port) = text.strip_prefix(':').unwrap_or(text).parse::<u16>() {
        return Ok((Ipv4Addr::UNSPECIFIED, port).into());
    }
    if let Ok(address) = text.trim_matches(['[', ']']).parse::<IpAddr>() {
        return Ok((address, DEFAULT_PORT).into());
    }
    text.parse().map_err(|_| format!("`{text}` is not an address to listen on: write PORT for all interfaces, or a numeric ADDR:PORT such as 127.0.0.1:{DEFAULT_PORT}"))
}

/// A lock file that advertises a node daemon's listening address. The address is part of the file name, and
/// the daemon holds the lock while it listens.
pub struct AddressMarker {
    path: PathBuf,
    _lock: File,
}

impl AddressMarker {
    pub fn create(runtime: &Path, address: SocketAddr) -> io::Result<Self> {
        let path = runtime.join(format!("{MARKER_PREFIX}{address}"));
        lock_shared(&path).map(|file| Self { path, _lock: file })
    }
}

impl Drop for AddressMarker {
    fn drop(&mut self) {
        let _ = fs::remove_file(&self.path);
    }
}

/// Creates a file if necessary, and holds a shared `flock` on it for as long as the result is open.
pub fn lock_shared(path: &Path) -> io::Result<File> {
    let file = File::options().read(true).append(true).create(true).open(path)?;
    file.lock_shared().map(|()| file)
}

/// Returns the addresses of the node daemons that run with this runtime directory.
pub fn running_nodes(runtime: &Path) -> Vec<SocketAddr> {
    let address = |entry: fs::DirEntry| {
        let address: SocketAddr = entry
            .file_name()
            .to_str()?
            .strip_prefix(MARKER_PREFIX)?
            .parse()
            .ok()?;
        let locked = File::options().write(true).open(entry.path()).ok()?.try_lock();
        matches!(locked, Err(TryLockError::WouldBlock)).then_some(address)
    };
    fs::read_dir(runtime)
        .into_iter()
        .flatten()
        .flatten()
        .filter_map(address)
        .collect()
}

/// Issues a one-time code with which a home can pair with this node. `bound` is the node's listening address.
/// Prints the code alone on standard output, and instructions on standard error.
pub fn print(settings: &Settings, bound: SocketAddr, choice: &Invite) -> Result<(), Failure> {
    let options = choice.options.as_deref().unwrap_or_default();
    admission::limits_of(options).map_err(|why| failure!("--options: {why}"))?;
    let invitation = Invitation {
        addresses: addresses(bound),
        key: Identity::load_or_make(&settings.key())?.fingerprint(),
        secret: Secret::random().map_err(Failure::internal)?,
    };
    let lifetime = Duration::from_secs(choice.expires);
    invitations::issue(&settings.authorized_homes(), invitation.secret, options, lifetime)?;
    let time = match choice.expires {
        seconds @ ..120 => format!("{seconds} s"),
        seconds => format!("{} minutes", seconds / 60),
    };
    let _ = writeln!(
        io::stderr(),
        "the node is listening on {bound}\nSend this line to the borrower, who runs `afield node add NAME LINE --restrict`. It works once, within {time}:"
    );
    output(&format!("{invitation}\n"))
}

/// Returns the addresses at which a home might reach this node, which listens on `bound`. For a wildcard
/// address, the host name comes first, because it survives a change of IP address. The node's IP addresses
/// follow, because many networks cannot resolve the name.
fn addresses(bound: SocketAddr) -> Vec<String> {
    if !bound.ip().is_unspecified() {
        return vec![bound.to_string()];
    }
    let routes = fs::read_to_string("/proc/self/net/fib_trie").unwrap_or_default();
    let mut own: Vec<Ipv4Addr> = routes
        .lines()
        .zip(routes.lines().skip(1))
        .filter(|(_, kind)| kind.trim() == "/32 host LOCAL")
        .filter_map(|(leaf, _)| leaf.rsplit(' ').next()?.parse().ok())
        .collect();
    if own.iter().any(|address| !address.is_loopback()) {
        own.retain(|address| !address.is_loopback());
    }
    // Container bridges usually have addresses in 172.16.0.0/12.
    own.sort_by_key(|address| (address.is_private() && address.octets()[0] == 172, *address));
    own.dedup();
    let hosts = std::iter::once(host_name()).chain(own.iter().take(ADDRESSES_MAX).map(Ipv4Addr::to_string));
    hosts.map(|host| format!("{host}:{}", bound.port())).collect()
}
