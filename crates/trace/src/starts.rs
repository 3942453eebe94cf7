//! Who wants to know how the start of a guest goes.

use std::collections::HashMap;
use std::sync::mpsc::Sender;
use std::sync::{MutexGuard, PoisonError};

use afield_link::wire::SpawnError;
use afield_rpc::Answer;
use tracing::debug;

use super::Handle;

/// Who that is.
#[derive(Debug)]
pub(super) enum Starting {
    /// Home, of a job.
    Job(Answer<Result<(), SpawnError>>),
    /// The thread that makes a guest of it that comes from another node.
    Moved(Sender<Result<(), SpawnError>>),
}

impl Handle {
    fn starting(&self) -> MutexGuard<'_, HashMap<u32, Starting>> {
        self.starting.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Tells who wants to know how the start of a guest has gone.
    pub fn started(&self, pid: u32, result: Result<(), SpawnError>) {
        let starting = self.starting().remove(&pid);
        match starting {
            Some(Starting::Job(answer)) => {
                if let Err(error) = answer.send(&result) {
                    debug!("notifying home: {error}");
                }
            }
            // Who waits for it may have given up.
            Some(Starting::Moved(waiting)) => drop(waiting.send(result)),
            None => {}
        }
    }

    /// Home wants to know how a guest's start goes.
    pub fn note_start(&self, pid: u32, answer: Answer<Result<(), SpawnError>>) {
        let earlier = self.starting().insert(pid, Starting::Job(answer));
        // Home has given the pid to another job. To let go of an answer is to say something, which is not for this thread.
        if earlier.is_some() {
            self.mount.with_memory(Box::new(|_| drop(earlier)));
        }
    }

    /// A thread wants to know how the start of a guest goes that comes from another node.
    pub fn note_arrival(&self, pid: u32, waiting: Sender<Result<(), SpawnError>>) {
        self.starting().insert(pid, Starting::Moved(waiting));
    }
}

/// Somebody has killed a guest before it was one.
pub fn died() -> SpawnError {
    SpawnError {
        step: "the guest died while it was being prepared".to_owned(),
        errno: libc::EIO,
    }
}
