//! Reports whether a guest has started successfully. For a new job, the result goes to home. For a migration,
//! it goes to the thread that restores the guest.

use std::collections::HashMap;

use afield_link::wire::SpawnError;
use afield_linux::{Errno, Pid};
use afield_rpc::Answer;
use afield_sync::MutexGuard;
use afield_sync::mpsc::Sender;
use tracing::debug;

use super::Handle;

/// Where to report whether a guest has started successfully.
#[derive(Debug)]
pub(super) enum StartWaiter {
    /// The guest is a new job. Home waits to learn whether it has started.
    Job(Answer<Result<(), SpawnError>>),
    /// The guest is migrating here. The thread that restores it waits on this channel to learn whether the
    /// new process has started.
    Moved(Sender<Result<(), SpawnError>>),
}

impl Handle {
    fn starting(&self) -> MutexGuard<'_, HashMap<Pid, StartWaiter>> {
        self.starting.lock()
    }

    /// Reports whether guest `pid` has started successfully. For a new job, the result goes to home. For a
    /// migration, it goes to the thread that restores the guest. Does nothing if neither is waiting.
    pub fn started(&self, pid: Pid, result: Result<(), SpawnError>) {
        let starting = self.starting().remove(&pid);
        match starting {
            Some(StartWaiter::Job(answer)) => {
                if let Err(error) = answer.send(&result) {
                    debug!("notifying home: {error}");
                }
            }
            // The waiter may have timed out.
            Some(StartWaiter::Moved(waiting)) => drop(waiting.send(result)),
            None => {}
        }
    }

    /// Records that home has asked to start guest `pid`. The result is sent through `answer` once the guest
    /// has started or failed to start.
    pub fn note_start(&self, pid: Pid, answer: Answer<Result<(), SpawnError>>) {
        let earlier = self.starting().insert(pid, StartWaiter::Job(answer));
        // Home has reused the pid for another job. Dropping the old answer writes to the link, which this
        // thread must not do.
        if earlier.is_some() {
            self.context.with_memory(Box::new(|| drop(earlier)));
        }
    }

    /// Records that the node is creating a process to receive the migrating guest `pid`. Success or failure
    /// is later reported on the channel `waiting`.
    pub fn note_arrival(&self, pid: Pid, waiting: Sender<Result<(), SpawnError>>) {
        self.starting().insert(pid, StartWaiter::Moved(waiting));
    }
}

/// Returns the error for a guest that was killed before it executed its program.
pub fn died() -> SpawnError {
    SpawnError {
        step: "the guest died while it was being prepared".into(),
        errno: Errno::EIO,
    }
}
