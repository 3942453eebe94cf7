//! Benchmarks a request and reply between two nodes, sent through an afield mailbox (message queue). The
//! baseline is a TCP ping-pong between two processes.

use std::io::{self, Write as _};
use std::mem::MaybeUninit;
use std::os::fd::OwnedFd;
use std::path::Path;

use rustix::event::epoll;
use rustix::io::Errno;
use rustix::net::{AddressFamily, RecvFlags, SendFlags, SocketAddrUnix, SocketFlags, SocketType};
use serde::Serialize;

use crate::cluster::{Cluster, Program};
use crate::delay::LinkProfile;
use crate::figure::median;
use crate::work::batches;
use crate::{Failure, afield, baseline, command, own_program, program};

/// Node names. The caller runs on the first node and the server on the second.
const NODES: [&str; 2] = ["one", "two"];

/// Label and command-line options of each variant: blocking `recv` and epoll.
const VARIANTS: [(&str, &[&str]); 2] = [
    ("call and answer between two nodes", &[]),
    ("the same with epoll", &["--polls"]),
];

/// Calls per batch. Few suffice, because each takes two round trips to home.
const BATCH: usize = 4;

/// One benchmark result: the latency of a request and reply between two nodes, in nanoseconds. For
/// comparison, it includes the latency over plain TCP.
#[derive(Debug, Serialize)]
struct Figure {
    what: &'static str,
    delay_ms: f64,
    ping_pong_ns: f64,
    /// Equals `afield_ns`, since every message passes through home. Scripts read this JSON field.
    by_home_ns: f64,
    afield_ns: f64,
}

/// Runs the node-to-node call benchmark and prints the results.
pub fn bench(line: LinkProfile, runs: u32, as_json: bool) -> Result<(), Failure> {
    let mut far = Cluster::without_nodes(line)?;
    for node in NODES {
        far.add(node, None)?;
    }
    let mut samples: [[Vec<f64>; 2]; VARIANTS.len()] = Default::default();
    for run in 0..runs {
        for ((_, options), samples) in VARIANTS.iter().zip(&mut samples) {
            let mailbox = format!("bench{run}{}", options.concat());
            let mut open = command(&[&[own_program()?], &program(["mail", "open", &mailbox])[..]].concat());
            far.enter(&mut open);
            let (_opened, directory) = Program::start(open)?;
            let start = |node: &str, role: &str| {
                let words = [&["bench-mail", &directory, role], *options].concat();
                let words = words.into_iter().map(Into::into);
                let work: Vec<_> = [own_program()?].into_iter().chain(words).collect();
                let mut words = command(&afield(node, &work)?);
                far.enter(&mut words);
                Program::start(words)
            };
            let (_server, _) = start(NODES[1], "serve")?;
            let (_caller, printed) = start(NODES[0], "call")?;
            samples[0].push(baseline::ping_pong(false).map_err(Failure::workload_command)?);
            samples[1].push(
                printed
                    .parse()
                    .map_err(|_| Failure::workload_command(format!("the caller printed {printed:?}")))?,
            );
        }
    }
    let figures = VARIANTS.iter().zip(samples).map(|((what, _), samples)| {
        let [ping_pong_ns, afield_ns] = samples.map(median);
        Figure {
            what,
            delay_ms: line.delay.as_secs_f64() * 1000.0,
            ping_pong_ns,
            by_home_ns: afield_ns,
            afield_ns,
        }
    });
    let figures: Vec<_> = figures.collect();
    let mut output = io::stdout();
    if as_json {
        let text = serde_json::to_string_pretty(&figures).map_err(Failure::workload_command)?;
        return writeln!(output, "{text}").map_err(Failure::workload_command);
    }
    for figure in figures {
        writeln!(
            output,
            "{}, home {} ms away: {:.1} us, {:.2} times a ping-pong over TCP ({:.1} us)",
            figure.what,
            figure.delay_ms,
            figure.afield_ns / 1000.0,
            figure.afield_ns / figure.ping_pong_ns,
            figure.ping_pong_ns / 1000.0,
        )
        .map_err(Failure::workload_command)?;
    }
    Ok(())
}

/// A socket connected to one of afield's mailboxes (message queues).
struct Connection {
    socket: OwnedFd,
    /// Edge-triggered epoll instance for the socket, or `None` if the program blocks in `recv`.
    epoll: Option<OwnedFd>,
}

impl Connection {
    fn new(place: &Path, polls: bool) -> io::Result<Self> {
        let flags = SocketFlags::CLOEXEC;
        let socket = rustix::net::socket_with(AddressFamily::UNIX, SocketType::SEQPACKET, flags, None)?;
        rustix::net::connect(&socket, &SocketAddrUnix::new(place)?)?;
        let mut epoll = None;
        if polls {
            rustix::io::ioctl_fionbio(&socket, true)?;
            let watch = epoll::create(epoll::CreateFlags::CLOEXEC)?;
            let events = epoll::EventFlags::IN | epoll::EventFlags::ET;
            epoll::add(&watch, &socket, epoll::EventData::new_u64(0), events)?;
            epoll = Some(watch);
        }
        Ok(Self { socket, epoll })
    }

    fn receive(&self, buffer: &mut [u8]) -> io::Result<usize> {
        loop {
            match (
                rustix::net::recv(&self.socket, &mut *buffer, RecvFlags::empty()),
                &self.epoll,
            ) {
                (Err(Errno::AGAIN), Some(epoll)) => {
                    let mut events = [const { MaybeUninit::uninit() }; 1];
                    epoll::wait(epoll, &mut events[..], None)?;
                }
                (received, _) => return Ok(received?.0),
            }
        }
    }

    fn send(&self, message: &[u8]) -> io::Result<()> {
        rustix::net::send(&self.socket, message, SendFlags::NOSIGNAL)?;
        Ok(())
    }
}

/// Runs one side of the request-reply benchmark for mailboxes (message queues). With the role `serve`, echoes
/// requests. Otherwise sends requests and prints their latency.
pub fn exchange(directory: &Path, role: &str, polls: bool) -> io::Result<()> {
    let connection = Connection::new(&directory.join(role), polls)?;
    if role == "serve" {
        writeln!(io::stdout(), "serving")?;
        let mut buffer = [0; 256];
        while let count @ 1.. = connection.receive(&mut buffer)? {
            connection.send(&buffer[..count])?;
        }
        return Ok(());
    }

    writeln!(io::stdout(), "{}", batches(BATCH, || call(&connection))?)
}

fn call(connection: &Connection) -> io::Result<()> {
    connection.send(&[7; 64])?;
    match connection.receive(&mut [0; 256])? {
        64 => Ok(()),
        _ => Err(io::ErrorKind::UnexpectedEof.into()),
    }
}
