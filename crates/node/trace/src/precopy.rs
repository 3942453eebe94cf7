//! Gives a guest's descriptors to the target process of a pre-copy migration, which has already received the
//! guest's memory.

use std::io;
use std::ops::Range;
use std::os::fd::OwnedFd;

use afield_guests::sys::memory;
use afield_guests::sys::sockets::PASSED_MAX;
use afield_image::Restore;
use afield_linux::arch::{Call, nr};
use afield_linux::inject::succeeded;
use afield_linux::{Pid, pidfd};
use zerocopy::IntoBytes;

use crate::buffers::{CONTROL_OFFSET, prepare_receive};

/// The descriptors and umask to restore at the end of a pre-copy migration. The target process was created
/// earlier to receive the guest's memory, and does not have them yet.
#[derive(Debug)]
pub struct PrecopyState {
    /// The Unix socket that delivers a migrating guest's descriptors to the target process. The value is a
    /// descriptor number in that process.
    pub channel: u32,
    /// Number of descriptors that the process being restored receives over the socket `channel`. They become
    /// descriptors 0 to `count - 1`, in order of arrival.
    pub count: u32,
    /// The descriptor numbers that the migrating guest does not use. The restored process receives dummy
    /// descriptors to fill these gaps, and then closes them.
    pub unused: Vec<u32>,
    /// Descriptors to mark close-on-exec.
    pub closed_on_execve: Vec<u32>,
    /// File mode creation mask.
    pub umask: u32,
    /// Descriptors of the files that the guest has mapped, in the order in which its checkpoint image lists
    /// them.
    pub files: Vec<i32>,
}

impl PrecopyState {
    /// Installs the descriptors and umask in the process being restored.
    pub(crate) fn apply(&self, restore: &mut Restore, leader: Pid) -> io::Result<()> {
        receive(restore, leader, self.channel, self.count)?;

        let mut inject = |call| succeeded(restore.call(call).map_err(io::Error::other)?);
        for &number in &self.unused {
            inject(Call::new(nr::CLOSE, [number.into()]))?;
        }
        for &number in &self.closed_on_execve {
            let arguments = [number.into(), libc::F_SETFD as u64, libc::FD_CLOEXEC as u64];
            inject(Call::new(nr::FCNTL, arguments))?;
        }
        inject(Call::new(nr::UMASK, [self.umask.into()])).map(drop)
    }
}

/// Gives a process without descriptors a socket at `number` and at the next number. Returns the other end.
pub(crate) fn open_channel(restore: &mut Restore, leader: Pid, number: u32) -> io::Result<OwnedFd> {
    let place = restore.scratch();
    let mut inject = |call| succeeded(restore.call(call).map_err(io::Error::other)?);

    // The ends get the numbers 0 and 1.
    inject(Call::new(
        nr::SOCKETPAIR,
        [libc::AF_UNIX as u64, libc::SOCK_STREAM as u64, 0, place],
    ))?;
    let ours = pidfd::descriptor_of(leader, 0)?;
    for number in [number, number + 1] {
        inject(Call::new(nr::DUP3, [1, number.into(), 0]))?;
    }
    inject(Call::new(nr::CLOSE_RANGE, [0, 1, 0]))?;
    Ok(ours)
}

/// Receives descriptors that were sent with the numbers from 3 on, and moves them to `numbers`. Closes the socket `channel`.
pub(crate) fn receive_files(
    restore: &mut Restore,
    leader: Pid,
    channel: u32,
    numbers: Range<u32>,
) -> io::Result<()> {
    let count = 3 + numbers.len() as u32;
    receive(restore, leader, channel, count)?;

    let mut inject = |call| succeeded(restore.call(call).map_err(io::Error::other)?);
    for (from, to) in (3..).zip(numbers) {
        inject(Call::new(nr::DUP3, [from, to.into(), 0]))?;
    }
    inject(Call::new(nr::CLOSE_RANGE, [0, u64::from(count) - 1, 0])).map(drop)
}

/// Receives the descriptors 0 to `count - 1` from the socket `channel`, and closes it.
fn receive(restore: &mut Restore, leader: Pid, channel: u32, count: u32) -> io::Result<()> {
    let message = restore.scratch();
    let mut inject = |call| succeeded(restore.call(call).map_err(io::Error::other)?);

    // The descriptors get their original numbers, because the kernel assigns the lowest free ones in order.
    for first in (0..count).step_by(PASSED_MAX) {
        let expected = rights(first..count.min(first + PASSED_MAX as u32));
        prepare_receive(leader, message, expected.len().next_multiple_of(8) as u64)?;
        let arguments = [channel.into(), message, libc::MSG_DONTWAIT as u64];
        let bytes = inject(Call::new(nr::RECVMSG, arguments))?;

        let mut control = vec![0; expected.len()];
        memory::read(leader, message + CONTROL_OFFSET, &mut control)?;
        if bytes != 1 || control != expected {
            return Err(io::Error::other(format!("those from {first} on did not arrive")));
        }
    }
    inject(Call::new(nr::CLOSE, [channel.into()])).map(drop)
}

/// Returns the ancillary data of a message that has delivered these descriptors.
fn rights(numbers: Range<u32>) -> Vec<u8> {
    let kind = [libc::SOL_SOCKET as u32, libc::SCM_RIGHTS as u32];
    let words: Vec<u32> = kind.into_iter().chain(numbers).collect();
    let length = size_of::<usize>() + size_of_val(words.as_slice());
    [length.as_bytes(), words.as_bytes()].concat()
}
