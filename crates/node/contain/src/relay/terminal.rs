//! Copies between home's terminal, which the deputy has made raw, and the master of the job's.

use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::sync::Arc;
use std::time::Duration;

use afield_guests::sys::process::place;
use afield_sync::{Mutex, MutexGuard, rank};
use rustix::event::{PollFd, PollFlags};
use rustix::fs::{Mode, OFlags};
use rustix::io::{Errno, read, write};
use rustix::termios::{tcgetwinsize, tcsetwinsize};

use super::keys::Keys;
use super::tasks::{Task, Tasks};
use crate::messages::FromRelay;

/// More than a terminal can hold.
const OUTPUT_BYTES_MAX: usize = 128 << 10;
/// How often a job in the background tries to read. Nothing reports that it is back in the foreground.
const BACKGROUND_INTERVAL: Duration = Duration::from_millis(200);

#[derive(Debug)]
pub(super) struct Terminal {
    /// It does not block.
    master: OwnedFd,
    input: OwnedFd,
    home: OwnedFd,
    /// Held until its contents are written, which keeps the output in order.
    output: Mutex<Vec<u8>>,
    /// `None` if the job has its process group at home to itself. Held until the caller has a key's signal.
    keys: Mutex<Option<Keys>, rank::RelayKeys>,
}

impl Terminal {
    pub fn open(master: OwnedFd, input: &str, output: &str, leads_group: bool) -> io::Result<Arc<Self>> {
        rustix::io::ioctl_fionbio(&master, true)?;
        let open = |path| rustix::fs::open(path, OFlags::RDWR | OFlags::CLOEXEC, Mode::empty());
        Ok(Arc::new(Self {
            keys: Mutex::new((!leads_group).then(|| Keys::new(&master)).transpose()?),
            master,
            input: open(input)?,
            home: open(output)?,
            output: Mutex::new(vec![0; OUTPUT_BYTES_MAX]),
        }))
    }

    /// Input is no task: it belongs to the user's shell again when an heir takes over.
    pub fn start(self: &Arc<Self>, tasks: &Arc<Tasks>) -> io::Result<()> {
        let (hangup, alive) = io::pipe()?;
        tasks.add(Output(Arc::clone(self), hangup.into()));

        let terminal = Arc::clone(self);
        crate::spawn(move || {
            while terminal.copy_input().is_ok() {}
            drop(alive);
        })
    }

    pub fn resizing(self: &Arc<Self>) -> impl Task {
        Resizing(Arc::clone(self))
    }

    /// A read is always waiting at home, so that a key needs no request. Fails once the terminal has hung up.
    fn copy_input(&self) -> io::Result<()> {
        let mut keys = [0; 4096];
        match read(&self.input, &mut keys) {
            // Unless the terminal has hung up, Ctrl-D was typed before it became raw.
            Ok(0) => {
                rustix::termios::tcgetsid(&self.input)?;
                write_all(&self.master, b"\x04")?;
            }
            Ok(count) => self.type_keys(&keys[..count])?,
            Err(Errno::AGAIN) => drop(crate::wait(vec![PollFd::new(&self.input, PollFlags::IN)], None)?),
            Err(Errno::IO | Errno::INTR) => std::thread::sleep(BACKGROUND_INTERVAL),
            Err(errno) => return Err(errno.into()),
        }
        Ok(())
    }

    fn type_keys(&self, keys: &[u8]) -> io::Result<()> {
        let mut state = self.await_keys();
        let signals = state
            .as_mut()
            .map_or(Ok(Vec::new()), |state| state.signals(&self.master, keys))?;
        if signals.is_empty() {
            drop(state);
            return write_all(&self.master, keys);
        }

        // A full terminal must not keep the job from ending.
        let written = match write(&self.master, keys) {
            Err(Errno::AGAIN) => 0,
            count => count?,
        };
        for signal in signals {
            crate::sys::signal_foreground(&self.input, signal)?;
        }

        drop(state);
        write_all(&self.master, &keys[written..])
    }

    /// Waits until the caller has the signals of all keys so far. A shell ignores one that arrives after its child has died of it.
    pub fn await_keys(&self) -> MutexGuard<'_, Option<Keys>> {
        self.keys.lock()
    }

    /// Sends all that the job has written so far.
    pub fn copy_output(&self) -> io::Result<()> {
        let (mut output, mut length) = (self.output.lock(), 0);
        while length < output.len() {
            match read(&self.master, &mut output[length..]) {
                Ok(0) | Err(Errno::AGAIN | Errno::IO) => break,
                count => length += count?,
            }
        }

        match write_all(&self.home, &output[..length]) {
            // The terminal has hung up, and home has sent `SIGHUP` if that is due.
            Err(error) if error.raw_os_error() == Some(libc::EIO) => Ok(()),
            written => written,
        }
    }
}

fn write_all(terminal: &OwnedFd, mut bytes: &[u8]) -> io::Result<()> {
    while !bytes.is_empty() {
        match write(terminal, bytes) {
            Err(Errno::AGAIN | Errno::INTR) => {
                drop(crate::wait(vec![PollFd::new(terminal, PollFlags::OUT)], None)?)
            }
            count => bytes = &bytes[count?..],
        }
    }
    Ok(())
}

/// The pipe is closed when home's terminal has hung up.
struct Output(Arc<Terminal>, OwnedFd);

impl Task for Output {
    fn waits(&self) -> Vec<(BorrowedFd<'_>, PollFlags)> {
        vec![
            (self.0.master.as_fd(), PollFlags::IN),
            (self.1.as_fd(), PollFlags::IN),
        ]
    }

    fn step(&mut self, events: &[PollFlags], tasks: &Arc<Tasks>) -> io::Result<bool> {
        self.0.copy_output()?;

        // Replacing the master closes it, and init then hangs up the job's terminal. Once no member has that open, home's must be closed
        // too: programs such as sshd wait for that.
        let is_open = events[1].is_empty() && !events[0].contains(PollFlags::HUP);
        if !is_open {
            let (_order, empty) = (self.0.output.lock(), OwnedFd::from(io::pipe()?.0));
            for file in [&self.0.master, &self.0.input, &self.0.home] {
                place(&empty, file.as_raw_fd())?;
            }
            tasks.init.send(&FromRelay::HungUp)?;
        }
        Ok(is_open)
    }
}

struct Resizing(Arc<Terminal>);

impl Task for Resizing {
    fn waits(&self) -> Vec<(BorrowedFd<'_>, PollFlags)> {
        Vec::new()
    }

    fn step(&mut self, _: &[PollFlags], _: &Arc<Tasks>) -> io::Result<bool> {
        // An older size must not be set last.
        let _order = self.0.output.lock();
        match tcgetwinsize(&self.0.home) {
            Err(Errno::IO | Errno::NOTTY) => {}
            size => tcsetwinsize(&self.0.master, size?)?,
        }
        Ok(false)
    }
}
