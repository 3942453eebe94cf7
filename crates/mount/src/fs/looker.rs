//! Has the kernel see how long a file is that has changed at home.
//!
//! A guest's `read` ends where the kernel thinks that the file does. Before it reads, the kernel asks for the file's attributes if they are not
//! valid; but it drops the answer if it has been told meanwhile that they are not, and reads on with what it knew before
//! (`attr_version` in Linux's FUSE). So a change that comes after another one could hide that. Nothing but an answer tells the kernel what a
//! file is. So somebody in the world asks, while nothing else is told of changes, and before anybody can have heard of this one.
//!
//! That is a process of its own, since init may be waiting for what comes from home later.

use std::io::{self, Read, Write};
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::net::UnixStream;

use rustix::fs::{AtFlags, StatxFlags};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout};

use crate::fs::connections::{self, ConnectionSet};
use crate::sys::clone;
use crate::sys::process::{close_all_but, exit_now};

/// What a name begins with by which a node is looked at: its number follows. It is one in the roots of connections.
pub const LOOK_PREFIX: &str = "look-";

/// A node that is to be looked at, as bytes on a channel between the session and this process, which are the same program.
#[derive(Debug, Clone, Copy, Default, FromBytes, IntoBytes, Immutable, KnownLayout)]
#[repr(C)]
struct Wish {
    node: u64,
    /// Where the kernel knows it.
    connections: u64,
}

/// The session's side.
#[derive(Debug)]
pub struct Looker {
    channel: UnixStream,
    /// The process, as the world knows it, once it has said that it is there.
    process: Option<u32>,
}

impl Looker {
    /// One that will listen at the other end.
    pub fn new(channel: OwnedFd) -> Self {
        Self {
            channel: channel.into(),
            process: None,
        }
    }

    /// The process that looks, as the world knows it. Waits until it is there.
    ///
    /// # Errors
    /// There is none.
    pub fn process(&mut self) -> io::Result<u32> {
        if let Some(process) = self.process {
            return Ok(process);
        }
        let mut number = [0; 4];
        self.channel.read_exact(&mut number)?;
        Ok(*self.process.insert(u32::from_ne_bytes(number)))
    }

    /// Has the kernel ask what a node is. Waits until it has heard the answer.
    ///
    /// # Errors
    /// Nobody looks any more.
    pub fn look(&mut self, node: u64, connections: ConnectionSet) -> io::Result<()> {
        let wish = Wish {
            node,
            connections: connections.into(),
        };
        self.channel.write_all(wish.as_bytes())?;
        self.channel.read_exact(&mut [0])
    }
}

/// Starts the process, which is the caller's child. Its number.
pub fn start(channel: OwnedFd, roots: &[OwnedFd]) -> io::Result<u32> {
    let looker = clone::fork_with(0, libc::SIGCHLD, None)?;
    if looker == 0 {
        let kept = roots.iter().map(AsRawFd::as_raw_fd);
        close_all_but(kept.chain([channel.as_raw_fd()]).collect());
        // For people: it is not needed.
        let _ = rustix::thread::set_name(c"afield-looker");
        let _ = run(&mut channel.into(), roots);
        exit_now(0);
    }
    Ok(looker as u32)
}

fn run(channel: &mut UnixStream, roots: &[OwnedFd]) -> io::Result<()> {
    channel.write_all(&std::process::id().to_ne_bytes())?;
    loop {
        let mut wish = Wish::default();
        channel.read_exact(wish.as_mut_bytes())?;
        let name = format!("{LOOK_PREFIX}{}", wish.node);
        for root in connections::some(roots, wish.connections.into()) {
            // What the name leads to is told with it. That is all that is wanted.
            let flags = AtFlags::SYMLINK_NOFOLLOW | AtFlags::STATX_DONT_SYNC;
            let _ = rustix::fs::statx(root, &*name, flags, StatxFlags::SIZE);
        }
        channel.write_all(&[0])?;
    }
}
