//! Machine code that runs a batch of system calls with a single ptrace stop.

use super::{BREAKPOINT, CALL_INSTRUCTION};

/// Runs the calls in the array from `x19` to `x20`, then hits a breakpoint.
pub const STUB: [u8; 44] = zerocopy::transmute!([
    0xeb14_027f, // 0: cmp x19, x20
    0x5400_0120, // b.eq 40
    0xf940_0268, // ldr x8, [x19]
    0xa940_8660, // ldp x0, x1, [x19, #8]
    0xa941_8e62, // ldp x2, x3, [x19, #24]
    0xa942_9664, // ldp x4, x5, [x19, #40]
    CALL_INSTRUCTION,
    0xf900_1e60, // str x0, [x19, #56]
    0x9101_0273, // add x19, x19, #64
    0x17ff_fff7, // b 0
    BREAKPOINT,  // 40
]);

/// The offset in [`STUB`] at which a thread stops after the last call.
pub const STUB_END: u64 = 40;
