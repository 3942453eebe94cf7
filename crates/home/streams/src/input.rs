//! Read-ahead for an inherited pipe. `tee` copies the pipe's contents without consuming them, so home can
//! send them early as long as only guests read the pipe.
//!
//! Nothing keeps another process from reading too. So when a guest has read its copy, home checks that it takes the same
//! bytes from the pipe.

use std::collections::VecDeque;
use std::fs::File;
use std::io::{IoSliceMut, Read};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::sync::LazyLock;

use afield_linux::Errno;
use afield_rerun::streams::Tap;
use rustix::fs::OFlags;
use rustix::io::ReadWriteFlags;
use rustix::pipe::{PipeFlags, SpliceFlags, fcntl_getpipe_size, fcntl_setpipe_size, pipe_with, splice, tee};

use crate::output::{PIPE_BYTES, without_waiting};
use crate::readers::{OtherReaders, name_of};

/// Maximum number of bytes consumed from the pipe per read.
const PIECE_BYTES: usize = 64 << 10;

/// Takes data from a pipe without copying it.
static NULL: LazyLock<Option<File>> = LazyLock::new(|| File::options().write(true).open("/dev/null").ok());

/// State for peeking at a pipe's contents.
#[derive(Debug)]
pub struct Input {
    /// Both ends of a scratch pipe into which `tee` copies the input pipe's data. It is grown to at least the
    /// input pipe's capacity.
    copy: (OwnedFd, OwnedFd),
    size: usize,
    flags: ReadWriteFlags,
    /// The processes at home that could compete with guests for this pipe's data. `None` until home has
    /// searched `/proc` for them.
    pub others: Option<OtherReaders>,
    /// Records the data that guests read from the pipe, so that it can be replayed if the program is
    /// restarted after losing its node.
    pub(crate) tap: Tap,
    /// The node's copy, which is no larger than the pipe.
    pub(crate) sent: VecDeque<u8>,
    /// Whether a guest has read data that another process has taken too.
    pub(crate) has_conflict: bool,
}

impl Input {
    /// Prepares a pipe for peeking. Also returns a descriptor for reading it without blocking.
    pub fn new(pipe: OwnedFd) -> Option<(Self, OwnedFd)> {
        let copy = pipe_with(PipeFlags::CLOEXEC | PipeFlags::NONBLOCK).ok()?;
        let (pipe, flags) = without_waiting(pipe, OFlags::RDONLY)?;
        let input = Self {
            copy,
            size: 0,
            flags,
            others: None,
            tap: Tap::default(),
            sent: VecDeque::new(),
            has_conflict: false,
        };
        Some((input, pipe))
    }

    /// Grows the buffer used for peeking at `pipe` to at least the capacity of `pipe`.
    fn fit(&mut self, pipe: BorrowedFd<'_>) -> rustix::io::Result<()> {
        let size = fcntl_getpipe_size(pipe)?;
        if size > self.size {
            self.size = fcntl_setpipe_size(&self.copy.1, size)?;
        }
        Ok(())
    }

    /// Enlarges the pipe to `PIPE_BYTES`, if possible. Read-ahead needs the extra capacity, because data
    /// stays in the pipe until the node reports that a guest has read it.
    pub fn grow(&mut self, pipe: BorrowedFd<'_>) {
        // At the per-user limit on pipe memory, the size stays unchanged.
        if self.size < PIPE_BYTES
            && let Ok(size) = fcntl_setpipe_size(&self.copy.1, PIPE_BYTES)
        {
            self.size = size;
            let _ = fcntl_setpipe_size(pipe, PIPE_BYTES);
        }
    }

    /// Copies the pipe's contents without consuming them, and returns their length. The first `known` bytes may be left out.
    ///
    /// # Errors
    /// Returns the errno; `EAGAIN` if the pipe is empty.
    pub fn peek(&mut self, pipe: BorrowedFd<'_>, known: usize, buffer: &mut [u8]) -> Result<usize, Errno> {
        let count = self
            .fit(pipe)
            .and_then(|()| tee(pipe, &self.copy.1, buffer.len(), SpliceFlags::NONBLOCK))?;

        let discard = |null| {
            splice(
                &self.copy.0,
                None,
                null,
                None,
                known.min(count),
                SpliceFlags::NONBLOCK,
            )
            .ok()
        };
        let skipped = NULL.as_ref().and_then(discard).unwrap_or(0);
        Ok(skipped
            + fill(
                self.copy.0.as_fd(),
                &mut buffer[skipped..count],
                ReadWriteFlags::empty(),
            )?)
    }

    /// Takes the `count` bytes that a guest has read from the pipe. Takes fewer if they are not what the guest has got.
    pub fn take(&mut self, pipe: BorrowedFd<'_>, count: usize) -> Result<usize, Errno> {
        let [mut piece, mut copy] = [(); 2].map(|()| vec![0; count.min(PIECE_BYTES)]);
        let mut taken = 0;
        while taken < count {
            let wanted = piece.len().min(count - taken);
            let length = match self
                .tap
                .pass(&mut piece[..wanted], |piece| fill(pipe, piece, self.flags))
            {
                Err(Errno::EAGAIN) => 0,
                result => result?,
            };

            if self.sent.read_exact(&mut copy[..wanted]).is_err() || piece[..length] != copy[..wanted] {
                self.has_conflict = true;
                break;
            }
            taken += length;
        }
        Ok(taken)
    }
}

/// Returns whether a file is the read end of an anonymous pipe, which other processes cannot open later by
/// name.
pub fn is_input(file: BorrowedFd<'_>) -> bool {
    let reads = |flags: OFlags| !flags.contains(OFlags::PATH) && flags & OFlags::RWMODE == OFlags::RDONLY;
    rustix::fs::fcntl_getfl(file).is_ok_and(reads) && name_of(file).is_some()
}

fn fill(pipe: BorrowedFd<'_>, buffer: &mut [u8], flags: ReadWriteFlags) -> Result<usize, Errno> {
    let mut count = 0;
    while count < buffer.len() {
        let mut part = [IoSliceMut::new(&mut buffer[count..])];
        match rustix::io::preadv2(pipe, &mut part, u64::MAX, flags) {
            Ok(0) => break,
            Ok(some) => count += some,
            Err(rustix::io::Errno::INTR) => {}
            Err(rustix::io::Errno::AGAIN) if count > 0 => break,
            Err(errno) => return Err(Errno::from(errno)),
        }
    }
    Ok(count)
}
