//! Detects Arm-specific thread state that only an injected call shows.

use afield_abi::state::process as rows;
use afield_linux::inject::{Caller, Injector};
use afield_linux::memory;

use crate::error::{Error, Refusal, Step};
use crate::settings::prctl;

/// Refuses to migrate a stopped thread that traps reads of the counter. Uses 8 bytes of its memory at `scratch`.
pub(crate) fn check_thread(injector: &mut Injector, caller: &Caller, scratch: u64) -> Result<(), Error> {
    if injector.call(caller, prctl(libc::PR_GET_TSC, scratch, 0))? == 0
        && memory::read_word(caller.tid, scratch).step("reading the counter's mode")? as i32
            == libc::PR_TSC_SIGSEGV
    {
        return Err(Refusal::state(rows::INSTRUCTION_TRAPS, "CNTVCT_EL0"));
    }
    Ok(())
}
