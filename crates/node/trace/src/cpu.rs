//! Handles guests that need a different CPU model, for example after `SIGILL`. The node asks home to migrate
//! such a guest, and keeps the affected thread stopped until home does so or declines.

use afield_abi::native_flags;
use afield_image::{IllegalInstruction, Origin};
use afield_link::control::CpuNeed;

use super::{Resume, Tracer, resume};

/// The state of a thread's request to migrate to a machine with a different CPU model.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum CpuRequest {
    #[default]
    None,
    /// The thread stays stopped until home decides whether to migrate the guest to a different CPU model. The
    /// value is the address of the instruction that raised `SIGILL`, if any.
    Pending(Option<u64>),
    /// Home has declined to migrate the guest to a CPU that supports the instruction at this address. The
    /// next `SIGILL` there is delivered to the guest.
    Declined(u64),
}

impl Tracer {
    /// Handles a guest's `SIGILL`. If the cause is an instruction that the node's CPU lacks, emulates the
    /// instruction or asks home to migrate the guest. After a migration request, the thread retries the
    /// instruction wherever it resumes.
    ///
    /// Returns true if the signal was discarded, or false if the caller must deliver it.
    pub(super) fn intercept_sigill(&mut self, tid: i32, pid: u32) -> bool {
        match IllegalInstruction::examine(tid) {
            IllegalInstruction::Intended => return false,
            IllegalInstruction::Emulated => self.resume_or_park(tid, Resume::Run(0)),
            IllegalInstruction::Missing(address) => {
                if let Some(thread) = self.threads.get_mut(&tid)
                    && thread.cpu_request == CpuRequest::Declined(address)
                {
                    thread.cpu_request = CpuRequest::None;
                    return false;
                }
                let origin = Origin::of(tid).cpu.features;
                self.request_cpu(tid, pid, CpuNeed::Instruction { address, origin });
            }
        }
        true
    }

    /// Resumes a guest after `execve`. If its command line has an option such as `-march=native`, first asks
    /// home whether the guest must migrate to a machine with a different CPU model.
    pub(super) fn start_program(&mut self, tid: i32, pid: u32, arguments: &[u8]) {
        match native_flags::find(arguments) {
            Some(flag) => self.request_cpu(tid, pid, CpuNeed::NativeFlag(flag.to_owned())),
            None => self.resume_or_park(tid, Resume::Run(0)),
        }
    }

    fn request_cpu(&mut self, tid: i32, pid: u32, need: CpuNeed) {
        let address = match need {
            CpuNeed::Instruction { address, .. } => Some(address),
            CpuNeed::NativeFlag(_) => None,
        };
        let mut threads = self.threads.values();
        if !threads.any(|thread| thread.pid == pid && matches!(thread.cpu_request, CpuRequest::Pending(_))) {
            self.log_send_error(self.mount.home.needs_cpu(pid, need));
        }
        if let Some(thread) = self.threads.get_mut(&tid) {
            thread.cpu_request = CpuRequest::Pending(address);
        }
        // The thread can only be captured at an interrupt stop, which comes before its next instruction.
        self.request_hidden_stop(tid);
        resume(tid, Resume::Run(0));
    }

    /// Resumes a guest whose request to migrate to a different CPU model was declined.
    pub fn keep_cpu(&mut self, pid: u32) {
        for thread in self.threads.values_mut().filter(|thread| thread.pid == pid) {
            if let CpuRequest::Pending(address) = thread.cpu_request {
                thread.cpu_request = address.map_or(CpuRequest::None, CpuRequest::Declined);
            }
        }
        self.resume_parked(Some(pid));
    }
}
