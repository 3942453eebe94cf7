//! Tells the user where a contained job's servers are or that they are out of reach, and when it has missed one of home's.
//!
//! Home looks for its own server in the kernel's tables. That server sees no connection, and the node gets no answer.

use std::io;

use afield_link::ports::{PortPair, PortReport};
use afield_link::wire::plain_error;
use afield_linux::proc::{self, TcpListener};
use afield_linux::{Errno, Pid};
use afield_proto::messages::ToDeputy;

use super::Reports;
use crate::session::error::SessionError;

impl Reports {
    /// Shows each of the messages for `report` once per job.
    pub(crate) fn report_ports(&self, pid: Pid, report: &PortReport) -> Result<(), SessionError> {
        // A restricted node may be able to read the job's output, and so would learn of home's ports.
        let deputy = self.guests.deputies().get(pid);
        let Some(deputy) = deputy.filter(|_| self.export.view().has_network()) else {
            return Ok(());
        };

        let texts = match report {
            PortReport::Published(PortPair { home, job }) => {
                vec![format!("the job's port {job} is published at 127.0.0.1:{home}")]
            }
            PortReport::NotPublished(pair, errno) => vec![failure(*pair, *errno)],
            PortReport::Unreachable(port) => {
                let adviser = deputy.job_record.adviser.get();
                Vec::from_iter(adviser.and_then(|it| unreachable(pid, *port, &it.published)))
            }
            PortReport::Refused(ports) => hints(pid, ports).unwrap_or_else(|error| {
                tracing::debug!(%pid, "listing home's servers: {error}");
                Vec::new()
            }),
        };
        for text in texts {
            if deputy.status.lock().notices.admit_port_text(&text) {
                self.guests.channels().tell(&deputy, &ToDeputy::Notice(text))?;
            }
        }
        Ok(())
    }
}

fn failure(PortPair { home, job }: PortPair, errno: Errno) -> String {
    let remedy = format!("choose another port at home with `HOME:{job}`");
    let why = match errno {
        Errno::EADDRINUSE => format!("port {home} is in use at home; {remedy}"),
        Errno::EACCES => format!("you may not use port {home} at home; {remedy}"),
        Errno::EMFILE => "the job has too many servers or open files".to_owned(),
        errno => plain_error(errno),
    };
    format!("the job's port {job} is not published: {why}")
}

/// Returns the hint for a server on the job's `port`. It names a port that is free at home, and keeps those that are `published`.
fn unreachable(deputy: Pid, port: u16, published: &[PortPair]) -> Option<String> {
    /// Only root may use lower ports.
    const UNPRIVILEGED_START: u16 = 1024;

    let servers = TcpListener::all(deputy)
        .inspect_err(|error| tracing::debug!(%deputy, "listing home's servers: {error}"))
        .ok()?;
    let is_free = |home: &u16| {
        servers.iter().all(|it| it.address.port() != *home) && published.iter().all(|it| it.home != *home)
    };
    let first = if port < UNPRIVILEGED_START {
        8000 + port
    } else {
        port
    };
    let pair = PortPair {
        home: (first..=u16::MAX).find(is_free)?,
        job: port,
    };

    let entries = published
        .iter()
        .chain([&pair])
        .map(|pair| match pair.home == pair.job {
            true => pair.to_string(),
            false => format!("\"{pair}\""),
        });
    Some(format!(
        "this machine cannot reach the job's server on port {port}, because a contained job has its own loopback; to reach it at \
         localhost:{}, add `--publish {pair}`, or set `publish = [{}]` in afield.toml",
        pair.home,
        Vec::from_iter(entries).join(", ")
    ))
}

/// Returns a message for each of the `refused` ports that `--home-port` would lead to a server.
fn hints(deputy: Pid, refused: &[u16]) -> io::Result<Vec<String>> {
    // The deputy holds the ports that the job itself has published.
    let own = proc::empty_if_gone(proc::links(deputy))?;
    let is_own = |inode: u64| {
        let link = format!("socket:[{inode}]");
        own.iter().any(|(_, target)| target == link.as_bytes())
    };

    let mut servers = TcpListener::all(deputy)?;
    servers.retain(|TcpListener { address, inode }| {
        let ip = address.ip().to_canonical();
        (ip.is_loopback() || ip.is_unspecified()) && refused.contains(&address.port()) && !is_own(*inode)
    });

    let hint = |server: &TcpListener| {
        let port = server.address.port();
        format!(
            "a connection to port {port} was refused, because a contained job has its own loopback; to reach home's \
             server there, add `--home-port {port}`, or `home_ports = [{port}]` in afield.toml"
        )
    };
    Ok(servers.iter().map(hint).collect())
}
