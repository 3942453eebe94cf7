//! Inspects the descriptors that are queued in a Unix socket, without receiving them.

use std::io::{self, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};

use afield_abi::sockets::DESCRIPTORS_MAX;
use afield_home_sys::process::thread_id;
use afield_link::migration::Refusal;
use afield_link::open_files::Info;
use afield_link::sys::options::{self, SO_PASSPIDFD};
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::net::{RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, recvmsg};

use super::{Entry, Open};

/// Maximum amount of stream data that may precede the descriptors.
const DATA_BYTES_MAX: usize = 256 << 10;

/// Returns duplicates of the descriptors that the next `recvmsg` would receive, or `None` if peeking would have a
/// side effect. Later messages could be reached only with `SO_PEEK_OFF`, which running processes would notice.
fn peek(socket: BorrowedFd<'_>) -> Option<Vec<OwnedFd>> {
    let is_set =
        |name, default: i32| options::get(socket, name).is_ok_and(|value| value != default.to_ne_bytes());
    let mut polled = [PollFd::from_borrowed_fd(socket, PollFlags::empty())];
    poll(&mut polled, Some(&Timespec::default())).ok()?;
    // A peek would consume a pending error, advance the peek offset, or leak a pidfd.
    if polled[0].revents().contains(PollFlags::ERR)
        || is_set(libc::SO_PEEK_OFF, -1)
        || is_set(SO_PASSPIDFD, 0)
    {
        return None;
    }
    let mut space =
        [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(DESCRIPTORS_MAX), ScmCredentials(1))];
    let (mut control, mut data) = (RecvAncillaryBuffer::new(&mut space), vec![0; DATA_BYTES_MAX]);
    let flags = RecvFlags::PEEK | RecvFlags::DONTWAIT | RecvFlags::CMSG_CLOEXEC;
    recvmsg(socket, &mut [IoSliceMut::new(&mut data)], &mut control, flags).ok()?;
    control.drain().find_map(|message| match message {
        RecvAncillaryMessage::ScmRights(files) => Some(files.collect()),
        _ => None,
    })
}

/// Returns whether a received file works on a node. It stays at home, so an epoll instance or a signalfd would not.
fn is_portable(copy: OwnedFd, pid: u32) -> io::Result<bool> {
    let number = copy.as_raw_fd() as u32;
    let entry = Entry {
        number,
        link: rustix::fs::readlink(format!("/proc/thread-self/fd/{number}"), [])?.into_bytes(),
        info: Info::read(thread_id(), number)?,
        copy,
    };
    Ok(entry.queued_count() == 0 && entry.obstacle(pid as i32)?.is_none())
}

impl Open {
    /// Refuses the migration of process `pid` unless all queued descriptors are known to work on a node.
    pub(crate) fn check_queues(&self, pid: u32) -> Result<(), Refusal> {
        for &(index, count) in &self.queues {
            let (number, socket) = &self.copies[index];
            let files = peek(socket.as_fd()).unwrap_or_default();
            if files.len() != count
                || !files
                    .into_iter()
                    .all(|file| is_portable(file, pid).unwrap_or(false))
            {
                let why = format!(
                    "descriptors that may not work on a node are queued in its socket (descriptor {number}); it can move \
                     when it has received them"
                );
                return Err(Refusal {
                    may_be_temporary: true,
                    ..Refusal::new(why)
                });
            }
        }
        Ok(())
    }
}
