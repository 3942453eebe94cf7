//! Tears down a sandbox when its session process exits or crashes. That process serves the guests' FUSE
//! requests from outside the sandbox.
//!
//! Each FUSE connection has two `/dev/fuse` descriptors, and the session process reads requests from one of
//! them. Closing a descriptor aborts the requests that were read from it. Closing both aborts the connection.
//!
//! The thread that sends cache invalidations
//! ([`NotifierDescriptors`](afield_mount::fs::coherent::notifier::NotifierDescriptors)) can block on an
//! unanswered request, immune even to `SIGKILL`. That thread therefore has its own descriptor table. The
//! session's descriptor then closes as soon as the other threads exit, which aborts the request.
//!
//! This does not abort requests that are still queued, or that arrive later as killed guests close their
//! files. The process that forked the sandbox's init outlives the session and fails those requests
//! ([`SessionEnd::watch`]). That process uses no file in the sandbox, so it cannot block on FUSE itself.

use std::os::fd::{AsFd, AsRawFd, OwnedFd};

use afield_abi::fuse::RequestHeader;
use afield_guests::sys::process::close_all_but;
use afield_mount::fs::{REQUEST_BYTES, error_reply};
use rustix::event::{PollFd, PollFlags, poll};
use rustix::io::{Errno, ioctl_fionbio, read, retry_on_intr, write};
use rustix::pipe::{PipeFlags, pipe_with};
use zerocopy::FromBytes;

use super::{SandboxError, Step};

/// The read ends of two pipes that signal the exit of the sandbox's FUSE server. A helper process waits for
/// EOF on them. Once the server has exited, the helper fails the remaining FUSE requests.
#[derive(Debug)]
pub struct SessionEnd {
    /// The read end of a pipe, for detecting that the sandbox's FUSE server has exited. The server process
    /// holds the write end, so its exit causes EOF.
    session_alive: OwnedFd,
    /// A pipe that reaches EOF when the thread that sends FUSE cache invalidations has exited.
    notifier_alive: OwnedFd,
}

impl SessionEnd {
    /// Creates two pipes for detecting the exit of the sandbox's FUSE server.
    ///
    /// Returns the read ends as `Self`, followed by the two write ends. The server process must hold the
    /// first write end, and its cache invalidation thread the second.
    pub fn new() -> Result<(Self, OwnedFd, OwnedFd), SandboxError> {
        let (life, lives) = pipe_with(PipeFlags::CLOEXEC).step("pipe")?;
        let (telling, tells) = pipe_with(PipeFlags::CLOEXEC).step("pipe")?;
        Ok((
            Self {
                session_alive: life,
                notifier_alive: telling,
            },
            lives,
            tells,
        ))
    }

    /// Waits for the sandbox's FUSE server to exit, then fails the requests on `devices`. Returns once the
    /// thread that invalidates the kernel's FUSE caches has exited, or all FUSE connections are closed.
    ///
    /// # Errors
    ///
    /// Fails if a system call fails.
    pub fn watch(&self, mut devices: Vec<OwnedFd>) -> Result<(), Errno> {
        let own = [self.session_alive.as_raw_fd(), self.notifier_alive.as_raw_fd()];
        let kept = devices.iter().map(AsRawFd::as_raw_fd).chain(own);
        close_all_but(kept.collect());
        wait_for(&mut [PollFd::new(&self.session_alive, PollFlags::IN)])?;
        let mut buffer = vec![0; REQUEST_BYTES];
        for device in &devices {
            ioctl_fionbio(device, true)?;
        }
        while !devices.is_empty() {
            let all = [&self.notifier_alive].into_iter().chain(&devices);
            let mut polls: Vec<_> = all.map(|file| PollFd::new(file, PollFlags::IN)).collect();
            wait_for(&mut polls)?;
            let mut ready = polls.iter().map(|poll| !poll.revents().is_empty());
            if ready.next() == Some(true) {
                return Ok(());
            }
            let ready: Vec<bool> = ready.collect();
            let mut ready = ready.into_iter();
            devices.retain(|device| {
                if ready.next() != Some(true) {
                    return true;
                }
                match retry_on_intr(|| read(device, &mut buffer[..])) {
                    Ok(count) => {
                        refuse(device, &buffer[..count]);
                        true
                    }
                    // These errors mean that the request was withdrawn; any other, that the connection is
                    // closed.
                    Err(error) => matches!(error, Errno::AGAIN | Errno::NOENT),
                }
            });
        }
        Ok(())
    }
}

fn wait_for(polls: &mut [PollFd<'_>]) -> Result<(), Errno> {
    retry_on_intr(|| poll(polls, None)).map(drop)
}

fn refuse(device: &OwnedFd, request: &[u8]) {
    if let Ok((header, _)) = RequestHeader::read_from_prefix(request) {
        // Ignore errors: some requests take no reply, and others were aborted.
        let _ = retry_on_intr(|| write(device.as_fd(), &error_reply(header.unique, libc::ECONNABORTED)));
    }
}
