//! Prepares the deputy of a job's first process to restart its program after the node or the agent has
//! failed.
//!
//! The deputy sets aside what the failed run has not finished ([`afield_rerun`]) and restores the process state
//! with which the program started. It then returns to the caller of [`run`](crate::run::run), which chooses
//! the next machine. The deputy's idle worker threads remain, with all signals blocked.

mod agent_starter;
pub(crate) mod effects;
pub(crate) mod initial;

use std::os::fd::{AsFd, BorrowedFd};
use std::path::Path;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use afield_home_sys::process;
use afield_home_sys::signals::set_blocked;
use afield_link::wire::{Descriptor, Inherited};
use afield_linux::Pid;
use afield_proto::messages::{LossCause, Lost};
use afield_proto::text::strip_os_error_codes;
pub use afield_rerun::Policy;
use afield_rerun::jobserver::JobServer;
use afield_rerun::streams::{DescriptorRole, file_id};
use afield_rerun::{EffectJournal, Severity, outputs};
use rustix::fs::FileType;

use crate::{Loss, move_to_high_fd};
pub use agent_starter::keep_agent_running;
use initial::InitialState;

/// Time that a child deputy has to finish its calls and exit before it is killed.
const CHILD_TIMEOUT: Duration = Duration::from_secs(5);

/// The log of the program's side effects, needed to restart it after a node failure, or the error from
/// creating that log. Forked deputies inherit it.
static JOURNAL: OnceLock<Result<EffectJournal, String>> = OnceLock::new();

/// The `make` jobserver that the program has inherited, if any. Before the program is restarted, the tokens
/// that it took are returned there.
static JOB_SERVER: OnceLock<JobServer> = OnceLock::new();

/// Whether the latest restart is that of a build step, which needs no message of its own.
static IS_ROUTINE: AtomicBool = AtomicBool::new(false);

/// Returns the log of the program's side effects at home, or `None` if none is kept. It is needed to restart
/// the program after a node failure.
pub(crate) fn journal() -> Option<&'static EffectJournal> {
    JOURNAL.get()?.as_ref().ok()
}

/// Returns the memfd that logs the program's side effects for a restart after a node failure. Only the deputy
/// of the job's first process has it open.
pub(crate) fn journal_fd() -> Option<BorrowedFd<'static>> {
    journal().map(AsFd::as_fd)
}

/// Creates the log of side effects that lets a program be restarted after a node failure, and registers the
/// inherited `descriptors` in it. A restarted program keeps its existing log.
pub(crate) fn prepare(policy: &Policy, is_build_step: bool, descriptors: &[Descriptor]) {
    JOURNAL.get_or_init(|| {
        let journal = EffectJournal::create(policy, is_build_step, move_to_high_fd)
            .map_err(|error| error.to_string())?;
        let server = JobServer::inherited().map(|server| JOB_SERVER.get_or_init(|| server).id);
        // After `> FILE 2>&1`, the file holds a program's results. A build step's are elsewhere.
        let messages = file_id(rustix::stdio::stderr())
            .filter(|id| is_build_step || Some(*id) != file_id(rustix::stdio::stdout()));
        for descriptor in descriptors {
            let file = process::borrow(descriptor.number as i32);
            if let Inherited::Handle { flags, terminal, .. } = descriptor.object
                && let Some(id) = file_id(file).filter(|id| Some(*id) != server)
            {
                let kind = rustix::fs::fstat(file).map(|status| FileType::from_raw_mode(status.st_mode));
                match flags as i32 & libc::O_ACCMODE {
                    libc::O_RDONLY if kind == Ok(FileType::Fifo) => {
                        journal.add_stream(id, DescriptorRole::Input)
                    }
                    libc::O_RDONLY => {}
                    _ if terminal || Some(id) == messages => journal.add_stream(id, DescriptorRole::Messages),
                    _ => journal.add_stream(id, DescriptorRole::Data),
                }
            }
        }
        Ok(journal)
    });
}

/// Returns whether the latest restart is that of a build step, which needs no message of its own.
pub fn is_routine() -> bool {
    IS_ROUTINE.load(Ordering::Relaxed)
}

/// Returns whether a restarted program has yet to catch up with its earlier run's I/O. Until then, it needs a
/// deputy to replay old input and skip output that was already written.
pub(crate) fn is_replaying() -> bool {
    journal().is_some_and(EffectJournal::is_replaying)
}

/// Returns whether a program may be restarted natively at home after its node has failed. It may not if
/// earlier I/O must be replayed or access rules enforced, since both require a deputy.
pub fn may_run_natively() -> bool {
    !is_replaying() && !crate::is_confined()
}

/// Prints that the program `name` cannot be restarted, and exits with status 125. `why` describes the failure
/// that ended the program, and `reason` what prevents the restart.
pub fn give_up(why: &str, name: &str, reason: &str) -> ! {
    let pid = Pid::current();
    let reason = strip_os_error_codes(reason);
    afield_proto::print_notice(format!("{why}; {name} ({pid}) cannot run again: {reason}"));
    crate::loss::exit_lost()
}

impl Loss {
    /// Prepares to restart a program after its node or the agent has failed. Resets the deputy to `initial`, and
    /// moves the files that the program has not finished to `store`.
    ///
    /// Returns the reason for the restart. The deputy exits instead if the program may not be restarted.
    pub(crate) fn rewind(mut self, initial: &InitialState, store: Option<&Path>) -> Lost {
        let Some(journal) = journal() else {
            if let Some(Err(reason)) = JOURNAL.get() {
                self.consequence += &format!("; the program cannot run again: {reason}");
            }
            self.fail()
        };
        let is_node_lost = !matches!(self.lost.cause, LossCause::FailedWrite | LossCause::NeedsHome);
        if !is_node_lost && !journal.is_build_step() {
            self.fail()
        }

        let Self { deputy, mut lost, .. } = self;
        let name = deputy
            .user
            .root()
            .map(|root| root.name.clone())
            .unwrap_or_default();

        journal.check_transfers();
        if journal.obstacle().is_none() {
            for child in deputy.children.pids() {
                process::await_end(child, CHILD_TIMEOUT);
                process::kill_and_reap(child);
            }
        }

        deputy.user.release_terminal();
        if let Err(error) = initial.restore(deputy) {
            journal.rule_out(
                Severity::Final,
                &format!("its initial state cannot be restored: {error}"),
            );
        }
        if let Some(server) = JOB_SERVER.get() {
            server.return_tokens(journal);
        }

        let saved = outputs::set_aside(journal, store);
        if !is_node_lost && !journal.is_repeatable_step() {
            let reason = journal.reason(Severity::Noticeable);
            journal.rule_out(Severity::Final, reason.as_deref().unwrap_or("no node was lost"));
        }
        set_blocked(initial.spawn.blocked);
        if let Some(reason) = journal.obstacle() {
            give_up(&lost.why, &name, &reason);
        }

        if let Some(directory) = saved {
            lost.why += &format!(
                "; the unfinished files of {name} are saved in {}",
                directory.display()
            );
        } else if !journal.may_rerun_unasked() {
            lost.why += &format!(
                "; the files of {name} stay as they are, and its effects and output may be repeated"
            );
        }
        IS_ROUTINE.store(journal.is_repeatable_step(), Ordering::Relaxed);
        journal.begin_rerun();
        lost
    }
}
