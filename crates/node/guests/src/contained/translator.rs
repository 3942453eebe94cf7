//! A helper process that translates thread IDs from the sandbox's pid namespace into the node's.
//!
//! FUSE names the caller by the former. The helper sends that ID as its credentials, which the kernel translates for the receiver.
//! It uses no file, so the FUSE server may wait for it.

use std::io::{self, IoSlice, Read, Write};
use std::mem::MaybeUninit;
use std::os::fd::AsRawFd;
use std::os::unix::net::UnixStream;

use afield_linux::{Pid, clone, process};
use rustix::net::{SendAncillaryBuffer, SendAncillaryMessage, SendFlags, UCred};

use crate::sys::sockets;
use afield_linux::process::close_all_but;

const FOUND: u8 = 1;

/// Forks the helper, which serves `channel`. The caller must be the sandbox's init.
pub fn start(channel: UnixStream) -> io::Result<Pid> {
    let helper = clone::fork_with(0, libc::SIGCHLD, None)?;
    if helper == Pid::NONE {
        close_all_but(vec![channel.as_raw_fd()]);
        // The name is only for diagnostics.
        let _ = rustix::thread::set_name(c"afield-pids");
        while serve(&channel).is_ok() {}
        process::exit(0);
    }
    Ok(helper)
}

fn serve(mut channel: &UnixStream) -> io::Result<()> {
    let mut id = [0; 4];
    channel.read_exact(&mut id)?;
    let Some(pid) = Pid::new(u32::from_ne_bytes(id)).to_rustix() else {
        return channel.write_all(&[!FOUND]);
    };

    let (uid, gid) = (rustix::process::getuid(), rustix::process::getgid());
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmCredentials(1))];
    let mut ancillary = SendAncillaryBuffer::new(&mut space);
    ancillary.push(SendAncillaryMessage::ScmCredentials(UCred { pid, uid, gid }));

    match rustix::net::sendmsg(
        channel,
        &[IoSlice::new(&[FOUND])],
        &mut ancillary,
        SendFlags::empty(),
    ) {
        Err(rustix::io::Errno::SRCH) => channel.write_all(&[!FOUND]),
        sent => Ok(sent.map(drop)?),
    }
}

/// Returns `None` if the thread does not exist. `channel` must pass credentials.
pub(super) fn translate(mut channel: &UnixStream, inner: Pid) -> io::Result<Option<Pid>> {
    channel.write_all(&inner.get().to_ne_bytes())?;

    let mut answer = [0];
    let received = sockets::receive_with(channel, &mut answer)?;
    Ok(received.sender.filter(|_| answer == [FOUND]))
}
