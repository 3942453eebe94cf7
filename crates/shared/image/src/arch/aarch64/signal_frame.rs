//! Detects threads that are running a signal handler, and so may be unsafe to migrate.
//!
//! A signal frame has a record for each extension of its CPU, and `rt_sigreturn` rejects those that the machine lacks. The
//! handler returns through the vDSO of the machine on which it began.
//!
//! A finished handler's frame may survive in an uninitialized buffer. The kernel links each frame into the chain of frame
//! pointers, so one that the chain skips has finished.

use std::io;
use std::ops::Range;

use afield_linux::arch::cpu::{Cpu, Features};
use afield_linux::{Pid, memory};

use super::has_loaded_target;
use crate::arch::local_cpu;
use crate::arch::stacks::search_end;
use crate::image::{Image, Thread};

/// Bounds the results for forged stacks.
const FRAMES_MAX: usize = 1 << 18;

// Offsets in `struct rt_sigframe`.
const ALTERNATE_STACK: (u64, u64) = (144, 160);
const GENERAL_REGISTERS: u64 = 312;
const FPSIMD_RECORD: u64 = 592;
const OTHER_RECORDS: u64 = 1120;
const FRAME_BYTES: u64 = 4688;

const FPSIMD_HEADER: u64 = 528 << 32 | 0x4650_8001;
const ESR_MAGIC: u32 = 0x4553_5201;
const SVE_MAGIC: u32 = 0x5356_4501;
const ZA_MAGIC: u32 = 0x5436_6345;
const ZT_MAGIC: u32 = 0x5a54_4e01;
const TPIDR2_MAGIC: u32 = 0x5450_4902;
const FPMR_MAGIC: u32 = 0x4650_4d52;
const POE_MAGIC: u32 = 0x504f_4530;
const EXTRA_MAGIC: u32 = 0x4558_5401;

/// The size of a record that has no vectors.
const SHORT_RECORD_BYTES: u64 = 16;

/// A signal frame with records that not every machine accepts.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct SignalFrame {
    features: Features,
    /// The SVE vector length, or 0.
    vector_bytes: u16,
    /// The address of those records, if they hold no data.
    optional_records: Option<u64>,
}

impl SignalFrame {
    fn is_accepted_by(&self, target: &Cpu) -> bool {
        (self.features - target.features).is_empty()
            && (self.vector_bytes == 0 || target.has_vector_length(self.vector_bytes))
    }

    /// Returns whether the handler can return on `target`, after [`SignalFrame::adapt`].
    pub(crate) fn suits(&self, target: &Cpu) -> bool {
        self.optional_records.is_some() || self.is_accepted_by(target)
    }

    /// Keeps this machine's kernel from rejecting the frame in the restored process `tid`.
    pub(crate) fn adapt(&self, tid: Pid) -> io::Result<()> {
        match self.optional_records {
            // SME's records also depend on the kernel's version.
            Some(address) if self.features.has("sme") || !self.is_accepted_by(&local_cpu()) => {
                memory::write(tid, address, &[0; 8])
            }
            _ => Ok(()),
        }
    }
}

/// A copy of the used part of a stack.
struct Stack {
    start: u64,
    bytes: Vec<u8>,
}

impl Stack {
    fn read(tid: Pid, image: &Image, thread: &Thread, pointer: u64) -> Option<Self> {
        let start = pointer & !15;
        let mut bytes = vec![0; (search_end(&image.mappings, thread, start) - start) as usize];
        let length = memory::read_some(tid, start, &mut bytes).ok()?;
        bytes.truncate(length);
        Some(Self { start, bytes })
    }

    fn addresses(&self) -> Range<u64> {
        self.start..self.start + self.bytes.len() as u64
    }

    fn word(&self, address: u64) -> Option<u64> {
        let rest = self.bytes.get(address.checked_sub(self.start)? as usize..)?;
        rest.first_chunk().copied().map(u64::from_le_bytes)
    }

    /// Parses the frame at `address`, if there is one. Also returns its end, where the kernel puts its link of the chain.
    fn frame(&self, address: u64, uses_keys: bool) -> Option<(SignalFrame, u64)> {
        self.word(address + FPSIMD_RECORD)
            .filter(|header| *header == FPSIMD_HEADER)?;
        let (mut at, mut end) = (address + OTHER_RECORDS, address + FRAME_BYTES);
        let mut frame = SignalFrame {
            optional_records: Some(at),
            ..SignalFrame::default()
        };

        // There are fewer kinds of record.
        for _ in 0..16 {
            let (header, value) = (self.word(at)?, self.word(at + 8)?);
            let mut size = header >> 32;
            let (feature, has_data) = match header as u32 {
                0 => return (size == 0).then_some((frame, end)),
                ESR_MAGIC => ("", false),
                // With SME alone, the record has no length, or the flag for streaming mode.
                SVE_MAGIC if value as u16 == 0 || value & 1 << 16 != 0 => ("sme", size > SHORT_RECORD_BYTES),
                SVE_MAGIC => {
                    frame.vector_bytes = value as u16;
                    ("sve", size > SHORT_RECORD_BYTES)
                }
                ZA_MAGIC | ZT_MAGIC => ("sme", size > SHORT_RECORD_BYTES),
                TPIDR2_MAGIC => ("sme", value != 0),
                FPMR_MAGIC => ("fpmr", value != 0),
                POE_MAGIC => ("poe", uses_keys),
                // More records follow the terminator.
                EXTRA_MAGIC => {
                    size += SHORT_RECORD_BYTES;
                    end = end.max(at + size + u64::from(self.word(at + 16)? as u32));
                    ("", false)
                }
                // A newer kernel's record, or the remains of a frame.
                _ => {
                    return Some((
                        SignalFrame {
                            optional_records: None,
                            ..frame
                        },
                        end,
                    ));
                }
            };

            frame.features = frame.features | Features::named(&[feature]);
            frame.optional_records.take_if(|_| has_data);
            at += size;
        }
        None
    }
}

/// The frames of a process's signal handlers that may be running.
#[derive(Default)]
pub(crate) struct SignalFrames {
    frames: Vec<SignalFrame>,
    return_addresses: Vec<u64>,
}

impl SignalFrames {
    /// Finds the signal frames on the stacks of a stopped process. For a thread on its alternate signal stack,
    /// also searches the stack of the interrupted code.
    pub(crate) fn find(tid: Pid, image: &Image, _: &Range<u64>) -> Self {
        let mut found = Self::default();
        for thread in &image.threads {
            found.add_restorers(image, &thread.registers.x);

            let mut search =
                |(pointer, link)| found.search(image, &Stack::read(tid, image, thread, pointer)?, link);
            if let Some(interrupted) = search((thread.registers.sp, thread.registers.x[29])) {
                search(interrupted);
            }
        }
        found
    }

    /// Adds those of `words` through which a handler may return to the vDSO of an earlier machine.
    fn add_restorers(&mut self, image: &Image, words: &[u64]) {
        for copy in image.origin.retired_vdsos.iter().flatten() {
            let mut addresses = words.iter().copied().map(without_signature);
            self.return_addresses
                .extend(addresses.find(|address| (copy.start..copy.end).contains(address)));
        }
    }

    /// Searches a stack whose frame pointer is `link`. If a signal has switched to it, returns the earlier `sp` and `x29`.
    fn search(&mut self, image: &Image, stack: &Stack, link: u64) -> Option<(u64, u64)> {
        let words: Vec<u64> = stack
            .addresses()
            .step_by(8)
            .filter_map(|at| stack.word(at))
            .collect();
        self.add_restorers(image, &words);

        // Code without frame pointers may have anything in `x29`.
        let is_link = |link: &u64| {
            stack
                .word(link.wrapping_add(8))
                .is_some_and(|caller| is_code(image, without_signature(caller)))
        };
        let links = std::iter::successors(Some(link), |link| stack.word(*link).filter(|next| next > link));
        let links: Vec<u64> = links.take_while(is_link).collect();

        let mut interrupted = None;
        let frames = stack
            .addresses()
            .step_by(16)
            .filter_map(|at| Some((at, stack.frame(at, image.keys > 1)?)));
        for (at, (frame, end)) in frames.take(FRAMES_MAX - self.frames.len()) {
            let (base, size) = (
                stack.word(at + ALTERNATE_STACK.0)?,
                stack.word(at + ALTERNATE_STACK.1)?,
            );
            let is_on_alternate_stack = at.wrapping_sub(base) < size;
            let has_finished = links
                .get(links.partition_point(|link| *link < at))
                .is_some_and(|link| *link != end);
            // The search can run into an idle alternate stack. Go allocates them among its other stacks.
            if has_finished || is_on_alternate_stack && stack.start < base {
                continue;
            }

            let register = |number: u64| stack.word(at + GENERAL_REGISTERS + 8 * number);
            let (sp, pc) = (register(31)?, register(32)?);
            self.frames.push(frame);
            self.return_addresses
                .push(if has_loaded_target(&image.origin, pc) {
                    register(16)?
                } else {
                    pc
                });
            if is_on_alternate_stack && sp.wrapping_sub(base) >= size {
                interrupted = Some((sp, register(29)?));
            }
        }
        interrupted
    }

    /// Returns every address at which a thread may resume when a signal handler returns.
    pub(crate) fn return_addresses(&self) -> impl Iterator<Item = u64> {
        self.return_addresses.iter().copied()
    }

    /// Returns the frames that not every machine accepts.
    pub(crate) fn cpu_specific(&self) -> impl Iterator<Item = SignalFrame> {
        self.frames
            .iter()
            .copied()
            .filter(|frame| !frame.features.is_empty())
    }
}

fn without_signature(pointer: u64) -> u64 {
    pointer & (local_cpu().address_end() - 1)
}

fn is_code(image: &Image, address: u64) -> bool {
    let index = image
        .mappings
        .partition_point(|mapping| mapping.span.end <= address);
    image.mappings.get(index).is_some_and(|mapping| {
        mapping.span.start <= address && mapping.protection & libc::PROT_EXEC as u32 != 0
    })
}

#[cfg(test)]
mod tests {
    use zerocopy::IntoBytes;

    use super::*;

    #[test]
    fn only_records_without_data_are_optional() {
        let with_sve = |size: u64| {
            let mut words = [0u64; 256];
            words[FPSIMD_RECORD as usize / 8] = FPSIMD_HEADER;
            words[OTHER_RECORDS as usize / 8..][..2]
                .copy_from_slice(&[size << 32 | u64::from(SVE_MAGIC), 16]);
            words.as_bytes().to_vec()
        };
        let parse = |bytes: &[u8]| {
            Stack {
                start: 0,
                bytes: bytes.to_vec(),
            }
            .frame(0, false)
        };

        let samples = [16, 576].map(with_sve);
        assert_eq!(
            samples
                .each_ref()
                .map(|bytes| parse(bytes).unwrap().0.suits(&Cpu::default())),
            [true, false]
        );
        afield_fuzz::run(&samples, |_, bytes| {
            assert!(parse(bytes).is_none_or(|(_, end)| end >= FRAME_BYTES));
        });
    }
}
