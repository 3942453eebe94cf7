//! Creates a job's first process.

use std::io;
use std::os::fd::OwnedFd;

use afield_guests::contained::Channel;
use afield_guests::sys::process::place;
use afield_link::wire::SpawnError;
use afield_linux::{Errno, Pid, clone, process};
use rustix::io::fcntl_dupfd_cloexec;
use rustix::process::{WaitId, WaitIdOptions, waitid};
use rustix::termios;

use crate::{OWN_FAILURE, Program, Settings, Step};

/// A first process that waits just before its `execve`.
pub(super) struct First {
    pub pid: Pid,
    pub group: Pid,
    channel: Channel<(), Result<(), SpawnError>>,
}

impl First {
    /// Also returns the listener of its seccomp filter.
    pub fn prepare(
        settings: &Settings,
        hidden: OwnedFd,
        terminal: Option<&OwnedFd>,
        program: &dyn Program,
    ) -> Result<(Self, OwnedFd), SpawnError> {
        // The process closes all lower descriptors.
        let relocate =
            |file: &OwnedFd| fcntl_dupfd_cloexec(file, settings.first_free).step("moving descriptors");
        let (channel, theirs) = Channel::<(), Result<(), SpawnError>>::pair().step("socketpair")?;
        let (init, terminal) = (
            Channel::<_, ()>::from(relocate(&theirs)?),
            terminal.map(relocate).transpose()?,
        );

        // Two jobs would otherwise choose the same names for files such as `out.$$`.
        if settings.containment.project.is_none() {
            afield_guests::pid_max::start_high("/proc", crate::storage::random());
        }
        let leader = (!settings.containment.leads_group).then(create_group).transpose();
        let leader = leader.step("creating the job's process group")?;
        let pid = clone::fork_with(0, libc::SIGCHLD, None).step("clone3")?;
        if pid == Pid::NONE {
            let is_released = match set_up(settings, &hidden, terminal, leader, program) {
                Ok(listener) => init
                    .send_with(&Ok(()), listener)
                    .and_then(|()| init.receive())
                    .is_ok(),
                Err(error) => process::exit(init.send(&Err(error)).map_or(OWN_FAILURE, |()| 0)),
            };
            if is_released {
                program.execute()
            } else {
                process::exit(OWN_FAILURE)
            }
        }

        drop((init, theirs));
        let (outcome, received) = channel.receive_with().step("preparing the first process")?;
        outcome?;

        // A shell that has left the group gives the terminal back to it when it exits, so there it must last.
        if let Some(leader) = leader.filter(|_| terminal.is_none()) {
            await_exit(leader, WaitIdOptions::empty()).step("waitid")?;
        }
        let group = leader.unwrap_or(pid);
        Ok((
            Self { pid, group, channel },
            received
                .descriptor
                .ok_or(Errno::EMFILE)
                .step("taking the filter's listener")?,
        ))
    }

    /// Lets the process execute its program. If it has been killed, that is the job's result.
    pub fn release(self) -> io::Result<()> {
        match self.channel.send(&()) {
            Err(error) if error.kind() == io::ErrorKind::BrokenPipe => Ok(()),
            sent => sent,
        }
    }
}

/// Returns the leader of a new process group. It is a zombie without an exit signal, which a plain `wait` ignores.
///
/// A program that a script starts leads no group. It can therefore leave the script's, as `setsid` and interactive shells do.
fn create_group() -> io::Result<Pid> {
    let leader = clone::fork_with(0, 0, None)?;
    if leader == Pid::NONE {
        process::exit(rustix::process::setpgid(None, None).is_err().into());
    }
    await_exit(leader, WaitIdOptions::NOWAIT).map(|()| leader)
}

fn await_exit(child: Pid, options: WaitIdOptions) -> io::Result<()> {
    let options = options | WaitIdOptions::EXITED | WaitIdOptions::from_bits_retain(libc::__WALL as u32);
    waitid(WaitId::Pid(child.to_rustix().ok_or(Errno::ESRCH)?), options)?;
    Ok(())
}

fn set_up(
    settings: &Settings,
    hidden: &OwnedFd,
    terminal: Option<OwnedFd>,
    leader: Option<Pid>,
    program: &dyn Program,
) -> Result<OwnedFd, SpawnError> {
    // With init in another group of the same session, this one is not orphaned, and so can stop.
    rustix::process::setpgid(None, leader.and_then(Pid::to_rustix)).step("setpgid")?;
    let listener = program.prepare(hidden)?;

    if let Some(terminal) = terminal {
        termios::tcsetpgrp(&terminal, rustix::process::getpgrp()).step("tcsetpgrp")?;
        for &number in &settings.containment.terminals {
            place(&terminal, number as i32).step("dup2")?;
        }
    }
    Ok(listener)
}
