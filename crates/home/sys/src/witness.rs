//! Finds out whether a signal was sent to this process or to its whole group.
//!
//! The kernel does not say how a signal was addressed. A helper process, the *witness*, therefore stays in the same group with all
//! signals blocked. A signal that is pending there too was sent to the group. The witness exits when its socket is closed.

use std::io::{self, Read, Write};
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::time::Duration;

use afield_linux::{Pid, proc};
use rustix::event::{PollFd, PollFlags, poll};

use crate::process::{self, Forked};
use crate::signals::{self, only};

/// Without a timeout, a stopped witness would block its caller indefinitely.
const ANSWER_TIME_MAX: Duration = Duration::from_millis(200);
/// Set in each answer. Any other byte from the witness is the number of a signal.
const ANSWER: u8 = 0x80;
/// The request to report signals from now on. Any other is the number of a signal to discard.
const REPORT: u8 = 0;

#[derive(Debug)]
pub struct Witness {
    pid: Pid,
    socket: UnixStream,
    /// The number of the last request. Each answer repeats it, so that late answers can be skipped.
    number: u8,
}

impl AsFd for Witness {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.socket.as_fd()
    }
}

impl Witness {
    /// Forks the witness, which first runs `prepare`. The caller must be single-threaded and have all signals blocked. `relocate`
    /// may give the caller's socket another number.
    pub fn start(prepare: fn(), relocate: fn(OwnedFd) -> OwnedFd) -> io::Result<Self> {
        let (socket, theirs) = UnixStream::pair()?;
        socket.set_read_timeout(Some(ANSWER_TIME_MAX))?;
        socket.set_write_timeout(Some(ANSWER_TIME_MAX))?;

        let Forked::Parent(pid) = process::fork()? else {
            prepare();
            process::close_all_but(&[theirs.as_raw_fd()]);
            process::exit(serve(theirs).is_err().into())
        };

        let socket = relocate(socket.into()).into();
        let mut witness = Self {
            pid,
            socket,
            number: 0,
        };
        // The first answer proves that the witness has closed the job's descriptors. A slow one does so later.
        let _ = witness.discard(libc::SIGCHLD);
        Ok(witness)
    }

    pub fn pid(&self) -> Pid {
        self.pid
    }

    /// Returns whether the group has got `signal` since that was last discarded.
    pub fn has(&self, signal: i32) -> bool {
        // On a busy machine, the witness could be slow to answer a query.
        process::await_group_signals();
        proc::Status::of(self.pid).is_ok_and(|status| status.mask("ShdPnd").unwrap_or(0) & only(signal) != 0)
    }

    /// Discards one pending `signal`. After a timeout, a witness that is slow or stopped catches up later.
    pub fn discard(&mut self, signal: i32) -> io::Result<()> {
        self.number = self.number.wrapping_add(1) | ANSWER;
        self.socket.write_all(&[self.number, signal as u8])?;
        while self.receive()? != self.number {}
        Ok(())
    }

    /// Makes the witness report each of the group's signals, for a process that has left the group.
    pub fn begin_reports(&mut self) -> io::Result<()> {
        self.socket.write_all(&[ANSWER, REPORT])
    }

    /// Returns the next signal, if that is what has made the socket readable. Fails if the witness has been killed.
    pub fn next_report(&mut self) -> io::Result<Option<i32>> {
        self.receive()
            .map(|byte| (byte & ANSWER == 0).then_some(byte.into()))
    }

    fn receive(&mut self) -> io::Result<u8> {
        let mut byte = [0];
        self.socket.read_exact(&mut byte)?;
        Ok(byte[0])
    }

    /// Kills and reaps the witness. Only its parent may do so.
    pub fn shutdown(self) {
        process::kill_and_reap(self.pid);
    }
}

fn serve(mut socket: UnixStream) -> io::Result<()> {
    // The name is only for `ps`, and the directory only matters to `umount`.
    let _ = (
        rustix::thread::set_name(c"afield-signals"),
        rustix::process::chdir(c"/"),
    );

    loop {
        let mut request = [0; 2];
        socket.read_exact(&mut request)?;
        let [number, signal] = request;
        if signal == REPORT {
            return report(socket);
        }

        signals::take_pending(only(signal.into()));
        socket.write_all(&[number])?;
    }
}

fn report(mut socket: UnixStream) -> io::Result<()> {
    let pending = signals::descriptor(signals::ALL)?;
    loop {
        let mut polls = [
            PollFd::new(&socket, PollFlags::IN),
            PollFd::new(&pending, PollFlags::IN),
        ];
        rustix::io::retry_on_intr(|| poll(&mut polls, None))?;
        if !polls[0].revents().is_empty() {
            return Ok(());
        }

        if let Some([signal, ..]) = signals::take_pending(signals::ALL) {
            socket.write_all(&[signal])?;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_late_answer_is_taken_neither_for_the_next_nor_for_a_signal() {
        let (socket, mut theirs) = UnixStream::pair().unwrap();
        socket.set_read_timeout(Some(Duration::from_millis(1))).unwrap();
        let mut witness = Witness {
            pid: Pid::NONE,
            socket,
            number: 0,
        };

        assert!(witness.discard(libc::SIGINT).is_err());
        theirs.write_all(&[ANSWER | 1]).unwrap();
        assert!(witness.discard(libc::SIGINT).is_err());
        theirs.write_all(&[ANSWER | 2, ANSWER | 3]).unwrap();
        witness.discard(libc::SIGINT).unwrap();

        theirs.write_all(&[ANSWER | 4, 15]).unwrap();
        assert_eq!(witness.next_report().unwrap(), None);
        assert_eq!(witness.next_report().unwrap(), Some(15));
    }
}
