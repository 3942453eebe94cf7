//! The state of a deputy that has lost its guest. This happens when the node or the agent is gone.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use afield_home_sys::process::{self, EXIT_OWN_FAILURE};
use afield_home_sys::semaphore;
use afield_linux::{Pid, proc};
use afield_proto::messages::Lost;
use rustix::net::Shutdown;

use crate::{Deputy, semaphores};

/// Maximum time to wait for the lost guest's interrupted calls to return.
const CANCEL_TIMEOUT: Duration = Duration::from_secs(10);

/// The pid of the job's first deputy. Forked deputies inherit it.
pub(crate) static FIRST_PROCESS: OnceLock<Pid> = OnceLock::new();

/// Exits with status 125 for a guest whose work is lost for good. The supervisor of a spread job learns of it first,
/// because the parent may ignore the status.
pub(crate) fn exit_lost() -> ! {
    semaphore::report_loss();
    process::exit(EXIT_OWN_FAILURE.into())
}

/// The deputy of a job's first process, after the node or the agent has failed. The deputy still has its pid,
/// parent and open files, so the job can be restarted in the same process. All signals are blocked.
#[derive(Debug)]
pub struct Loss {
    pub(crate) deputy: Arc<Deputy>,
    pub(crate) lost: Lost,
    /// Follows the reason in the message to the user if the job does not continue.
    pub(crate) consequence: String,
}

impl Loss {
    /// Stops a deputy's work after its node or the agent has failed. Disconnects the deputy from the agent,
    /// and interrupts the guest's system calls in progress. Exits if those calls do not return in time, or if
    /// the guest was not its job's first process.
    pub(crate) fn new(deputy: Arc<Deputy>, lost: Lost, consequence: String) -> Self {
        // This also unblocks workers that are sending a reply.
        let _ = rustix::net::shutdown(&deputy.channel, Shutdown::Both);
        let loss = Self {
            deputy,
            lost,
            consequence,
        };
        if !loss.deputy.workers.cancel_all(CANCEL_TIMEOUT) || loss.deputy.user.root().is_none() {
            loss.fail();
        }
        loss
    }

    /// Restores the terminal and exits the deputy with status 125. The deputy of a job's first process also
    /// prints why its guest was lost.
    pub fn fail(self) -> ! {
        semaphores::abandon_locks(&self.deputy.open_files, &self.deputy.user);
        self.deputy
            .user
            .report_fatal(&(self.lost.why + &self.consequence));

        // If the whole program may run again, its first deputy reports the outcome.
        let may_run_again = self.deputy.user.root().is_none()
            && crate::rerun::journal().is_some_and(|journal| journal.obstacle().is_none())
            && FIRST_PROCESS.get().is_some_and(|&first| proc::may_run(first));
        match may_run_again {
            true => process::exit(EXIT_OWN_FAILURE.into()),
            false => exit_lost(),
        }
    }
}
