//! Recognizes the `fstat` with which glibc chooses a stream's buffer.
//!
//! Nearly every program makes it before its first output. It uses only the file's type and block size, which do not change, so it
//! need not wait for home's size and times.

use afield_linux::{Pid, arch, proc};

use super::symbols;

/// Inspects thread `tid`, which is blocked in an `fstat`.
pub(super) fn is_choosing_buffer(tid: Pid) -> bool {
    let is_called_by = |name: &[u8]| {
        let call = proc::read(&format!("{tid}/syscall")).ok()?;
        let mut words = call
            .trim_end()
            .rsplit(" 0x")
            .map(|word| u64::from_str_radix(word, 16).ok());
        let (instruction, stack) = (words.next()??, words.next()??);

        let caller = symbols::element::<u64>(tid, arch::return_address_place(stack)?, 0)?;
        Some(symbols::range_of(tid, name, instruction)?.contains(&caller))
    };
    is_called_by(b"_IO_file_doallocate") == Some(true)
}
