//! Keeps a Jupyter kernel in a container in touch with Jupyter at home. Any other job has home's loopback and its real parent.

use std::fs::File;
use std::io;
use std::net::IpAddr;
use std::path::Path;

use afield_home_sys::process as home;
use afield_link::ports::{PortPair, Ports};
use afield_text::{printable, shown_path};
use rustix::event::{PollFd, PollFlags, poll};
use rustix::process::{self, PidfdFlags, Signal};
use serde::Deserialize;

use crate::failure::{Failure, about};
use crate::sys::process::{fork, set_variable};

/// Tells ipykernel to exit when its parent has.
const PARENT_VARIABLE: &str = "JPY_PARENT_PID";

/// A kernel's connection file. The kernel chooses each port that is 0.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Connection {
    transport: Option<String>,
    ip: String,
    shell_port: u16,
    iopub_port: u16,
    stdin_port: u16,
    control_port: u16,
    hb_port: u16,
}

/// Adds the ports in a connection `file`. They are bound only while the kernel listens, because a restarted kernel gets the same ones,
/// and a process that it has left behind would otherwise keep them.
pub fn publish(file: &Path, ports: &mut Ports) -> Result<(), Failure> {
    let connection: Connection = File::open(file)
        .and_then(afield_text::file::read)
        .and_then(|bytes| Ok(serde_json::from_slice(&bytes)?))
        .map_err(about(shown_path(file)))?;

    let (transport, ip) = (connection.transport.as_deref().unwrap_or("tcp"), &*connection.ip);
    let is_local = match ip.parse::<IpAddr>() {
        Ok(address) => address.is_loopback() || address.is_unspecified(),
        Err(_) => ["", "*", "localhost"].contains(&ip),
    };
    if transport != "tcp" || !is_local {
        bail!(
            "Jupyter cannot reach a kernel in a container at {}: start Jupyter with `--KernelManager.transport=tcp \
             --KernelManager.ip=127.0.0.1`",
            printable(&format!("{transport}://{ip}"))
        );
    }

    for port in [
        connection.shell_port,
        connection.iopub_port,
        connection.stdin_port,
        connection.control_port,
        connection.hb_port,
    ] {
        match port {
            0 => ports.is_automatic = true,
            port => ports.on_demand.push(PortPair::same(port)),
        }
    }
    Ok(())
}

/// Ends the job when Jupyter has died. The kernel cannot see that from a container, and would take the container's init for a sign of it.
///
/// A separate process waits for that, because the signal of `PR_SET_PDEATHSIG` also comes when only the launching thread ends.
pub fn end_with_parent() -> io::Result<()> {
    let Some(parent) = std::env::var_os(PARENT_VARIABLE).and(process::getppid()) else {
        return Ok(());
    };
    set_variable(PARENT_VARIABLE, "0");
    let parent = process::pidfd_open(parent, PidfdFlags::empty())?;
    let job = process::pidfd_open(process::getpid(), PidfdFlags::empty())?;

    // The watcher is neither the deputy's child nor in its group, which Jupyter interrupts.
    if let Some(child) = fork()? {
        return match home::reap(child) {
            Some(0) | None => Ok(()),
            Some(_) => Err(io::Error::other("fork has failed")),
        };
    }
    home::new_session();
    let status = match fork() {
        Ok(Some(_)) => 0,
        Ok(None) => {
            let mut ends = [&parent, &job].map(|it| PollFd::new(it, PollFlags::IN));
            let sent = rustix::io::retry_on_intr(|| poll(&mut ends, None))
                .and_then(|_| process::pidfd_send_signal(&job, Signal::TERM));
            // The signal fails if the job has ended first.
            sent.is_err().into()
        }
        Err(_) => 1,
    };
    std::process::exit(status)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_connection_file_names_ports_on_loopback() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let ports = |text: &str| {
            std::fs::write(&file, text).unwrap();
            let mut ports = Ports::default();
            let published = publish(file.path(), &mut ports).map_err(|it| it.message);
            published.map(|()| {
                (
                    Vec::from_iter(ports.on_demand.iter().map(|it| it.home)),
                    ports.is_automatic,
                )
            })
        };

        let all = r#"{"ip": "127.0.0.1", "transport": "tcp", "key": "k",
            "shell_port": 1, "iopub_port": 2, "stdin_port": 3, "control_port": 4, "hb_port": 5}"#;
        assert_eq!(ports(all), Ok((vec![1, 2, 3, 4, 5], false)));
        assert_eq!(ports(r#"{"hb_port": 5}"#), Ok((vec![5], true)));
        for (text, expected) in [
            (all.replace("tcp", "ipc"), "at ipc://127.0.0.1"),
            (all.replace("127.0.0.1", "192.0.2.1"), "at tcp://192.0.2.1"),
            (all.replace('5', "65536"), "expected u16"),
        ] {
            let error = ports(&text).unwrap_err();
            assert!(error.contains(expected), "{error}");
        }
    }
}
