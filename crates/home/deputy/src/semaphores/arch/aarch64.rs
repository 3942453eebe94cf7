//! Interprets the aarch64 instructions with which a guest accesses a semaphore.
//!
//! The C library calls a separate function for each atomic operation, so its loops are not in the code that the node sends.
//! Each access therefore takes a round trip, and a compare-and-swap fails if the semaphore has changed since the load before it.
//!
//! An access is executed completely or not at all.

use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::SeqCst;

use afield_home_sys::semaphore::Semaphore;
use afield_linux::arch::Registers;

/// The bits that identify an instruction, and their values.
type Pattern = (u32, u32);

// Each includes the variants with other sizes and orderings.
const LDR: Pattern = (0x3fc0_0000, 0x3940_0000);
const STR: Pattern = (0x3fc0_0000, 0x3900_0000);
const LDAR: Pattern = (0x3fff_fc00, 0x08df_fc00);
const LDAPR: Pattern = (0x3fff_fc00, 0x38bf_c000);
const STLR: Pattern = (0x3fff_fc00, 0x089f_fc00);
const CAS: Pattern = (0x3fa0_7c00, 0x08a0_7c00);
const LDADD: Pattern = (0x3f20_fc00, 0x3820_0000);
const SWP: Pattern = (0x3f20_fc00, 0x3820_8000);
const LDXR: Pattern = (0x3fff_7c00, 0x085f_7c00);
const STXR: Pattern = (0x3fe0_7c00, 0x0800_7c00);
const ADD: Pattern = (0x7fe0_fc00, 0x0b00_0000);
const CMP: Pattern = (0x7fe0_fc1f, 0x6b00_001f);
const BNE_FORWARD: Pattern = (0xff80_001f, 0x5400_0001);

/// The position of the flags N, Z, C and V in `pstate`.
const FLAGS_SHIFT: u32 = 28;
const ZERO: u64 = 4 << FLAGS_SHIFT;

#[derive(Clone, Copy)]
struct Instruction(u32);

impl Instruction {
    fn is(self, (mask, value): Pattern) -> bool {
        self.0 & mask == value
    }

    fn field(self, first: u32, bits: u32) -> u64 {
        (self.0 >> first & ((1 << bits) - 1)).into()
    }

    /// The numbers of the target, the base or first operand, and the other register.
    fn registers(self) -> [usize; 3] {
        [0, 5, 16].map(|first| self.field(first, 5) as usize)
    }
}

/// A naturally aligned part of one of the semaphore's words.
struct Place<'a> {
    word: &'a AtomicU64,
    shift: u64,
    mask: u64,
}

impl Place<'_> {
    /// Atomically stores what `change` returns, if anything. Returns the old value.
    fn update(&self, change: impl Fn(u64) -> Option<u64>) -> u64 {
        let Self { word, shift, mask } = *self;
        let merge = |old: u64| Some(old & !(mask << shift) | (change(old >> shift & mask)? & mask) << shift);
        let (Ok(old) | Err(old)) = word.try_update(SeqCst, SeqCst, merge);
        old >> shift & mask
    }
}

pub(crate) struct Interpreter<'a> {
    pub registers: Registers,
    pub semaphore: &'a Semaphore,
    /// The semaphore's address in the guest.
    pub address: u64,
}

impl<'a> Interpreter<'a> {
    /// Executes one access in `code`, which the guest has at address `start`. Returns the new registers, or `None` if the
    /// access is not supported.
    pub fn run(mut self, code: &[u8], start: u64) -> Option<Registers> {
        let (words, _) = code
            .get(self.registers.pc.wrapping_sub(start) as usize..)?
            .as_chunks();
        let mut instructions = words.iter().map(|word| Instruction(u32::from_le_bytes(*word)));

        let first = instructions.next()?;
        let count = match first.is(LDXR) {
            true => self.exclusive(first, instructions)?,
            false => self.access(first).map(|()| 1)?,
        };
        Some(self.registers.at(self.registers.pc.wrapping_add(4 * count)))
    }

    fn access(&mut self, instruction: Instruction) -> Option<()> {
        let ([target, _, other], place) = (instruction.registers(), self.place(instruction)?);
        let (value, operand) = (self.get(target), self.get(other) & place.mask);

        if instruction.is(LDR) || instruction.is(LDAR) || instruction.is(LDAPR) {
            self.set(target, place.update(|_| None));
        } else if instruction.is(STR) || instruction.is(STLR) {
            place.update(|_| Some(value));
        } else if instruction.is(CAS) {
            self.set(other, place.update(|old| (old == operand).then_some(value)));
        } else if instruction.is(LDADD) {
            self.set(target, place.update(|old| Some(old.wrapping_add(operand))));
        } else if instruction.is(SWP) {
            self.set(target, place.update(|_| Some(operand)));
        } else {
            return None;
        }
        Some(())
    }

    /// Runs from an exclusive load to its store, or to a branch around that. The guest cannot continue in between, where its
    /// store would always fail. Returns the distance in instructions.
    fn exclusive(&mut self, load: Instruction, rest: impl Iterator<Item = Instruction>) -> Option<u64> {
        let loaded = self.place(load)?.update(|_| None);
        self.set(load.registers()[0], loaded);

        for (index, instruction) in (1..).zip(rest) {
            let [target, first, other] = instruction.registers();
            // Arithmetic on the upper halves gives the flags of a 32-bit operation.
            let unused = 32 * (1 - instruction.field(31, 1));
            let (left, right) = (self.get(first) << unused, self.get(other) << unused);

            if instruction.is(STXR) {
                let value = self.get(target);
                let old = self
                    .place(instruction)?
                    .update(|old| (old == loaded).then_some(value));
                self.set(other, (old != loaded).into());
                return Some(index + 1);
            } else if instruction.is(ADD) {
                self.set(target, left.wrapping_add(right) >> unused);
            } else if instruction.is(CMP) {
                self.compare(left, right);
            } else if !instruction.is(BNE_FORWARD) {
                return None;
            } else if self.registers.pstate & ZERO == 0 {
                return Some(index + instruction.field(5, 18));
            }
        }
        None
    }

    fn compare(&mut self, left: u64, right: u64) {
        let (difference, overflows) = (left as i64).overflowing_sub(right as i64);
        let flags = [difference < 0, difference == 0, left >= right, overflows];
        let flags = flags.into_iter().fold(0, |all, flag| all << 1 | u64::from(flag));
        self.registers.pstate = self.registers.pstate & !(15 << FLAGS_SHIFT) | flags << FLAGS_SHIFT;
    }

    fn place(&self, instruction: Instruction) -> Option<Place<'a>> {
        let bytes = 1u64 << instruction.field(30, 2);
        let mut offset = self
            .registers
            .x
            .get(instruction.registers()[1])?
            .wrapping_sub(self.address);
        if instruction.is(LDR) || instruction.is(STR) {
            offset = offset.wrapping_add(bytes * instruction.field(10, 12));
        }

        let word = self.semaphore.words().get(offset as usize / 8)?;
        offset.is_multiple_of(bytes).then_some(Place {
            word,
            shift: offset % 8 * 8,
            mask: u64::MAX >> (64 - 8 * bytes),
        })
    }

    /// Register 31 is always zero.
    fn get(&self, number: usize) -> u64 {
        self.registers.x.get(number).copied().unwrap_or(0)
    }

    fn set(&mut self, number: usize, value: u64) {
        if let Some(register) = self.registers.x.get_mut(number) {
            *register = value;
        }
    }
}

#[cfg(test)]
mod tests {
    use zerocopy::IntoBytes;

    use super::super::test_semaphore;
    use super::*;

    /// Runs `code` with 7 in `x0` and `x16`, 9 in `x1`, and `x2` pointing to `word`. Returns `pc`, `x0` and the new word.
    fn run(code: &[u32], word: u64) -> Option<[u64; 3]> {
        let (mut registers, semaphore) = (Registers::default(), &test_semaphore());
        (registers.x[0], registers.x[1], registers.x[16]) = (7, 9, 7);
        semaphore.words()[0].store(word, SeqCst);

        let after = Interpreter {
            registers,
            semaphore,
            address: 0,
        }
        .run(code.as_bytes(), 0);
        let new = semaphore.words()[0].load(SeqCst);
        assert!(after.is_some() || new == word, "{code:x?}");
        after.map(|after| [after.pc, after.x[0], new])
    }

    #[test]
    fn accesses_have_their_native_effect() {
        // ldr w0, [x2, #4]
        assert_eq!(run(&[0xb940_0440], 3 << 32), Some([4, 3, 3 << 32]));
        // casa w0, w1, [x2]
        assert_eq!(run(&[0x88e0_7c41], 1 << 32 | 7), Some([4, 7, 1 << 32 | 9]));
        assert_eq!(run(&[0x88e0_7c41], 6), Some([4, 6, 6]));
        // ldadd x1, x0, [x2]
        assert_eq!(run(&[0xf821_0040], 1), Some([4, 1, 10]));
    }

    #[test]
    fn an_exclusive_pair_is_one_access() {
        // ldaxr x0, [x2]; cmp x0, x16; b.ne .+12; stlxr w17, x1, [x2]
        let swap = [0xc85f_fc40, 0xeb10_001f, 0x5400_0061, 0xc811_fc41];
        assert_eq!(run(&swap, 7), Some([16, 7, 9]));
        assert_eq!(run(&swap, 6), Some([20, 6, 6]));
        assert_eq!(run(&swap[..3], 7), None);
        // ldxr x0, [x2]; add x17, x0, x16; stxr w15, x17, [x2]
        assert_eq!(run(&[0xc85f_7c40, 0x8b10_0011, 0xc80f_7c51], 1), Some([12, 1, 8]));
    }

    #[test]
    fn an_unsupported_access_changes_nothing() {
        let mut random = fastrand::Rng::with_seed(1);
        let patterns = [LDR, STR, CAS, LDADD, LDXR, STXR, ADD, CMP, BNE_FORWARD, (0, 0)];
        let refused = (0..5000).filter(|_| {
            let code = [(); 4].map(|()| {
                let (mask, value) = random.choice(patterns).unwrap();
                random.u32(..) & !mask | value
            });
            run(&code, random.u64(..)).is_none()
        });
        assert!((1..5000).contains(&refused.count()));
    }
}
