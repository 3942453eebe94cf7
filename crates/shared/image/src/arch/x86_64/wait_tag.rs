//! Tags a thread's current system call, so that it can be distinguished from a later one with the same arguments.
//!
//! The tag is a combination of status flags that no arithmetic produces: zero and negative, with odd parity. The kernel preserves
//! it across stops and restarts, and the program erases it by examining the call's result.

use afield_linux::{Pid, memory};

use super::Registers;

const PARITY: u64 = 1 << 2;
const ZERO_AND_SIGN: u64 = 0b11 << 6;

pub(crate) fn has_wait_tag(registers: &Registers) -> bool {
    registers.eflags & (ZERO_AND_SIGN | PARITY) == ZERO_AND_SIGN
}

/// Tags the call in which thread `tid` has stopped, unless the program may still need its flags.
pub(crate) fn set_wait_tag(tid: Pid, registers: &mut Registers) {
    let mut code = [0; 24];
    if memory::read(tid, registers.rip, &mut code).is_ok() && discards_flags(&code) {
        registers.eflags = registers.eflags & !PARITY | ZERO_AND_SIGN;
    }
}

/// Returns whether `code` is known to overwrite the status flags, or to return, before it reads them.
fn discards_flags(mut code: &[u8]) -> bool {
    loop {
        code = match code {
            // cmp, test and ret; add or cmp with a constant; neg
            [0x39 | 0x3d | 0x85 | 0xc3, ..]
            | [0x81 | 0x83, 0xc0..=0xc7 | 0xf8..=0xff, ..]
            | [0xf7, 0xd8..=0xdf, ..] => return true,
            // A REX prefix and pop; mov between registers, and with a slot on the stack
            [0x40..=0x4f | 0x58..=0x5f, rest @ ..] | [0x89 | 0x8b, 0xc0..=0xff, rest @ ..] => rest,
            [0x89 | 0x8b, operands, 0x24, _, rest @ ..] if operands & 0xc7 == 0x44 => rest,
            _ => return false,
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flags_that_may_be_read_are_left_alone() {
        // glibc's poll and clock_nanosleep, musl, and Go's futex
        let wrappers = [
            &b"\x48\x3d\x00\xf0\xff\xff"[..],
            b"\x48\x89\xc3\xf7\xd8",
            b"\xc3",
            b"\x89\x44\x24\x28\xc3",
        ];
        assert!(wrappers.into_iter().all(discards_flags));
        // je, adc, and a mov whose operand looks like ret
        let readers = [&b"\x74\x01\xc3"[..], b"\x48\x83\xd0\x00\xc3", b"\x89\xc3\x74\x00"];
        assert!(!readers.into_iter().any(discards_flags));

        afield_fuzz::run(&wrappers.map(<[u8]>::to_vec), |_, code| {
            assert_eq!(
                discards_flags(&[b"\x48\x89\xc3", code].concat()),
                discards_flags(code)
            );
        });
    }
}
