//! Finds and saves the FIFOs, TCP connections and pseudo-terminals that only saved processes use.

use std::collections::HashMap;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::fd::AsFd;
use std::time::{Duration, Instant};

use afield_descriptors::capture;
use afield_linux::socket_options;
use rustix::event::PollFlags;
use rustix::fs::FileType;
use rustix::net::{self, RecvFlags, sockopt};
use rustix::termios;

use super::descriptions::OpenFile;
use super::outsiders::Outsiders;
use super::queues::NO_OFFSET;
use crate::channels::{Channel, Fifo, TcpEnd};
use crate::error::{Context, Error};
use crate::socket_options::SocketOptions;
use crate::state::{Kind, State, TerminalModes, reads, shown, writes};
use crate::sys;

/// Maximum amount of unread data in a TCP connection. It must fit into the buffers of a new one.
const TCP_BYTES_MAX: u64 = 256 << 10;

/// Longer than the kernel delays a TCP acknowledgement.
const ACKNOWLEDGEMENT_TIME_MAX: Duration = Duration::from_millis(250);

/// The identity that all ends of a channel share.
#[derive(PartialEq, Eq, Hash)]
enum Key {
    Fifo((u64, u64)),
    Tcp([(IpAddr, u16); 2]),
    Pty(u32),
}

/// Adds the channels among the open files `all` to `state`. Returns the kind of each of their ends, by its
/// index in `all`.
pub(super) fn save(
    state: &mut State,
    all: &[OpenFile],
    outsiders: &Outsiders,
) -> Result<HashMap<usize, Kind>, Error> {
    let mut groups: HashMap<Key, Vec<(u8, usize)>> = HashMap::new();
    for (index, open) in all.iter().enumerate() {
        if let Some((key, end)) = identify(open) {
            groups.entry(key).or_default().push((end, index));
        }
    }

    let mut kinds = HashMap::new();
    for (key, mut members) in groups {
        members.sort_unstable();
        let ends: Vec<&OpenFile> = members.iter().map(|(_, index)| &all[*index]).collect();
        let saved = match key {
            Key::Fifo(_) => fifo(&ends, outsiders),
            Key::Tcp(_) => tcp(&ends),
            Key::Pty(device) => pty(device, &ends),
        };
        if let Some(saved) = saved.context(shown(&ends[0].link))? {
            let channel = state.channels.len();
            state.channels.push(saved);
            kinds.extend(
                members
                    .into_iter()
                    .map(|(end, index)| (index, Kind::Channel { channel, end })),
            );
        }
    }
    Ok(kinds)
}

/// Returns the channel to which an open file may belong, and which end it is.
fn identify(open: &OpenFile) -> Option<(Key, u8)> {
    match open.file_type {
        _ if open.flags & libc::O_PATH as u32 != 0 => None,
        FileType::Fifo => Some((Key::Fifo(open.identity), 0)),
        FileType::CharacterDevice => Some((
            Key::Pty(sys::terminal_device(open.file.as_fd())?),
            (!is_master(open)).into(),
        )),
        FileType::Socket if sockopt::socket_protocol(&open.file) == Ok(Some(net::ipproto::TCP)) => {
            let (Ok(local), Ok(Some(peer))) = (net::getsockname(&open.file), net::getpeername(&open.file))
            else {
                return None;
            };
            let [Ok(local), Ok(peer)] = [local, peer].map(SocketAddr::try_from) else {
                return None;
            };
            let [local, peer] = [local, peer].map(|address| (address.ip().to_canonical(), address.port()));
            Some((
                Key::Tcp([local.min(peer), local.max(peer)]),
                (local > peer).into(),
            ))
        }
        _ => None,
    }
}

fn is_master(open: &OpenFile) -> bool {
    open.link.ends_with(b"/ptmx")
}

fn fifo(ends: &[&OpenFile], outsiders: &Outsiders) -> io::Result<Option<Channel>> {
    let (first, reader) = (ends[0], ends.iter().find(|end| reads(end.flags)));
    let is_plain_pipe = !first.has_path() && !ends.iter().any(|end| reads(end.flags) && writes(end.flags));
    let is_complete = reader.is_some() && ends.iter().any(|end| writes(end.flags))
        || first.has_event(PollFlags::HUP | PollFlags::ERR);
    if is_plain_pipe || !is_complete || outsiders.may_hold(|other| other.link == first.link) {
        return Ok(None);
    }

    let Ok(unread) = reader
        .map(|end| capture::peek_pipe(end.file.as_fd(), false))
        .transpose()
    else {
        // It holds packets or too much data, and is reported as a loss.
        return Ok(None);
    };
    Ok(Some(Channel::Fifo(Fifo {
        path: first.has_path().then(|| first.link.clone()),
        capacity: rustix::pipe::fcntl_getpipe_size(&first.file)? as u32,
        unread: unread.unwrap_or_default().pieces.concat(),
    })))
}

fn tcp(ends: &[&OpenFile]) -> io::Result<Option<Channel>> {
    let [one, other] = ends else { return Ok(None) };

    // Without its keys and partial records, an end with kernel TLS would send plain text and receive ciphertext.
    if socket_options::has_upper_layer(one.file.as_fd())?
        || socket_options::has_upper_layer(other.file.as_fd())?
    {
        return Ok(None);
    }

    // Reading a send queue needs privileges, so all data must have been acknowledged.
    let deadline = Instant::now() + ACKNOWLEDGEMENT_TIME_MAX;
    while sys::has_unacknowledged(one.file.as_fd())? || sys::has_unacknowledged(other.file.as_fd())? {
        if Instant::now() > deadline {
            return Ok(None);
        }
        std::thread::sleep(Duration::from_millis(2));
    }

    // The restore may happen on a machine with other addresses.
    let address = match local_address(one)?.to_canonical() {
        IpAddr::V4(_) => Ipv4Addr::LOCALHOST.into(),
        IpAddr::V6(_) => Ipv6Addr::LOCALHOST.into(),
    };
    Ok(tcp_end(one)?.zip(tcp_end(other)?).map(|ends| Channel::Tcp {
        address,
        ends: ends.into(),
    }))
}

fn local_address(open: &OpenFile) -> io::Result<IpAddr> {
    Ok(SocketAddr::try_from(net::getsockname(&open.file)?)?.ip())
}

/// Returns `None` if the socket has data that cannot be saved.
fn tcp_end(open: &OpenFile) -> io::Result<Option<TcpEnd>> {
    let count = rustix::io::ioctl_fionread(&open.file)?;
    // The count stops at an urgent byte.
    if open.has_event(PollFlags::PRI) || count > 0 && has_peek_offset(open)? {
        return Ok(None);
    }

    let mut unread = vec![0; count.min(TCP_BYTES_MAX) as usize];
    if count > 0
        && net::recv(&open.file, &mut unread[..], RecvFlags::PEEK | RecvFlags::DONTWAIT)?.0 as u64 != count
    {
        return Ok(None);
    }

    let address = local_address(open)?;
    Ok(Some(TcpEnd {
        unread,
        is_shut: open.has_event(PollFlags::RDHUP),
        is_undelayed: sockopt::tcp_nodelay(&open.file)?,
        is_mapped: address != address.to_canonical(),
        options: SocketOptions::of(open.file.as_fd())?,
    }))
}

/// Returns whether a peek would change what the program's next peek returns.
fn has_peek_offset(open: &OpenFile) -> io::Result<bool> {
    match socket_options::get(open.file.as_fd(), libc::SO_PEEK_OFF) {
        // TCP has the option since Linux 6.9.
        Err(error) if error.raw_os_error() == Some(libc::EOPNOTSUPP) => Ok(false),
        offset => Ok(offset? != NO_OFFSET),
    }
}

fn pty(device: u32, ends: &[&OpenFile]) -> io::Result<Option<Channel>> {
    let master = ends[0];
    if !is_master(master) || ends.len() == 1 && !master.has_event(PollFlags::HUP) {
        return Ok(None);
    }

    let size = termios::tcgetwinsize(&master.file)?;
    Ok(Some(Channel::Pty {
        device,
        modes: TerminalModes::of(&master.file)?,
        size: (size.ws_row, size.ws_col),
    }))
}
