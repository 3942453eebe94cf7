//! Handles guests that need a different CPU model, for example after `SIGILL`. The node asks home to migrate
//! such a guest, and keeps the affected thread stopped until home does so or declines.

use std::collections::HashMap;
use std::sync::Arc;

use afield_abi::native_flags;
use afield_context::Context;
use afield_guests::GuestThread;
use afield_image::{IllegalInstruction, Origin};
use afield_link::control::CpuNeed;
use afield_linux::Pid;

use crate::log_send_error;
use crate::tracees::{Keep, Resume, Tracees};

/// The threads that have asked for a different CPU model.
pub(crate) struct CpuRequests {
    context: Arc<Context>,
    /// The address of each thread's missing instruction. If home declines, the next `SIGILL` there is delivered.
    instructions: HashMap<Pid, u64>,
}

impl CpuRequests {
    pub fn new(context: Arc<Context>) -> Self {
        Self {
            context,
            instructions: HashMap::new(),
        }
    }

    /// Handles a guest's `SIGILL`. If the cause is an instruction that the node's CPU lacks, emulates the
    /// instruction or asks home to migrate the guest. After a migration request, the thread retries the
    /// instruction wherever it resumes.
    ///
    /// Returns true if the signal was discarded, or false if the caller must deliver it.
    pub fn intercept_sigill(&mut self, tracees: &mut Tracees, tid: Pid, pid: Pid) -> bool {
        match IllegalInstruction::examine(tid) {
            IllegalInstruction::Intended => return false,
            IllegalInstruction::Emulated => tracees.resume(tid, Resume::Run(0)),
            IllegalInstruction::Missing(address) => {
                let origin = Origin::of(tid).cpu.features;
                return self.retry_elsewhere(
                    tracees,
                    GuestThread { tid, pid },
                    address,
                    CpuNeed::Instruction { address, origin },
                );
            }
        }
        true
    }

    /// Asks home to move a guest whose instruction at `address` has faulted. Returns false if home has just
    /// declined that, in which case the caller must deliver the signal.
    pub fn retry_elsewhere(
        &mut self,
        tracees: &mut Tracees,
        GuestThread { tid, pid }: GuestThread,
        address: u64,
        need: CpuNeed,
    ) -> bool {
        let is_pending = tracees
            .thread(tid)
            .is_some_and(|thread| thread.is_kept_for(Keep::Cpu));
        if self.instructions.remove(&tid) == Some(address) && !is_pending {
            return false;
        }

        self.instructions.insert(tid, address);
        self.request(tracees, tid, pid, need);
        true
    }

    /// Resumes a guest after `execve`. If its command line has an option such as `-march=native`, first asks
    /// home whether the guest must migrate to a machine with a different CPU model.
    pub fn start_program(&mut self, tracees: &mut Tracees, tid: Pid, pid: Pid, arguments: &[u8]) {
        self.instructions.remove(&tid);
        match native_flags::find(arguments) {
            Some(flag) => self.request(tracees, tid, pid, CpuNeed::NativeFlag(flag.to_owned())),
            None => tracees.resume(tid, Resume::Run(0)),
        }
    }

    pub fn forget_thread(&mut self, tid: Pid) {
        self.instructions.remove(&tid);
    }

    fn request(&self, tracees: &mut Tracees, tid: Pid, pid: Pid, need: CpuNeed) {
        if !tracees.is_kept_for(pid, Keep::Cpu) {
            log_send_error(self.context.home.needs_cpu(pid, need));
        }
        tracees.keep(tid, Keep::Cpu);
        tracees.run_to_safe_point(tid);
    }
}
