//! Restores a guest into its deputy's process when the guest migrates home.
//!
//! The deputy executes the guest's program. The agent then uses ptrace to restore the guest's memory and
//! threads. These steps are irreversible and can fail, for example if the threads exceed the process limit. A
//! child of the deputy therefore does a dry run first ([`DryRun`]), with the deputy's credentials and limits
//! but without the memory contents.

use std::os::fd::{AsFd, OwnedFd};
use std::time::Duration;

use afield_home_sys::process;
use afield_image::{Credentials, Image, Restore, ThreadId};
use afield_linux::{Pid, memory, proc, ptrace};
use rustix::event::{PollFd, PollFlags, Timespec, poll};

use crate::migration::MoveError;

/// Maximum time to wait for the dry-run process to become ready. Before restoring a guest at home, afield
/// tests the restore in a child of the deputy.
const TRIAL_TIME_MAX: Duration = Duration::from_secs(10);

/// The file descriptor numbers needed to restore a guest.
pub(super) struct RestoreDescriptors<'a> {
    /// The descriptor to pass to `mmap` for each of the guest's mapped files. An entry is -1 if the file
    /// exists only in memory and the restore must recreate it.
    pub(super) files: &'a [i32],
    pub(super) closed_on_execve: &'a [u32],
    /// The descriptors in `files` that stay open after the guest is restored at home. Closing them would
    /// release the process's record locks.
    pub(super) kept: &'a [i32],
}

/// Restores a guest's saved state, `image`, into a process at home that has just called `execve` on the
/// guest's program. The callback `fill` writes the memory contents.
pub(super) fn restore_image(
    id: ThreadId,
    image: Image,
    parts: &RestoreDescriptors<'_>,
    fill: impl FnOnce(&mut Restore) -> Result<(), MoveError>,
) -> Result<Vec<ThreadId>, MoveError> {
    let mut restore = Restore::begin(id, image, parts.files)?;
    restore.allow_time_namespace();
    for &number in parts.kept {
        restore.keep_file(number);
    }
    for &number in parts.closed_on_execve {
        restore.set_cloexec(number)?;
    }
    fill(&mut restore)?;
    Ok(restore.finish()?)
}

/// A child of a deputy, used for a dry run of restoring the guest at home.
#[derive(Debug)]
pub(super) struct DryRun {
    /// Pid of the child that the deputy forks to test whether its guest can be restored at home. Zero until
    /// the child has reported its pid.
    pid: Pid,
    /// The deputy's credentials. The guest must have the same ones after being restored at home.
    pub(super) credentials: Credentials,
    /// The channel to a child of the deputy. afield restores the guest into that child as a dry run for
    /// migrating home.
    ///
    /// The child writes its pid when ready and waits for one byte. It then executes the guest's program, or
    /// writes an errno if that fails.
    channel: OwnedFd,
}

impl DryRun {
    pub(super) fn new(credentials: Credentials, channel: OwnedFd) -> Self {
        Self {
            pid: Pid::NONE,
            credentials,
            channel,
        }
    }

    /// Tries out the guest's restore in a child of the deputy. An error means that restoring into the deputy
    /// itself would also fail.
    pub(super) fn run(mut self, image: &Image, parts: &RestoreDescriptors<'_>) -> Result<(), MoveError> {
        let mut pid = [0; 4];
        if !self.wait_readable() || rustix::io::read(&self.channel, &mut pid) != Ok(4) {
            return Err(MoveError::NoTrialProcess);
        }
        self.pid = Pid::from_raw(i32::from_ne_bytes(pid));
        afield_linux::features::check_restore()
            .and_then(|()| ptrace::seize(self.pid, Restore::TRACE_OPTIONS))
            .map_err(MoveError::system("its deputy cannot be stopped"))?;
        let outcome = self.become_program(image, parts);
        self.end();
        outcome
    }

    fn wait_readable(&self) -> bool {
        let time = Timespec {
            tv_sec: TRIAL_TIME_MAX.as_secs() as i64,
            tv_nsec: 0,
        };
        let mut polls = [PollFd::from_borrowed_fd(self.channel.as_fd(), PollFlags::IN)];
        poll(&mut polls, Some(&time)).is_ok_and(|count| count > 0)
    }

    fn become_program(&self, image: &Image, parts: &RestoreDescriptors<'_>) -> Result<(), MoveError> {
        rustix::io::write(&self.channel, &[0]).map_err(std::io::Error::from)?;
        if !ptrace::run_until_exec(self.pid)? {
            let mut errno = [0; 4];
            let why = match rustix::io::read(&self.channel, &mut errno) {
                Ok(4) => std::io::Error::from_raw_os_error(i32::from_ne_bytes(errno)).into(),
                _ => MoveError::Ended,
            };
            let program = image.files.get(image.executable as usize);
            let path = program.map_or(&b""[..], |program| &program.path);
            return Err(MoveError::Unexecutable {
                program: String::from_utf8_lossy(path).into_owned(),
                source: Box::new(why),
            });
        }

        let mut image = image.clone();
        // The pending signals belong to the guest and must not be delivered in the dry run.
        image.pending.clear();
        for thread in &mut image.threads {
            thread.pending.clear();
            // On Arm, restarting a call executes its instruction, but the dry run has no generated code.
            if thread.wait.is_none() {
                thread.registers = thread.registers.after_call(0);
            }
        }

        let id = ThreadId {
            outer: self.pid,
            inner: self.pid,
        };
        let mut notes = Vec::new();
        if let Some((leader, others)) = image.threads.split_first_mut() {
            for timer in &mut image.timers {
                timer.rename_thread(leader.id, self.pid);
            }
            leader.id = id.inner;
            notes.extend(others.iter().map(|thread| (thread.id_address(), thread.id)));
        }

        let mappings = image.mappings.iter().filter(|mapping| mapping.is_private());
        let private: Vec<_> = mappings.map(|mapping| mapping.span).collect();
        notes.retain(|(address, _)| {
            private
                .iter()
                .any(|span| (span.start..span.end).contains(address))
        });

        // If thread ids cannot be chosen, the restore needs to find libc's cached copies of them.
        let fill = |_: &mut Restore| {
            for (address, id) in notes {
                let _ = memory::write(self.pid, address, &id.get().to_ne_bytes());
            }
            Ok(())
        };
        restore_image(id, image, parts, fill).map(drop)
    }

    /// Kills the child that the deputy forked to test restoring the guest at home, and reaps all the child's
    /// threads.
    fn end(&self) {
        let mut threads = proc::threads(self.pid).unwrap_or_default();
        // The leader's exit is reported only after the other threads have exited.
        threads.sort_by_key(|&tid| tid == self.pid);
        let _ = process::kill(self.pid, libc::SIGKILL);
        for tid in threads {
            while ptrace::wait(tid).is_ok_and(|status| libc::WIFSTOPPED(status)) {}
        }
    }
}
