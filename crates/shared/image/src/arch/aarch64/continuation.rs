//! The machine code of a [continuation](crate::transfers::continuation).
//!
//! A jump would need a free register, so the code completes a signal frame and ends in `rt_sigreturn`. It blocks all signals
//! first, because no handler may use that frame as its stack.

use super::Registers;

/// The data follows directly.
#[rustfmt::skip]
pub const CODE: [u8; 164] = zerocopy::transmute!([
    0xd400_0001_u32, // svc #0
    0x5800_0549, // ldr x9, data+8
    0xb100_101f, // cmn x0, #4
    0x5400_0180, // b.eq none
    0x1800_04a0, // ldr w0, data
    0x7100_041f, // cmp w0, #1
    0x5400_0128, // b.hi none
    0x1000_04c2, // adr x2, data+16
    0x8b00_1442, // add x2, x2, x0, lsl #5
    0xa940_0048, // ldp x8, x0, [x2]
    0xa941_0841, // ldp x1, x2, [x2, #16]
    0xd400_0001, // svc #0
    0xb6f8_0080, // tbz x0, #63, sum
    0xb101_8c1f, // cmn x0, #99
    0x5400_008b, // b.lt return
    0xd280_0000, // none: mov x0, #0
    0xf940_0121, // sum: ldr x1, [x9]
    0x8b01_0000, // add x0, x0, x1
    0xf900_9d20, // return: str x0, [x9, #312]
    0xd53b_4420, // mrs x0, fpsr
    0xb902_5920, // str w0, [x9, #600]
    0xd53b_4400, // mrs x0, fpcr
    0xb902_5d20, // str w0, [x9, #604]
    0x9109_8120, // add x0, x9, #608
    0x4c9f_2c00, // st1 {v0.2d-v3.2d}, [x0], #64
    0x4c9f_2c04, // st1 {v4.2d-v7.2d}, [x0], #64
    0x4c9f_2c08, // st1 {v8.2d-v11.2d}, [x0], #64
    0x4c9f_2c0c, // st1 {v12.2d-v15.2d}, [x0], #64
    0x4c9f_2c10, // st1 {v16.2d-v19.2d}, [x0], #64
    0x4c9f_2c14, // st1 {v20.2d-v23.2d}, [x0], #64
    0x4c9f_2c18, // st1 {v24.2d-v27.2d}, [x0], #64
    0x4c9f_2c1c, // st1 {v28.2d-v31.2d}, [x0], #64
    0xd280_0040, // mov x0, #2
    0x9102_6121, // add x1, x9, #152
    0x9102_a122, // add x2, x9, #168
    0xd280_0103, // mov x3, #8
    0xd280_10e8, // mov x8, #135
    0xd400_0001, // svc #0
    0x9100_013f, // mov sp, x9
    0xd280_1168, // mov x8, #139
    0xd400_0001, // svc #0
]);

/// Returns the `struct rt_sigframe` from which [`CODE`] resumes a program whose call has ended with `registers`. The first word,
/// which the kernel ignores, is the result.
pub fn saved_state(registers: &Registers) -> Vec<u64> {
    const FPSIMD_HEADER: u64 = 528 << 32 | 0x4650_8001;

    // Invalid `ss_flags` leave the signal stack as it is. They also serve as the set of all signals.
    let mut head = [0; 39];
    (head[0], head[19]) = (registers.x[0], u64::MAX);

    let tail = [registers.sp, registers.pc, registers.pstate, 0, FPSIMD_HEADER];
    [&head[..], &registers.x, &tail].concat()
}
