//! Connects a job's supervisor process to the agent. One connection carries reports about the job's nodes,
//! and each migration uses a connection of its own.

use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use afield_home_sys::process;
use afield_link::frame::Kind;
use afield_link::wire;
use afield_linux::Pid;
use afield_proto::activity::LogEntry;
use afield_proto::channel::{self, ChannelError, Incoming, Outgoing, Received};
use afield_proto::messages::{FromSupervisor, Greeting, Request};
use afield_proto::place::NamedNode;
use afield_proto::start;
use serde::de::DeserializeOwned;

use crate::Spread;

/// Maximum bytes of event log entries queued for the agent. If the agent is not reading, further entries are
/// dropped.
const PENDING_BYTES_MAX: usize = 1 << 20;

/// A connection to the agent, held by the process that assigns a job's programs to machines.
#[derive(Debug)]
pub struct AgentConnection {
    socket: OwnedFd,
    incoming: Incoming,
    outgoing: Outgoing,
}

/// Has the agent delay the report of this process's death until `child` has ended too.
pub fn offer_exit_gate(spread: &Spread, child: Pid) -> std::io::Result<()> {
    let (socket, _) = start::connect(&spread.runtime, None).map_err(std::io::Error::other)?;
    let (agent, _) = afield_home_sys::process::peer_of(socket.as_fd())?;

    afield_deputy::exit_gate::offer(agent, |tid| {
        let mut connection = AgentConnection {
            socket,
            incoming: Incoming::default(),
            outgoing: Outgoing::default(),
        };
        connection
            .begin(&Request::ExitGate { tid, child })
            .map_err(|error| std::io::Error::other(error.to_string()))?;
        Ok(connection.socket)
    })
}

impl AgentConnection {
    /// Connects to the agent, starting it if necessary, and subscribes to its reports about the job's
    /// nodes.
    pub fn open(spread: &Spread) -> Result<Self, String> {
        let request = Request::Spread {
            nodes: spread.nodes.clone(),
            verbose: spread.verbose,
            python_module: spread
                .python_module
                .clone()
                .map(|path| path.into_os_string().into_encoded_bytes()),
            jail: spread
                .jail
                .clone()
                .map(|jail| (Box::new(jail.view), jail.directory.into())),
            environment: environment(),
        };
        Self::ask(spread, &request)
    }

    /// Asks the agent to migrate process `pid` to `node`, or to home if `node` is `None`. Closing the
    /// returned connection cancels the migration.
    pub fn move_to(
        spread: &Spread,
        pid: Pid,
        node: Option<usize>,
        loss: Option<afield_sched::Loss>,
    ) -> Result<Self, String> {
        let (place, place_name) = match node {
            None => (None, "home".to_owned()),
            Some(node) => {
                let NamedNode { place, name } = spread.nodes.get(node).ok_or("no such node")?;
                (Some(place.clone()), name.clone())
            }
        };
        let request = Request::Move {
            pid,
            force: false,
            loss,
            place,
            place_name,
            environment: environment(),
        };
        Self::ask(spread, &request)
    }

    /// Connects to the agent and sends it `request`.
    fn ask(spread: &Spread, request: &Request) -> Result<Self, String> {
        let starts = !spread.agent_arguments.is_empty();
        let connect = match request {
            Request::Spread { .. } => start::connect_for_job,
            _ => start::connect,
        };
        let (socket, _) = connect(&spread.runtime, starts.then_some(&spread.agent_arguments))
            .map_err(|error| error.to_string())?;
        let mut connection = Self {
            socket,
            incoming: Incoming::default(),
            outgoing: Outgoing::default(),
        };
        connection.begin(request).map_err(|error| error.to_string())?;
        Ok(connection)
    }

    fn begin(&mut self, request: &Request) -> Result<(), ChannelError> {
        channel::send_control(self.socket.as_fd(), 0, &Greeting::ours(), None)?;
        channel::send_control(self.socket.as_fd(), 0, request, None)?;
        let greeting: Greeting = wire::decode(&self.incoming.wait_frame(self.socket.as_fd())?.payload)?;
        match greeting.is_compatible() {
            true => Ok(()),
            false => Err(std::io::Error::other(format!(
                "it is afield {}, this is {}: stop it with `afield agent stop`",
                greeting.version,
                env!("CARGO_PKG_VERSION")
            ))
            .into()),
        }
    }

    /// Sends event log entries to the agent without blocking. Errors are ignored, because the next read
    /// detects a broken connection.
    pub fn log(&mut self, entries: &[LogEntry]) {
        let _ = self.outgoing.flush(self.socket.as_fd());
        if !entries.is_empty() {
            self.send(&FromSupervisor::Log(entries.to_vec()));
        }
    }

    /// Sends a message without blocking, or drops it if the agent is not reading.
    pub fn send(&mut self, message: &FromSupervisor) {
        if self.outgoing.pending_bytes() < PENDING_BYTES_MAX
            && let Ok(payload) = wire::encode(message)
        {
            let _ = self
                .outgoing
                .send(self.socket.as_fd(), Kind::Control, 0, &payload, None);
        }
    }

    /// Returns the pid of the agent.
    pub fn agent(&self) -> Option<Pid> {
        let (pid, _) = process::peer_of(self.socket.as_fd()).ok()?;
        (pid != Pid::NONE).then_some(pid)
    }

    /// Returns the socket to poll for messages from the agent.
    pub fn as_fd(&self) -> BorrowedFd<'_> {
        self.socket.as_fd()
    }

    /// Returns the next message from the agent, or `None` if none has arrived. Does not block.
    pub fn next<Message: DeserializeOwned>(&mut self) -> Result<Option<Message>, ChannelError> {
        loop {
            if let Some(frame) = self.incoming.next_frame()? {
                if frame.kind == Kind::Control {
                    return Ok(Some(wire::decode(&frame.payload)?));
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

/// Returns this process's environment, for the agent to pass to ssh.
fn environment() -> Vec<Vec<u8>> {
    let environment = process::environment().into_iter();
    environment.map(|entry| entry.into_bytes()).collect()
}
