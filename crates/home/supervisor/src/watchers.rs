//! Tells a job's processes how much memory their relatives on nodes use.
//!
//! `/proc` at home shows the deputy, and intercepting its files would slow down every `open`. Python's module therefore
//! has psutil ask, which covers Dask and Snakemake.

use std::io;

use afield_linux::seccomp::{Answer, Notification};
use afield_linux::{Pid, memory};

use crate::event_loop::Supervisor;

/// For this impossible pid plus that of a guest, `sched_getaffinity` returns the guest's resident bytes as its mask.
pub const MEMORY_BASE: u32 = 0x7f80_0000;

/// The kernel's limit on pids.
const PIDS: u32 = 1 << 22;

/// Returns the process whose memory a `sched_getaffinity` of `subject` asks for.
pub(crate) fn watched_by(subject: Pid) -> Option<Pid> {
    let pid = subject.get().checked_sub(MEMORY_BASE)?;
    (pid < PIDS).then_some(Pid::new(pid))
}

impl Supervisor {
    /// Answers with the last sample of a guest. For any other process, the kernel fails the call.
    pub(crate) fn answer_memory(&self, call: &Notification, process: Pid) -> io::Result<Answer> {
        let [_, size, address, ..] = call.arguments;
        let Some(mask) = self.report.guest_memory(process).map(u64::to_ne_bytes) else {
            return Ok(Answer::Continue);
        };
        if size < mask.len() as u64 {
            return Ok(Answer::Result((-libc::EINVAL).into()));
        }

        memory::write(call.tid, address, &mask)?;
        Ok(Answer::Result(mask.len() as i64))
    }
}
