//! Keeps a sandbox's FUSE server process from hanging when it exits or crashes.
//!
//! The server's cache invalidation thread can block in the kernel until some FUSE request is answered. Even
//! `SIGKILL` does not wake the thread. All outstanding requests must therefore fail when the server exits:
//!
//! - Requests that the server has read are aborted when the `/dev/fuse` descriptor that they were read from
//!   closes. The invalidation thread must not keep that descriptor open, so it has its own descriptor table
//!   and a separate `/dev/fuse` descriptor
//!   ([`NotifierDescriptors`](afield_fuse_device::notifier::NotifierDescriptors)).
//! - Requests that are still queued, or arrive later, get an error from a helper process that outlives the
//!   server ([`SessionEnd::watch`]). The helper uses no file in the sandbox, so it cannot block on FUSE
//!   itself.

use std::os::fd::{AsFd, AsRawFd, OwnedFd, RawFd};

use afield_abi::fuse::RequestHeader;
use afield_file_client::request::error_reply;
use afield_fuse_device::REQUEST_BYTES;
use afield_linux::process::close_all_but;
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

    /// Waits until the sandbox's FUSE server begins to exit, then answers the remaining FUSE requests with
    /// errors. `devices` holds the `/dev/fuse` descriptors. The caller's others are closed, except `keep`.
    /// `meanwhile` runs first, and must return when the server exits.
    ///
    /// An unanswered request could block the server's cache invalidation thread forever, even after
    /// `SIGKILL`. This function returns once that thread has exited, or all FUSE connections are closed.
    ///
    /// # Errors
    ///
    /// Fails if a system call fails.
    pub fn watch(
        &self,
        mut devices: Vec<OwnedFd>,
        keep: &[RawFd],
        meanwhile: impl FnOnce(),
    ) -> Result<(), Errno> {
        let own = [self.session_alive.as_raw_fd(), self.notifier_alive.as_raw_fd()];
        let kept = devices.iter().map(AsRawFd::as_raw_fd).chain(own);
        close_all_but(kept.chain(keep.iter().copied()).collect());
        meanwhile();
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
        let _ = retry_on_intr(|| {
            write(
                device.as_fd(),
                &error_reply(header.unique, afield_linux::Errno::ECONNABORTED),
            )
        });
    }
}
