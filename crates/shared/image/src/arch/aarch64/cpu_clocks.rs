//! Machine code that adds an offset to the CPU-time clocks of a moved process.

/// How many bytes before [`CPU_CLOCK_CODE`] its table of clock offsets must start.
pub const CPU_CLOCK_TABLE_DISTANCE: u64 = 0xa00 - CPU_CLOCK_CODE.len() as u64;

/// Implements `clock_gettime` for a migrated process's CPU-time clocks. For other clocks, it falls through to `end`.
///
/// The instructions must never change, because a checkpoint may contain a thread that is stopped in them.
#[rustfmt::skip]
pub const CPU_CLOCK_CODE: [u8; 172] = zerocopy::transmute!([
    // Is it a CPU-time clock?
    0x5100_0809_u32, // sub w9, w0, #2
    0x7100_053f, // cmp w9, #1
    0x5400_00a9, // b.ls 1f
    0x1200_0409, // and w9, w0, #3
    0x7100_093f, // cmp w9, #2
    0x5400_04c1, // b.ne end
    0x36f8_04a0, // tbz w0, #31, end
    0x9340_7c0a, // 1: sxtw x10, w0
    0x10ff_b46b, // adr x11, end - 0xa00
    // Compute its id with an explicit pid or tid, in w13.
    0xf940_016c, // again: ldr x12, [x11]
    0x2a0a_03ed, // mov w13, w10
    0x37f8_006d, // tbnz w13, #31, 2f
    0x531e_754d, // lsl w13, w10, #2
    0x5100_39ad, // sub w13, w13, #14
    0x3100_21bf, // 2: cmn w13, #8
    0x5400_00cb, // b.lt 4f
    0xd280_1588, // mov x8, #172
    0x3610_004d, // tbz w13, #2, 3f
    0xd280_1648, // mov x8, #178
    0xd400_0001, // 3: svc #0
    0x4b00_0dad, // sub w13, w13, w0, lsl #3
    // Read the clock, and look up its offset.
    0xaa0a_03e0, // 4: mov x0, x10
    0xd280_0e28, // mov x8, #113
    0xd400_0001, // svc #0
    0x3500_0240, // cbnz w0, 7f
    0xd100_116e, // sub x14, x11, #4
    0xb840_cdc9, // 5: ldr w9, [x14, #12]!
    0x3400_0189, // cbz w9, 6f
    0x6b0d_013f, // cmp w9, w13
    0x54ff_ffa1, // b.ne 5b
    // Add the offset.
    0xf840_41c9, // ldur x9, [x14, #4]
    0xa940_3c2e, // ldp x14, x15, [x1]
    0x8b09_01ef, // add x15, x15, x9
    0xd299_4009, // mov x9, #0xca00
    0xf2a7_7349, // movk x9, #0x3b9a, lsl #16
    0x9ac9_09ed, // udiv x13, x15, x9
    0x9b09_bdaf, // msub x15, x13, x9, x15
    0x8b0d_01ce, // add x14, x14, x13
    0xa900_3c2e, // stp x14, x15, [x1]
    // Repeat if the process has moved meanwhile.
    0xf940_0169, // 6: ldr x9, [x11]
    0xeb0c_013f, // cmp x9, x12
    0x54ff_fc01, // b.ne again
    0xd65f_03c0, // 7: ret
]);
