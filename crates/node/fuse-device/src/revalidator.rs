//! A helper process that makes the node's kernel refresh a changed file's size.
//!
//! A guest's `read` stops at the file size that the kernel has cached. After an invalidation, the kernel asks
//! for the new size before reading. But if a second invalidation arrives meanwhile, the kernel discards the
//! reply and uses the old size (`attr_version` in Linux's FUSE). The guest would then miss the first change
//! too.
//!
//! The kernel accepts a new size only in a reply, so the helper prompts a request by looking the file up. It
//! does so while no other invalidation is in progress, and before any guest can have learned of the change.
//!
//! Using the sandbox's init process as the helper could deadlock. Init may be waiting for a message from home
//! that is queued behind the invalidation.

use std::io::{self, Read, Write};
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::net::UnixStream;

use afield_linux::Pid;
use afield_linux::clone;
use afield_linux::process::{close_all_but, exit};
use rustix::fs::{AtFlags, StatxFlags};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout};

use crate::connections::{self, ConnectionSet};

/// Prefix of the dummy file names used to refresh an inode's cached attributes. The inode ID follows the
/// prefix. A helper process looks up the name in a FUSE mount's root, and the reply gives the kernel the
/// attributes.
pub const REVALIDATE_PREFIX: &str = "look-";

/// A request for a helper process to look up an inode. The lookup makes the kernel refresh the inode's cached
/// attributes. The request is sent as raw bytes, since both processes run the same executable.
#[derive(Debug, Clone, Copy, Default, FromBytes, IntoBytes, Immutable, KnownLayout)]
#[repr(C)]
struct RevalidateRequest {
    inode: u64,
    /// The bit set of FUSE connections on which the kernel has cached the inode.
    connections: u64,
}

/// A connection to the helper process for refreshing cached file sizes. The helper looks up a file, and the
/// FUSE reply gives the kernel the new size.
#[derive(Debug)]
pub struct Revalidator {
    channel: UnixStream,
    /// The pid of the helper process that makes the kernel refresh file attributes. The pid is in the
    /// sandbox's namespace, and is `None` until the helper has reported it.
    process: Option<Pid>,
}

impl Revalidator {
    /// Wraps `channel`, a socket connected to the revalidation helper. That process makes the kernel refresh
    /// cached file attributes.
    pub fn new(channel: OwnedFd) -> Self {
        Self {
            channel: channel.into(),
            process: None,
        }
    }

    /// Returns the sandbox pid of the helper process that makes the kernel refresh file attributes. Waits for
    /// the helper to start if necessary.
    ///
    /// # Errors
    /// Fails if the helper is not running.
    pub fn process(&mut self) -> io::Result<Pid> {
        if let Some(process) = self.process {
            return Ok(process);
        }
        let mut number = [0; 4];
        self.channel.read_exact(&mut number)?;
        Ok(*self.process.insert(Pid::new(u32::from_ne_bytes(number))))
    }

    /// Asks a helper process to look up `inode`, so that the kernel refreshes the inode's cached
    /// attributes. Waits until the kernel has processed the FUSE reply to that lookup.
    ///
    /// # Errors
    ///
    /// Fails if the helper has exited.
    pub fn revalidate(&mut self, inode: u64, connections: ConnectionSet) -> io::Result<()> {
        let request = RevalidateRequest {
            inode,
            connections: connections.into(),
        };
        self.channel.write_all(request.as_bytes())?;
        self.channel.read_exact(&mut [0])
    }
}

/// Forks the revalidation helper and returns its pid. The helper looks up files on request, which makes the
/// kernel refresh their cached attributes.
pub fn start(channel: OwnedFd, roots: &[OwnedFd]) -> io::Result<Pid> {
    let revalidator = clone::fork_with(0, libc::SIGCHLD, None)?;
    if revalidator == Pid::NONE {
        let kept = roots.iter().map(AsRawFd::as_raw_fd);
        close_all_but(kept.chain([channel.as_raw_fd()]).collect());
        // The name is only for diagnostics.
        let _ = rustix::thread::set_name(c"afield-refresh");
        let _ = run(&mut channel.into(), roots);
        exit(0);
    }
    Ok(revalidator)
}

fn run(channel: &mut UnixStream, roots: &[OwnedFd]) -> io::Result<()> {
    channel.write_all(&Pid::current().get().to_ne_bytes())?;
    loop {
        let mut request = RevalidateRequest::default();
        channel.read_exact(request.as_mut_bytes())?;
        let name = format!("{REVALIDATE_PREFIX}{}", request.inode);
        for root in connections::select(roots, request.connections.into()) {
            // Only the lookup matters: its reply carries the attributes.
            let flags = AtFlags::SYMLINK_NOFOLLOW | AtFlags::STATX_DONT_SYNC;
            let _ = rustix::fs::statx(root, &*name, flags, StatxFlags::SIZE);
        }
        channel.write_all(&[0])?;
    }
}
