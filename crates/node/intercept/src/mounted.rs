//! Connects the FUSE server to the node's system call interception, by implementing
//! [`afield_fuse_server::session`].

use std::io;
use std::sync::{Arc, Weak};

use afield_fuse_server::fs::connections::ConnectionSet;
use afield_fuse_server::session::{MemoryTask, Session, TracerCommand as FileOrder};
use afield_linux::Pid;

use crate::{Calls, SupervisorState};

/// The FUSE server's weak reference to the state for handling intercepted system calls. The methods do
/// nothing once that state has been dropped at shutdown.
#[derive(Debug)]
pub struct SessionRef(pub Weak<SupervisorState>);

impl Session for SessionRef {
    fn order(&self, order: FileOrder) {
        let Some(supervisor) = self.0.upgrade() else {
            return;
        };
        // The tracer cannot reply while it waits for a call that it injected into the guest. Such a guest
        // does not return to its own code.
        let is_led = |tid: Pid| {
            supervisor
                .mount
                .guests
                .pid_of(tid)
                .is_some_and(|pid| supervisor.mount.guests.is_thread_injected(pid, tid))
        };
        match order {
            FileOrder::ReplyAndStop { tid, reply } | FileOrder::ReplyInterrupted { tid, reply }
                if is_led(tid) =>
            {
                supervisor.mount.files.reply(&reply)
            }
            order => supervisor.tracer.send(order.into()),
        }
    }

    fn with_memory(&self, task: MemoryTask) {
        if let Some(supervisor) = self.0.upgrade() {
            supervisor
                .calls
                .with_memory(Box::new(move |calls: &Arc<Calls>| task(&calls.mount)));
        }
    }

    fn new_handle(&self) -> u64 {
        self.0
            .upgrade()
            .map_or(0, |supervisor| supervisor.descriptors.installer.new_handles(1))
    }

    fn write_out(&self, connections: ConnectionSet) -> io::Result<()> {
        let supervisor = self.0.upgrade().ok_or(io::ErrorKind::NotConnected)?;
        supervisor.descriptors.installer.write_out(connections)
    }
}
