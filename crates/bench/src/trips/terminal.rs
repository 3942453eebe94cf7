//! Runs a tool on a new terminal.

use std::fs::File;
use std::io::{self, Read as _};
use std::process::{Command, Output};

use rustix::io::Errno;
use rustix::pty::{OpenptFlags, ioctl_tiocgptpeer, openpt, unlockpt};
use rustix::termios::{Winsize, tcsetwinsize};

const SIZE: Winsize = Winsize {
    ws_row: 24,
    ws_col: 80,
    ws_xpixel: 0,
    ws_ypixel: 0,
};

/// Returns the command's pid and result. All that it prints counts as standard error, since progress reports are not reproducible.
pub(super) fn run(mut command: Command) -> io::Result<(u32, Output)> {
    let flags = OpenptFlags::RDWR | OpenptFlags::NOCTTY | OpenptFlags::CLOEXEC;
    let master = openpt(flags)?;
    unlockpt(&master)?;
    tcsetwinsize(&master, SIZE)?;

    let peer = ioctl_tiocgptpeer(&master, flags)?;
    command
        .env("TERM", "xterm")
        .stdin(peer.try_clone()?)
        .stdout(peer.try_clone()?)
        .stderr(peer);
    let mut child = command.spawn()?;
    drop(command);

    // The master must stay open until the exit, or the command would get `SIGHUP`.
    let (mut master, stdout, mut stderr) = (File::from(master), Vec::new(), Vec::new());
    let (read, status) = (master.read_to_end(&mut stderr), child.wait()?);
    match read {
        Err(error) if Errno::from_io_error(&error) != Some(Errno::IO) => Err(error),
        _ => Ok((
            child.id(),
            Output {
                status,
                stdout,
                stderr,
            },
        )),
    }
}
