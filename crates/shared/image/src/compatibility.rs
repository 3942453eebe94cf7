//! Decides whether a captured process can continue on another CPU.

use afield_linux::arch::cpu::{Cpu, Hazard};
use afield_linux::arch::portable;

use crate::image::Image;

/// Why a process cannot continue on the target's CPU.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum CpuMismatch {
    /// The program may break on the target's CPU, which differs from its original CPU. The user can force the
    /// move.
    #[error(
        "compared with the CPU on which its program was started, the target's {0}; start it with `afield run --portable`{condition}, which hides such features from common libraries, or use `--force` if it does not use them",
        condition = portable::CONDITION
    )]
    Unsafe(Hazard),
    /// Likewise, for a difference that cannot be hidden.
    #[error(
        "compared with the CPU on which its program was started, the target's {0}; choose a machine of the same kind"
    )]
    Unlike(Hazard),
    /// The page sizes of the process and of the target, in KiB.
    #[error("its page size is {0}K, and the target's is {1}K; choose a machine with the same page size")]
    PageSize(u64, u64),
    /// A mapping ends at this address.
    #[error(
        "it has memory up to address {0:#x}, which does not fit the target's address space; choose a machine with wider addresses"
    )]
    Address(u64),
    /// A thread has data in registers that cannot be restored on the target machine.
    #[error(
        "a thread has data in {0} registers, which cannot be restored on the target, even with `--force`; `afield run --portable` keeps common libraries from using them, but not code that was compiled for them or checks the CPU itself"
    )]
    Registers(&'static str),
    /// A thread is in a signal handler whose frame has a different register layout from the target's. The
    /// move becomes possible when the handler returns.
    #[error(
        "a thread may be running a signal handler, and the target's CPU saves registers in another layout; if no handler is running, `afield move --force` moves it"
    )]
    SignalFrame,
    /// A thread's alternate signal stack, of this size, may be too small for the target's registers.
    #[error(
        "a thread has a signal stack of {0} bytes, which the target's larger registers may overflow; start the program there, or use `--force` if it handles no signal on that stack"
    )]
    SignalStack(u64),
}

impl Image {
    /// Checks that the captured process can continue on the CPU `target`.
    ///
    /// # Errors
    /// Returns the first CPU difference that prevents this. `force` ignores those that the process may survive.
    pub fn check_cpu(&self, target: &Cpu, force: bool) -> Result<(), CpuMismatch> {
        // These come first, so that `--force` is not suggested where it cannot help.
        let (ours, theirs) = (self.origin.cpu.page_bytes(), target.page_bytes());
        if ours != theirs {
            return Err(CpuMismatch::PageSize(ours >> 10, theirs >> 10));
        }
        if let Some(last) = self
            .mappings
            .last()
            .filter(|last| last.span.end > target.address_end())
        {
            return Err(CpuMismatch::Address(last.span.end));
        }
        if let Some(registers) = self
            .threads
            .iter()
            .find_map(|thread| thread.state.unsupported_by(&self.origin, target))
        {
            return Err(CpuMismatch::Registers(registers));
        }
        if !force && let Some(hazard) = self.origin.cpu.hazard(self.origin.hidden, target) {
            return Err(match hazard.is_avoidable() {
                true => CpuMismatch::Unsafe(hazard),
                false => CpuMismatch::Unlike(hazard),
            });
        }

        let stacks = self.threads.iter().map(|thread| thread.alternate_stack);
        let smallest = stacks
            .filter_map(|stack| (stack.flags & libc::SS_DISABLE == 0).then_some(stack.size))
            .min();
        if !force
            && target.adds_registers_to(&self.origin.cpu)
            && let Some(size) = smallest.filter(|&size| size < target.signal_stack_bytes_min())
        {
            return Err(CpuMismatch::SignalStack(size));
        }

        if !force && !self.signal_frames.iter().all(|frame| frame.suits(target)) {
            return Err(CpuMismatch::SignalFrame);
        }
        Ok(())
    }
}
