//! Supervises a job that has migrated home because round trips made it slow on its node.
//!
//! A supervisor process intercepts the job's `execve` calls and [chooses a machine](super) for each new
//! program. Short programs run at home, and CPU-bound ones on the node. To allow the interception, the agent
//! sends the supervisor the seccomp listener of each process that migrates home ([`ReturnChannel`]).
//!
//! Normally the daemon starts the supervisor on demand ([`main`]). The supervisor runs until no process uses
//! the job's seccomp filters, and may outlive the daemon. On systems where only ancestors may trace a
//! process, the supervisor is instead the job's parent from the start ([`supervise`](super::supervise)).

use std::convert::Infallible;
use std::ffi::{CString, OsString};
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::ffi::{OsStrExt, OsStringExt};
use std::path::PathBuf;

use afield_home_sys::{process, signals};
use afield_link::frame::Kind;
use afield_link::wire;
use afield_linux::{Pid, pidfd};
use afield_proto::channel::{ChannelError, Incoming, Received};
use afield_proto::place::Place;
use afield_proto::runtime::RuntimeDir;
use afield_sched::{Pins, Program};
use serde::{Deserialize, Serialize};

use crate::agent::Connection;
use crate::event_loop::{Supervised, Supervisor};
use crate::order::{from_hex, to_hex};
use crate::{Spread, caller};

/// The internal subcommand for supervising a job that has migrated home. Its argument is an encoded
/// [`SupervisorArgs`], and its standard input is a socket to the agent.
pub const SUBCOMMAND: &str = "supervise-returned";

/// The arguments with which the agent starts a supervisor process for a job that has migrated home. The
/// supervisor chooses a machine for each program that the job executes.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct SupervisorArgs {
    /// The node on which the job ran before it migrated home. The job's CPU-bound programs are sent back
    /// there.
    pub place: Place,
    /// The node's user-visible name.
    pub place_name: String,
    /// The runtime directory of the agent.
    pub runtime: Vec<u8>,
    /// The path of the file that records programs' resource usage in past runs. The scheduler uses this
    /// history to choose machines.
    pub profiles: Vec<u8>,
    /// The store for the files that lost programs have not finished.
    pub store: OsString,
    /// The names of the programs whose location the user has chosen. Those in the first list run at home, and
    /// those in the second on nodes.
    pub pins: (Vec<String>, Vec<String>),
    /// A random token that exempts an `execve` from the job's seccomp filters. It is passed as the call's
    /// unused fourth argument.
    pub bypass_token: u64,
}

impl SupervisorArgs {
    /// Encodes `self` as one hexadecimal command-line argument. It is passed to the process that supervises a
    /// job after its migration home.
    pub fn encode(&self) -> Result<CString, wire::WireError> {
        Ok(to_hex(&wire::encode(self)?))
    }
}

/// A notice that a process has migrated home and is about to resume. The agent sends it to the job's
/// supervisor, with the process's seccomp listener attached.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Returned {
    /// The migrated process's pid.
    pub pid: Pid,
    /// The process's arguments, joined by spaces.
    pub command: String,
}

/// A socket for learning which of a job's processes have migrated home. The agent reports each one to the
/// job's supervisor.
#[derive(Debug)]
pub struct ReturnChannel {
    socket: OwnedFd,
    incoming: Incoming,
}

impl ReturnChannel {
    /// Wraps the socket on which the agent reports processes that have migrated home.
    pub fn new(socket: OwnedFd) -> Self {
        Self {
            socket,
            incoming: Incoming::default(),
        }
    }

    /// Lets the job's first process start, by sending the byte that it is waiting for.
    pub fn release_child(&self) -> std::io::Result<()> {
        rustix::io::write(&self.socket, &[0])?;
        Ok(())
    }

    /// Returns the socket to poll for reports that a process has migrated home.
    pub fn as_fd(&self) -> BorrowedFd<'_> {
        self.socket.as_fd()
    }

    /// Receives the next message in which the agent reports that a process has migrated home. Returns the
    /// message and that process's seccomp listener, or `None` if no message is waiting.
    fn next(&mut self) -> Result<Option<(Returned, OwnedFd)>, ChannelError> {
        loop {
            if let Some(frame) = self.incoming.next_frame()? {
                if frame.kind == Kind::Control {
                    let returned = wire::decode(&frame.payload)?;
                    return Ok(Some((returned, self.incoming.take_descriptor()?)));
                }
                continue;
            }
            match self.incoming.receive(self.socket.as_fd(), false)? {
                Received::Data => {}
                Received::WouldBlock => return Ok(None),
                Received::End => return Err(ChannelError::Closed),
            }
        }
    }
}

/// The entry point of the process that supervises a job after its migration home. The process intercepts each
/// `execve` and sends CPU-bound programs back to the node. Returns only on failure.
pub fn main(words: Vec<OsString>) -> Result<Infallible, String> {
    process::tune_allocator();
    let word = words.into_iter().next().unwrap_or_default().into_vec();
    let instruction = from_hex(&word).and_then(|bytes| wire::decode::<SupervisorArgs>(&bytes).ok());
    let input = rustix::stdio::stdin();
    let Some(instruction) = instruction.filter(|_| rustix::net::sockopt::socket_type(input).is_ok()) else {
        return Err(format!("`{SUBCOMMAND}` is for the agent"));
    };
    let failed = |error: std::io::Error| format!("supervisor: {error}");
    // Duplicate the channel, because the supervisor replaces its standard input.
    let socket = rustix::io::fcntl_dupfd_cloexec(input, 3).map_err(|errno| failed(errno.into()))?;
    let _ = std::fs::write("/proc/self/comm", "afield-returned");
    let (stay, go) = instruction.pins;
    let spread = Spread {
        avoids_home: false,
        retries: 0,
        store: instruction.store.into(),
        allows_lost_workers: false,
        jobs: crate::Jobs::Off,
        python_module: None,
        nodes: vec![(instruction.place, instruction.place_name)],
        verbose: false,
        reporting: crate::Reporting::default(),
        home_start: None,
        jail: None,
        runtime: RuntimeDir::at(OsString::from_vec(instruction.runtime)),
        pins: Pins { stay, go },
        profiles: PathBuf::from(OsString::from_vec(instruction.profiles)),
        // Do not restart an agent that the user has stopped.
        agent_arguments: Vec::new(),
    };
    signals::set_blocked(signals::ALL);
    let agent = Connection::open(&spread);
    let job = Supervised::Returned(ReturnChannel::new(socket));
    let status = Supervisor::new(spread, job, instruction.bypass_token, Some(agent))
        .and_then(Supervisor::serve)
        .map_err(failed)?;
    process::die(status)
}

impl Supervisor {
    /// Starts supervising the processes that have migrated home.
    pub(crate) fn take_returned(&mut self) {
        while let Some(returning) = &mut self.returning {
            match returning.next() {
                Ok(Some((returned, listener))) => {
                    self.listen_to(listener);
                    self.track_returned(&returned);
                    // Until now the supervisor has not needed the node.
                    self.connect_first();
                }
                Ok(None) => break,
                // The channel is closed, so no more processes will arrive.
                Err(_) => self.returning = None,
            }
        }
    }

    /// Tracks a process that has migrated home, so that it can return to the node if it becomes CPU-bound.
    fn track_returned(&mut self, returned: &Returned) {
        let process = returned.pid;
        let end = pidfd::open(process);
        let path = std::fs::read_link(format!("/proc/{process}/exe"));
        let (Ok(end), Ok(path), Some((_, used))) = (end, path, caller::state(process)) else {
            return;
        };
        self.report.adopted(process, &returned.command);
        let arguments: Vec<&str> = returned.command.split(' ').collect();
        let ticket = self
            .placing
            .came_home(Program::new(path.as_os_str().as_bytes(), &arguments));
        if self
            .running
            .begin(process, (ticket, None), used.cpu, end)
            .is_err()
        {
            self.placing.forget(ticket);
        }
    }
}
