//! The host name of a project's container.
//!
//! A program such as gpg breaks a lock only if the file names its own host and a dead pid. Successive containers therefore have the same
//! name. Two that run at once must not, since each would take the other's pids for dead.

use std::fmt;
use std::io::{self, ErrorKind};
use std::os::linux::net::SocketAddrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::path::Path;

use afield_link::origin::OURS;

use crate::init::names::label;

/// The most containers that one project can have on a node.
const CONTAINERS_MAX: u32 = 1024;

/// A name that no other container gets before this is dropped.
#[derive(Debug)]
pub struct HostName {
    name: String,
    /// An abstract address needs no writable directory, and is free again after a crash.
    _reservation: UnixDatagram,
}

impl HostName {
    /// Takes the first free one of the names that `project` has on this node. The caller must be in the node's network namespace.
    pub fn reserve(project: &Path) -> io::Result<Self> {
        let folder = project.file_name().unwrap_or_default().to_string_lossy();
        let folder = folder.to_ascii_lowercase().replace(['_', '.', ' '], "-");
        let start = label(&folder).unwrap_or("project");

        for index in 0..CONTAINERS_MAX {
            let identity = format!("{}\0{index}\0", OURS.machine);
            let bytes = [identity.as_bytes(), project.as_os_str().as_encoded_bytes()].concat();
            let [first, second, third, fourth, ..] = afield_link::contents::hash(&bytes);
            let number = u32::from_be_bytes([first, second, third, fourth]);

            let name = format!("{start}-{number:08x}.localhost");
            match UnixDatagram::bind_addr(&SocketAddr::from_abstract_name(format!("afield/{name}"))?) {
                Err(error) if error.kind() == ErrorKind::AddrInUse => {}
                bound => return bound.map(|_reservation| Self { name, _reservation }),
            }
        }
        Err(io::Error::other("too many containers of the project are running"))
    }
}

impl fmt::Display for HostName {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(&self.name)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_directory_gives_a_valid_name() {
        let top = Path::new("/").join(std::process::id().to_string());
        for (folder, start) in [
            ("My_App.js", "my-app-js-"),
            (".config", "config-"),
            ("übung", "project-"),
            (&"x".repeat(200), &format!("{}-", "x".repeat(32))),
        ] {
            let name = HostName::reserve(&top.join(folder)).unwrap().to_string();
            assert_eq!(name.strip_prefix(start).map(str::len), Some(18), "{name}");
        }
    }
}
