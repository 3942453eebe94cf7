//! The minimal program that a process executes to get an empty address space, into which an image is then
//! restored.

use afield_linux::arch::ELF_MACHINE;

use crate::arch::EXIT_CODE;

/// A one-page static ELF program. A process calls `execve` on it only to get an almost empty address
/// space, so the program's code never runs.
pub const SKELETON: &[u8] = &program();

const ADDRESS: u64 = 0x10_0000;
const HEADER_BYTES: usize = 64;
const SEGMENT_BYTES: usize = 56;
const BYTES: usize = HEADER_BYTES + SEGMENT_BYTES + EXIT_CODE.len();

const fn program() -> [u8; BYTES] {
    let mut program = [0; BYTES];
    // ELF, 64 bits, little-endian.
    put(&mut program, 0, &[0x7f, b'E', b'L', b'F', 2, 1, 1]);
    // An executable file for this architecture.
    put(&mut program, 16, &[2, 0, 0, 0, 1]);
    put(&mut program, 18, &ELF_MACHINE.to_le_bytes());
    let entry = ADDRESS + (HEADER_BYTES + SEGMENT_BYTES) as u64;
    put(&mut program, 24, &entry.to_le_bytes());
    put(&mut program, 32, &(HEADER_BYTES as u64).to_le_bytes());
    put(
        &mut program,
        52,
        &[HEADER_BYTES as u8, 0, SEGMENT_BYTES as u8, 0, 1],
    );
    // One readable and executable segment that covers the whole file.
    put(&mut program, HEADER_BYTES, &[1, 0, 0, 0, 5]);
    put(&mut program, HEADER_BYTES + 16, &ADDRESS.to_le_bytes());
    put(&mut program, HEADER_BYTES + 24, &ADDRESS.to_le_bytes());
    put(&mut program, HEADER_BYTES + 32, &(BYTES as u64).to_le_bytes());
    put(&mut program, HEADER_BYTES + 40, &(BYTES as u64).to_le_bytes());
    put(&mut program, HEADER_BYTES + 48, &4096u64.to_le_bytes());
    put(&mut program, HEADER_BYTES + SEGMENT_BYTES, &EXIT_CODE);
    program
}

const fn put(program: &mut [u8; BYTES], at: usize, bytes: &[u8]) {
    let mut index = 0;
    while index < bytes.len() {
        program[at + index] = bytes[index];
        index += 1;
    }
}
