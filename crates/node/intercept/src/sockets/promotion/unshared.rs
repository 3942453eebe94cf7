//! Captures a migrating guest's unshared pipes, socket pairs and similar kernel objects. No other guest holds
//! them, so they can be recreated on the target node.

use std::os::fd::{AsFd, OwnedFd};

use afield_guests::descriptors::{has_queued_descriptors, try_look_up};
use afield_link::promotion::{self, Kind as Made, ObjectSpec};
use afield_link::wire;
use afield_linux::kcmp::same_open_file;
use afield_linux::pidfd::descriptor_of;
use afield_linux::proc::{empty_if_gone, links};
use afield_linux::{Errno, Pid};
use afield_mount::session::Shared;
use zerocopy::IntoBytes;

use super::peers::SockDiag;
use super::survey::{EPOLL, socket_in};
use super::{Refusal, contents, pairs, recreate};
use crate::installer::Installer;

/// The type of a file that is open in the node's kernel, such as a pipe or eventfd. The type is derived from
/// the file's link in `/proc/PID/fd`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// One end of a pipe.
    Pipe,
    /// One end of a socket pair.
    Pair,
    /// An eventfd.
    Counter,
    /// A timerfd.
    Timer,
    /// A signalfd.
    Signals,
    /// An `epoll` instance.
    Epoll,
}

impl Kind {
    /// Classifies a `/proc/PID/fd` link target.
    pub fn of(link: &[u8]) -> Option<Self> {
        Some(match link {
            b"anon_inode:[eventfd]" => Self::Counter,
            recreate::TIMER => Self::Timer,
            recreate::SIGNALS => Self::Signals,
            EPOLL => Self::Epoll,
            _ if link.starts_with(b"pipe:[") => Self::Pipe,
            _ if socket_in(link).is_some() => Self::Pair,
            _ => return None,
        })
    }
}

/// Inspects a stopped guest's pipes, socket pairs and similar objects in the node's kernel. `leader` is the
/// ID of the guest's main thread.
#[derive(Debug, Clone, Copy)]
pub struct UnsharedObjects<'a> {
    pub mount: &'a Shared,
    pub installer: &'a Installer,
    pub leader: Pid,
}

impl UnsharedObjects<'_> {
    /// Returns the inodes of both ends of a socket pair, with 0 for a closed end.
    pub fn ends_of(&self, link: &[u8]) -> Result<[u64; 2], String> {
        let socket = socket_in(link).ok_or("no socket")?;
        let peers = SockDiag::of_sandbox(self.installer).map_err(|refusal| refusal.to_string())?;
        pairs::ends_of(&peers, socket).map_err(|refusal| refusal.to_string())
    }

    /// Serializes a pipe, socket pair or similar object as an [`ObjectSpec`] followed by its contents, so
    /// that another kernel can recreate it. `ends` are the guest's descriptors for it.
    pub fn serialize(
        &self,
        kind: Kind,
        ends: [Option<u32>; 2],
        sockets: [u64; 2],
    ) -> Result<Vec<u8>, String> {
        self.capture(kind, ends, sockets)
            .map_err(|refusal| refusal.to_string())
    }

    fn capture(&self, kind: Kind, ends: [Option<u32>; 2], sockets: [u64; 2]) -> Result<Vec<u8>, Refusal> {
        let copy = |end: Option<u32>| -> Result<Option<OwnedFd>, Refusal> {
            let copied = end.map(|number| descriptor_of(self.leader, number as i32));
            copied
                .transpose()
                .map_err(|error| Refusal::Failed(Errno::from(&error)))
        };
        let flags_of = |end: Option<u32>| {
            let file = end.map_or(Ok(None), |number| try_look_up(self.leader, number));
            super::survey::listed(file).map(|file| file.map_or(0, |file| file.flags as u32))
        };
        let flags = [flags_of(ends[0])?, flags_of(ends[1])?];
        let files = [copy(ends[0])?, copy(ends[1])?];
        let mut making = ObjectSpec {
            kind: 0.into(),
            flags: flags.map(Into::into),
            padding: 0.into(),
            ends: ends.map(|end| u64::from(end.is_some()).into()),
            value: 0.into(),
        };
        let first = || files[0].as_ref().ok_or(Refusal::Failed(Errno::EBADF));
        let number = ends[0].unwrap_or_default();
        let mut rest = Vec::new();
        let (what, value) = match kind {
            Kind::Pipe => {
                let packets = flags[1] & libc::O_DIRECT as u32 != 0;
                let end = files.iter().flatten().next();
                let seen = contents::of_pipe(end.ok_or(Refusal::Failed(Errno::EBADF))?.as_fd(), packets)?;
                for piece in &seen.pieces {
                    promotion::encode_piece(&mut rest, piece);
                }
                (Made::Pipe, seen.capacity as u64)
            }
            Kind::Pair => {
                let have_come = |end: &u32| has_queued_descriptors(self.leader, *end);
                if ends.iter().flatten().any(have_come) {
                    return Err(Refusal::InFlight);
                }
                let (kind, pair) = pairs::capture(&SockDiag::of_sandbox(self.installer)?, sockets, &files)?;
                rest = wire::encode(&pair).map_err(|_| Refusal::TooLarge)?;
                (Made::Pair, u64::from(kind))
            }
            Kind::Counter => {
                let (count, semaphore) = contents::of_counter(self.leader, number)?;
                let own = if semaphore { libc::EFD_SEMAPHORE as u32 } else { 0 };
                making.flags[0] = (flags[0] & !(libc::O_ACCMODE | libc::EFD_SEMAPHORE) as u32 | own).into();
                (Made::Eventfd, count)
            }
            Kind::Timer => {
                rest = recreate::setting_of(first()?)?;
                (Made::Timer, 0)
            }
            Kind::Signals => (Made::Signals, recreate::signals_of(first()?)?),
            Kind::Epoll => return Err(Refusal::Watched),
        };
        making.kind = (what as u32).into();
        making.value = value.into();
        Ok([making.as_bytes(), &rest].concat())
    }

    /// Finds another guest that shares a pipe, socket or similar object with guest `pid`. `things` lists the
    /// descriptors of `pid` to check, each with its `/proc/PID/fd` link target. Returns the shared
    /// descriptor's number and the other guest's pid.
    pub fn other_holder(&self, pid: Pid, things: &[(u32, Vec<u8>)]) -> std::io::Result<Option<(u32, Pid)>> {
        for (other, thread) in self.mount.guests.leaders() {
            if other == pid || things.is_empty() {
                continue;
            }
            for (number, link) in empty_if_gone(links(thread))? {
                let is_same = |(own, same): &&(u32, Vec<u8>)| {
                    // Anonymous inodes of one type all have the same name.
                    *same == link
                        && (!link.starts_with(b"anon_inode:")
                            || same_open_file((self.leader, *own), (thread, number)))
                };
                if let Some((own, _)) = things.iter().find(is_same) {
                    return Ok(Some((*own, other)));
                }
            }
        }
        Ok(None)
    }
}
