//! Interprets the x86-64 instructions with which a guest accesses a semaphore.
//!
//! Interpretation continues after the faulting instruction for as long as the code needs only registers and the
//! semaphore. A whole compare-and-swap loop, with the `FUTEX_WAKE` after it, thus takes one round trip. With a
//! round trip between its load and its store, processes at home could starve it.
//!
//! An instruction is executed completely or not at all, so the guest can continue wherever this stops.

use std::sync::atomic::Ordering::SeqCst;

use afield_home_sys::semaphore::Semaphore;
use afield_linux::arch::{Registers, nr};
use yaxpeax_arch::LengthedInstruction;
use yaxpeax_x86::long_mode::{
    ConditionCode, InstDecoder, Instruction, Opcode, Operand, RegSpec, register_class,
};

/// Maximum number of instructions per request. A spinning guest must still receive signals.
const STEPS_MAX: usize = 256;

const CARRY: u64 = 1;
const PARITY: u64 = 1 << 2;
const ADJUST: u64 = 1 << 4;
const ZERO: u64 = 1 << 6;
const SIGN: u64 = 1 << 7;
const OVERFLOW: u64 = 1 << 11;
const STATUS: u64 = CARRY | PARITY | ADJUST | ZERO | SIGN | OVERFLOW;

/// An operand that is known to be accessible.
#[derive(Clone, Copy)]
struct Place {
    location: Location,
    bits: u32,
}

#[derive(Clone, Copy)]
enum Location {
    Register(u8),
    /// A naturally aligned offset in the semaphore.
    Memory(usize),
}

pub(crate) struct Interpreter<'a> {
    pub registers: Registers,
    pub semaphore: &'a Semaphore,
    /// The semaphore's address in the guest.
    pub address: u64,
}

impl Interpreter<'_> {
    /// Runs `code`, which the guest has at address `start`. Returns the new registers, or `None` if the first
    /// instruction is not supported.
    pub fn run(mut self, code: &[u8], start: u64) -> Option<Registers> {
        let mut step = || {
            let rest = code.get(self.registers.rip.wrapping_sub(start) as usize..)?;
            self.registers.rip = self.execute(&InstDecoder::default().decode_slice(rest).ok()?)?;
            Some(())
        };

        let count = (0..STEPS_MAX).map_while(|_| step()).count();
        (count > 0).then_some(self.registers)
    }

    /// Returns the address of the next instruction, or `None` without changing anything.
    fn execute(&mut self, instruction: &Instruction) -> Option<u64> {
        let (opcode, prefixes) = (instruction.opcode(), instruction.prefixes);
        let next = self.registers.rip.wrapping_add(instruction.len().to_const());
        if prefixes.fs() || prefixes.gs() || prefixes.address_size() {
            return None;
        }

        match opcode {
            Opcode::NOP => {}
            Opcode::SYSCALL => self.wake(next)?,
            _ if opcode == Opcode::JMP || opcode.is_jcc() => {
                let distance = immediate(&instruction.operand(0)).filter(|_| !prefixes.operand_size())?;
                if opcode.condition().is_none_or(|condition| self.holds(condition)) {
                    return Some(next.wrapping_add(distance));
                }
            }
            Opcode::LEA => {
                let target = self.place(instruction, 0)?;
                let address = self.effective_address(&instruction.operand(1))?;
                self.write(target, address);
            }
            Opcode::MOV | Opcode::MOVZX | Opcode::XCHG | Opcode::XADD | Opcode::CMPXCHG => {
                self.transfer(instruction)?
            }
            Opcode::ADD
            | Opcode::SUB
            | Opcode::CMP
            | Opcode::AND
            | Opcode::TEST
            | Opcode::OR
            | Opcode::XOR
            | Opcode::SHR => {
                let (target, operand) = (self.place(instruction, 0)?, self.source(instruction)?);
                if opcode == Opcode::SHR && !(1..target.bits.into()).contains(&operand) {
                    return None;
                }

                let stores = !matches!(opcode, Opcode::CMP | Opcode::TEST);
                let compute = |old| arithmetic(opcode, old, operand, target.bits);
                let old = self.update(target, |old| stores.then(|| compute(old).0));
                self.set_status(compute(old).1);
            }
            _ => return None,
        }
        Some(next)
    }

    /// Executes a move or an exchange.
    fn transfer(&mut self, instruction: &Instruction) -> Option<()> {
        let (target, value) = (self.place(instruction, 0)?, self.source(instruction)?);
        let (opcode, bits) = (instruction.opcode(), target.bits);
        if matches!(opcode, Opcode::MOV | Opcode::MOVZX) {
            self.write(target, value);
            return Some(());
        }

        // Exchanges between registers have special cases, and never fault.
        let (Location::Memory(_), Some(source)) = (target.location, self.place(instruction, 1)) else {
            return None;
        };

        if opcode == Opcode::CMPXCHG {
            let accumulator = Place {
                location: Location::Register(0),
                bits,
            };
            let expected = self.read(accumulator);
            let old = self.update(target, |old| (old == expected).then_some(value));
            self.update(accumulator, |_| (old != expected).then_some(old));
            self.set_status(arithmetic(Opcode::CMP, expected, old, bits).1);
        } else if opcode == Opcode::XADD {
            let old = self.update(target, |old| Some(old.wrapping_add(value)));
            self.write(source, old);
            self.set_status(arithmetic(Opcode::ADD, old, value, bits).1);
        } else {
            let old = self.update(target, |_| Some(value));
            self.write(source, old);
        }
        Some(())
    }

    /// Executes a `syscall` instruction if it wakes the semaphore's waiters.
    fn wake(&mut self, next: u64) -> Option<()> {
        let Registers {
            rax,
            rdi,
            rsi,
            rdx,
            eflags,
            ..
        } = self.registers;
        if rax != u64::from(nr::FUTEX) || rsi as i32 != libc::FUTEX_WAKE {
            return None;
        }

        let woken = self
            .semaphore
            .wake(rdi.wrapping_sub(self.address), [rdx as u32, u32::MAX]);
        self.registers.rax = woken.ok()? as u64;
        (self.registers.rcx, self.registers.r11) = (next, eflags);
        Some(())
    }

    fn holds(&self, condition: ConditionCode) -> bool {
        let has = |flags| self.registers.eflags & flags != 0;
        let is_less = has(SIGN) != has(OVERFLOW);

        match condition {
            ConditionCode::O => has(OVERFLOW),
            ConditionCode::NO => !has(OVERFLOW),
            ConditionCode::B => has(CARRY),
            ConditionCode::AE => !has(CARRY),
            ConditionCode::Z => has(ZERO),
            ConditionCode::NZ => !has(ZERO),
            ConditionCode::BE => has(CARRY | ZERO),
            ConditionCode::A => !has(CARRY | ZERO),
            ConditionCode::S => has(SIGN),
            ConditionCode::NS => !has(SIGN),
            ConditionCode::P => has(PARITY),
            ConditionCode::NP => !has(PARITY),
            ConditionCode::L => is_less,
            ConditionCode::GE => !is_less,
            ConditionCode::LE => is_less || has(ZERO),
            ConditionCode::G => !is_less && !has(ZERO),
        }
    }

    fn set_status(&mut self, status: u64) {
        self.registers.eflags = self.registers.eflags & !STATUS | status;
    }

    /// Returns the value of the second operand.
    fn source(&mut self, instruction: &Instruction) -> Option<u64> {
        immediate(&instruction.operand(1))
            .or_else(|| self.place(instruction, 1).map(|place| self.read(place)))
    }

    fn place(&mut self, instruction: &Instruction, index: u8) -> Option<Place> {
        let operand = instruction.operand(index);
        if let Operand::Register { reg } = operand {
            return general_register(reg);
        }

        let offset = self.effective_address(&operand)?.wrapping_sub(self.address) as usize;
        let bytes = instruction.mem_size()?.bytes_size()?;
        let is_inside = offset < size_of_val(self.semaphore.words());
        (is_inside && matches!(bytes, 1 | 2 | 4 | 8) && offset.is_multiple_of(bytes.into())).then(|| Place {
            location: Location::Memory(offset),
            bits: 8 * u32::from(bytes),
        })
    }

    fn effective_address(&mut self, operand: &Operand) -> Option<u64> {
        let (base, index, scale, displacement) = match *operand {
            Operand::MemDeref { base } => (base, base, 0, 0),
            Operand::Disp { base, disp } => (base, base, 0, disp),
            Operand::MemBaseIndexScale { base, index, scale } => (base, index, scale, 0),
            Operand::MemBaseIndexScaleDisp {
                base,
                index,
                scale,
                disp,
            } => (base, index, scale, disp),
            _ => return None,
        };

        let scaled = self.read(general_register(index)?).wrapping_mul(scale.into());
        let base = self.read(general_register(base)?);
        Some(base.wrapping_add(scaled).wrapping_add_signed(displacement.into()))
    }

    fn read(&mut self, place: Place) -> u64 {
        self.update(place, |_| None)
    }

    fn write(&mut self, place: Place, value: u64) {
        self.update(place, |_| Some(value));
    }

    /// Atomically replaces an operand's value, unless `change` returns `None`. Returns the old value.
    fn update(&mut self, Place { location, bits }: Place, change: impl Fn(u64) -> Option<u64>) -> u64 {
        let mask = u64::MAX >> (64 - bits);

        match location {
            Location::Register(number) => {
                let register = register(&mut self.registers, number);
                let old = *register & mask;
                if let Some(new) = change(old) {
                    let preserved = if bits < 32 { *register & !mask } else { 0 };
                    *register = preserved | new & mask;
                }
                old
            }
            Location::Memory(offset) => {
                let (word, shift) = (&self.semaphore.words()[offset / 8], offset % 8 * 8);
                let merge = |word: u64| {
                    Some(word & !(mask << shift) | (change(word >> shift & mask)? & mask) << shift)
                };
                let (Ok(old) | Err(old)) = word.try_update(SeqCst, SeqCst, merge);
                old >> shift & mask
            }
        }
    }
}

fn register(registers: &mut Registers, number: u8) -> &mut u64 {
    match number {
        0 => &mut registers.rax,
        1 => &mut registers.rcx,
        2 => &mut registers.rdx,
        3 => &mut registers.rbx,
        4 => &mut registers.rsp,
        5 => &mut registers.rbp,
        6 => &mut registers.rsi,
        7 => &mut registers.rdi,
        8 => &mut registers.r8,
        9 => &mut registers.r9,
        10 => &mut registers.r10,
        11 => &mut registers.r11,
        12 => &mut registers.r12,
        13 => &mut registers.r13,
        14 => &mut registers.r14,
        _ => &mut registers.r15,
    }
}

fn general_register(register: RegSpec) -> Option<Place> {
    use register_class::{B, D, Q, RB, W};

    // The other registers of class `B` are `ah` to `bh`.
    let is_low_byte = register.class() == B && register.num() < 4;
    (is_low_byte || [Q, D, W, RB].contains(&register.class())).then(|| Place {
        location: Location::Register(register.num()),
        bits: 8 * u32::from(register.width()),
    })
}

fn immediate(operand: &Operand) -> Option<u64> {
    Some(match *operand {
        Operand::ImmediateI8 { imm } => imm as u64,
        Operand::ImmediateU8 { imm } => imm.into(),
        Operand::ImmediateI16 { imm } => imm as u64,
        Operand::ImmediateI32 { imm } => imm as u64,
        Operand::ImmediateI64 { imm } => imm as u64,
        _ => return None,
    })
}

/// Returns the result and the status flags of an operation on operands of `bits` bits.
fn arithmetic(opcode: Opcode, left: u64, right: u64, bits: u32) -> (u64, u64) {
    let (mask, sign) = (u64::MAX >> (64 - bits), 1 << (bits - 1));
    let right = right & mask;
    let flag = |flag: u64, is_set: bool| if is_set { flag } else { 0 };

    let (result, carry, overflow) = match opcode {
        Opcode::ADD => {
            let sum = left.wrapping_add(right) & mask;
            (sum, sum < left, (left ^ sum) & (right ^ sum))
        }
        Opcode::SUB | Opcode::CMP => {
            let difference = left.wrapping_sub(right) & mask;
            (difference, left < right, (left ^ right) & (left ^ difference))
        }
        Opcode::SHR => (left >> right, left >> (right - 1) & 1 != 0, left),
        Opcode::OR => (left | right, false, 0),
        Opcode::XOR => (left ^ right, false, 0),
        _ => (left & right, false, 0),
    };

    let status = flag(CARRY, carry)
        | flag(PARITY, (result as u8).count_ones().is_multiple_of(2))
        | (left ^ right ^ result) & ADJUST
        | flag(ZERO, result == 0)
        | flag(SIGN, result & sign != 0)
        | flag(OVERFLOW, overflow & sign != 0);
    (result, status)
}

#[cfg(test)]
mod tests {
    use super::super::test_semaphore;
    use super::*;

    #[test]
    fn a_compare_and_swap_loop_takes_one_request() {
        // again: lea rdx, [rax + 1]; lock cmpxchg [rdi], rdx; jne again; ret
        let code = b"\x48\x8d\x50\x01\xf0\x48\x0f\xb1\x17\x75\xf5\xc3";
        let semaphore = &test_semaphore();
        semaphore.words()[0].store(7, SeqCst);

        let registers = Registers {
            rip: 4,
            ..Registers::default()
        };
        let after = Interpreter {
            registers,
            semaphore,
            address: 0,
        }
        .run(code, 0)
        .unwrap();
        assert_eq!(
            (after.rip, after.rax, semaphore.words()[0].load(SeqCst)),
            (11, 7, 8)
        );
    }

    #[test]
    fn an_unsupported_instruction_changes_nothing() {
        let (mut random, semaphore) = (fastrand::Rng::with_seed(1), &test_semaphore());
        let memory = || format!("{:?}", semaphore.words());

        for _ in 0..50_000 {
            let (mut code, mut registers) = ([0; 15], Registers::default());
            random.fill(&mut code);
            for number in 0..16 {
                *register(&mut registers, number) = random.i64(-8..40) as u64;
            }

            let (mut interpreter, before) = (
                Interpreter {
                    registers,
                    semaphore,
                    address: 0,
                },
                memory(),
            );
            if let Ok(instruction) = InstDecoder::default().decode_slice(&code)
                && interpreter.execute(&instruction).is_none()
            {
                assert_eq!(
                    (interpreter.registers, memory()),
                    (registers, before),
                    "{code:x?}"
                );
            }
        }
    }
}
