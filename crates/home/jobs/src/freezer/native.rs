//! A frozen process at home. It is in a ptrace stop, which its parent cannot see.

use std::path::Path;

use afield_home_sys::{proc, process};
use afield_image::{StoppedProcess, Swap};
use afield_link::migration::CHUNK_BYTES_MAX;
use afield_linux::{Pid, ptrace};

use super::{FreezeError, THAWING_SIGNALS};
use crate::{Cluster, SwapFile};

/// A frozen process at home, which the thread that owns this value holds in a ptrace stop.
pub(super) struct Native {
    pid: Pid,
    held: StoppedProcess,
    /// The signals that were already pending when the process was stopped.
    pending: u64,
    swapped: Option<(Swap, SwapFile)>,
}

impl Native {
    pub(super) fn stop(pid: Pid) -> Result<Self, FreezeError> {
        let pending = pending_signals(pid);
        let held = StoppedProcess::stop(pid)?;
        Ok(Self {
            pid,
            held,
            pending,
            swapped: None,
        })
    }

    /// Returns whether a signal has arrived that asks the process to terminate.
    pub(super) fn is_interrupted(&self) -> bool {
        let new = pending_signals(self.pid) & !self.pending;
        THAWING_SIGNALS.iter().any(|signal| new >> (signal - 1) & 1 != 0)
    }

    /// Swaps the frozen process's memory out to a file in `directory`, if not yet done. Returns the size of
    /// the swapped-out memory in bytes.
    pub(super) fn swap_out(&mut self, cluster: &dyn Cluster, directory: &Path) -> Result<u64, FreezeError> {
        if let Some((_, file)) = &self.swapped {
            return Ok(file.bytes);
        }

        cluster.check_native(self.pid).map_err(FreezeError::Cluster)?;
        let image = self.held.image()?;
        let swap = Swap::new(self.pid, &image);

        let file = SwapFile::write::<FreezeError>(directory, self.pid, |sink| {
            let (mut pages, mut chunk) = (swap.pages_to_save().map_err(FreezeError::Memory)?, Vec::new());
            while pages
                .next(CHUNK_BYTES_MAX, &mut chunk)
                .map_err(FreezeError::Memory)?
            {
                sink(&mut chunk)?;
            }
            Ok(())
        })?;

        // If the agent is killed, no thread may continue without its memory.
        for thread in &self.held.threads {
            ptrace::set_options(
                thread.outer,
                libc::PTRACE_O_TRACESYSGOOD | libc::PTRACE_O_EXITKILL,
            )
            .map_err(FreezeError::Memory)?;
        }

        let (swap, file) = self.swapped.insert((swap, file));
        swap.release()?;
        Ok(file.bytes)
    }

    /// Resumes the frozen process, first restoring any memory that afield swapped out to disk. Kills the
    /// process if that memory cannot be restored.
    pub(super) fn resume(self) -> Result<(), FreezeError> {
        if let Some((swap, file)) = &self.swapped
            && let Err(why) = file.read(&mut |chunk| swap.filler().fill(chunk).map_err(FreezeError::from))
        {
            let _ = process::kill(self.pid, libc::SIGKILL);
            return Err(FreezeError::Killed(Box::new(why)));
        }
        self.held.hide_stop();
        self.held.release();
        Ok(())
    }
}

/// Returns the set of a process's pending signals. The kernel also queues ignored signals for a tracee; those
/// are left out.
fn pending_signals(pid: Pid) -> u64 {
    proc::Status::of(pid).map_or(0, |status| {
        let set = |key| status.mask(key).unwrap_or(0);
        (set("ShdPnd") | set("SigPnd")) & !set("SigIgn")
    })
}

/// Returns whether a process is gone, or all of its threads have exited.
pub(super) fn has_ended(pid: Pid) -> bool {
    proc::stat_field(pid, 3).is_none_or(|state| state == "Z")
        && proc::stat_field(pid, 20).is_none_or(|threads| threads == "1")
}

/// Returns whether process `pid` runs the same afield executable as this process. Deputies do, for example.
pub(super) fn is_afield(pid: Pid) -> bool {
    proc::link(&format!("{pid}/exe"))
        .is_ok_and(|program| proc::link("self/exe").is_ok_and(|own| own == program))
}
