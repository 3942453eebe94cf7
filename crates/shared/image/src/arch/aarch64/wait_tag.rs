//! Tags a thread's current system call, to distinguish it from a later one with the same arguments.
//!
//! The tag is a combination of condition flags that no arithmetic produces: all four. The kernel preserves it across stops and
//! restarts, and the program erases it with its next comparison.

use afield_linux::Pid;

use super::{RETURN, Registers, instruction_at};

const FLAGS: u64 = 0xf << 28;
const INSTRUCTIONS_MAX: usize = 16;

pub(crate) fn has_wait_tag(registers: &Registers) -> bool {
    registers.pstate & FLAGS == FLAGS
}

/// Tags the call in which thread `tid` has stopped, unless the program may still need its flags.
pub(crate) fn set_wait_tag(tid: Pid, registers: &mut Registers) {
    if discards_flags(registers.pc, |address| instruction_at(tid, address)) {
        registers.pstate |= FLAGS;
    }
}

/// Returns whether the code at `address` is known to overwrite the flags, or to call or return, before it reads them.
fn discards_flags(mut address: u64, read: impl Fn(u64) -> Option<u32>) -> bool {
    for _ in 0..INSTRUCTIONS_MAX {
        let Some(word) = read(address) else { break };
        let distance = match word >> 24 {
            _ if word == RETURN => return true,
            // bl, and b
            0x94..=0x97 => return true,
            0x14..=0x17 => (word << 6) as i32 >> 4,
            // adds and subs, which include cmn and cmp
            top if matches!(top & 0x3f, 0x31 | 0x2b) => return true,
            // Other operations with a constant; add, sub and mov between registers
            top if top & 0x1c == 0x10 || top & 0x1e == 0x0a => 4,
            // Loads and stores of one or two registers; hints
            top if top & 0x2a == 0x28 || word & !0xfe0 == 0xd503_201f => 4,
            _ => break,
        };
        address = address.wrapping_add_signed(distance.into());
    }
    false
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn flags_that_may_be_read_are_left_alone() {
        let discards = |code: &[u32]| discards_flags(0, |address| code.get(address as usize / 4).copied());

        // mov and cmn; neg, ldp, autiasp and ret; a branch to cmp
        assert!(discards(&[0xaa00_03f3, 0xb140_041f]));
        assert!(discards(&[0x4b00_03e0, 0xa8c1_7bfd, 0xd503_23bf, RETURN]));
        assert!(discards(&[0x1400_0002, 0, 0xeb01_001f]));
        // b.eq, cset, adc and an endless loop
        for word in [0x5400_0040, 0x1a9f_17e0, 0x9a00_0000, 0x1400_0000] {
            assert!(!discards(&[word, RETURN, RETURN]));
        }
    }
}
