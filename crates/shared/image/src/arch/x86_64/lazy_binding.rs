//! Adapts glibc's dynamic linker to a CPU with other registers.
//!
//! While it resolves a symbol or a TLS descriptor, the linker saves the vector registers on the stack. It computes
//! the size of that buffer once, at startup, so a CPU with more registers would overflow it. The variable with
//! the size has no symbol and no fixed offset, but the code that uses it has not changed since glibc 2.26:
//!
//! ```text
//! sub    SIZE(%rip), %rsp
//! mov    $COMPONENTS, %eax
//! xor    %edx, %edx
//! xsavec 0x40(%rsp)          # or xsave
//! call   ...
//! xrstor 0x40(%rsp)
//! mov    %rbx, %rsp
//! ```
//!
//! Earlier versions save a fixed set of registers, and musl does not bind lazily.
//!
//! This has been run on a simulated first CPU with glibc 2.17, 2.28, 2.36 and 2.39.

use std::fs::File;
use std::io;
use std::ops::{Range, RangeInclusive};
use std::os::unix::fs::FileExt;

use afield_linux::Pid;

use super::state::component_range;
use super::{Registers, local_cpu};
use crate::error::{Error, Refusal, Step};
use crate::image::Image;

const STEP: &str = "adapting the dynamic linker to this CPU";

const SUBTRACT: &[u8] = b"\x48\x2b\x25";
const SAVES: [&[u8]; 2] = [b"\x0f\xae\x64\x24\x40", b"\x0f\xc7\x64\x24\x40"];
const RESTORE: &[u8] = b"\x0f\xae\x6c\x24\x40";
/// Upper bound on the length of the code from `sub` to `xsave`.
const PROLOGUE_BYTES_MAX: usize = 256;

/// Place of the XSAVE header in a buffer. Everything that the prologue stores lies before its end.
const HEADER: Range<usize> = 0x240..0x280;
const ALIGNMENT: usize = 64;
/// Room for general registers below and above the XSAVE area, and for padding between compacted components.
const MARGIN_BYTES: usize = 3 * ALIGNMENT;
/// The bit of `XCOMP_BV` that selects the compacted format.
const COMPACTED: u64 = 1 << 63;

const CHUNK_BYTES: usize = 256 << 10;
/// Bounds the search in a forged image.
const CODE_BYTES_MAX: u64 = 1 << 30;
/// How far above a stack pointer to look for a buffer that is in use.
const STACK_SEARCH_BYTES: usize = 8 << 10;

/// Code that allocates a buffer and saves registers in it.
#[derive(Debug, PartialEq, Eq)]
struct Prologue {
    size_address: u64,
    components: u32,
    /// The instruction pointers at which the buffer is allocated but not yet filled.
    unfilled: RangeInclusive<u64>,
}

impl Prologue {
    /// Recognizes a prologue at the start of `code`, which is mapped at `address`.
    fn parse(code: &[u8], address: u64) -> Option<Self> {
        let (distance, rest) = code.strip_prefix(SUBTRACT)?.split_first_chunk()?;
        let next = address + (code.len() - rest.len()) as u64;
        let save = rest
            .windows(5)
            .take(PROLOGUE_BYTES_MAX)
            .position(|bytes| SAVES.contains(&bytes))?;
        let components = rest[..save].windows(7).find_map(|bytes| match bytes {
            [0xb8, mask @ .., 0x31, 0xd2] => mask.first_chunk().copied(),
            _ => None,
        })?;

        Some(Self {
            size_address: next.checked_add_signed(i32::from_le_bytes(*distance).into())?,
            components: u32::from_le_bytes(components),
            unfilled: next..=next + save as u64,
        })
    }

    /// Makes this code's buffers large enough for the local CPU, in both XSAVE formats.
    fn enlarge(&self, memory: &File, image: &mut Image) -> io::Result<()> {
        let saved = (2..32).filter(|number| self.components & 1 << number != 0);
        let end = saved.map(|number| component_range(number).end).max().unwrap_or(0);
        let needed = (end + MARGIN_BYTES).next_multiple_of(ALIGNMENT) as u64;

        // The size is zero until the linker has examined a CPU.
        let size = u64::from_le_bytes(read(memory, self.size_address)?);
        if (HEADER.end as u64..needed).contains(&size) {
            memory.write_all_at(&needed.to_le_bytes(), self.size_address)?;
        }

        for registers in image.threads.iter_mut().map(|thread| &mut thread.registers) {
            if self.unfilled.contains(&registers.rip) {
                let stored: [u8; HEADER.end] = read(memory, registers.rsp)?;
                registers.rsp = registers.rsp.saturating_sub(needed);
                memory.write_all_at(&stored, registers.rsp)?;
            }
        }
        Ok(())
    }
}

/// Adapts the process `tid`, which already has the memory of `image`, to the local CPU.
pub(crate) fn adapt_program(tid: Pid, image: &mut Image) -> Result<(), Error> {
    let has_only_run_here = image.origin.cpu == local_cpu() && image.origin.page.is_none();
    let Some(linker) = linker_code(image).filter(|_| !has_only_run_here) else {
        return Ok(());
    };
    let memory = File::options()
        .read(true)
        .write(true)
        .open(format!("/proc/{tid}/mem"))
        .step(STEP)?;

    for thread in &image.threads {
        convert_filled_buffers(&memory, &thread.registers, &linker).step(STEP)?;
    }

    if local_cpu().adds_registers_to(&image.origin.cpu) {
        for prologue in find_prologues(&memory, linker)? {
            prologue.enlarge(&memory, image).step(STEP)?;
        }
    }
    Ok(())
}

/// Searches the linker's code. Refuses a linker that has an XSAVE area on the stack, but no known prologue.
fn find_prologues(memory: &File, linker: Range<u64>) -> Result<Vec<Prologue>, Error> {
    let (mut prologues, mut has_area) = (Vec::new(), false);
    for start in linker.clone().step_by(CHUNK_BYTES) {
        let mut code = vec![0; ((linker.end - start) as usize).min(CHUNK_BYTES + PROLOGUE_BYTES_MAX)];
        memory.read_exact_at(&mut code, start).step(STEP)?;
        for at in 0..code.len().min(CHUNK_BYTES) {
            prologues.extend(Prologue::parse(&code[at..], start + at as u64));
            // xrstor with any offset from %rsp
            has_area |= matches!(code[at..], [0x0f, 0xae, 0x2c | 0x6c | 0xac, 0x24, ..]);
        }
    }

    match has_area && prologues.is_empty() {
        true => Err(Refusal::DynamicLinker.into()),
        false => Ok(prologues),
    }
}

/// Returns the code of the ELF interpreter, or of a static program, which has its own linker for `dlopen`.
fn linker_code(image: &Image) -> Option<Range<u64>> {
    let mut entries = image.memory.auxiliary.as_chunks::<16>().0.iter();
    let base = entries.find_map(|entry| entry.strip_prefix(&libc::AT_BASE.to_ne_bytes())?.first_chunk())?;
    let base = match u64::from_ne_bytes(*base) {
        // glibc always registers a robust list. This spares reading all of a large Go program.
        0 if image.threads.first()?.robust_list.0 == 0 => return None,
        0 => image.memory.code.0,
        base => base,
    };

    let mut spans = image
        .mappings
        .iter()
        .filter(|mapping| mapping.span.end > base && mapping.protection & libc::PROT_EXEC as u32 != 0)
        .map(|mapping| mapping.span);
    let first = spans.next()?;
    let end = spans.fold(
        first.end,
        |end, span| if span.start == end { span.end } else { end },
    );
    Some(first.start..end.min(first.start.saturating_add(CODE_BYTES_MAX)))
}

/// Lets a thread that was stopped while binding a symbol restore its registers. `XRSTOR` faults if a compacted
/// buffer lists a component that the CPU lacks, even an unused one.
fn convert_filled_buffers(memory: &File, registers: &Registers, linker: &Range<u64>) -> io::Result<()> {
    let mut stack = [0; STACK_SEARCH_BYTES];
    // A thread that has overflowed its stack has nothing to read.
    let length = memory.read_at(&mut stack, registers.rsp).unwrap_or(0);
    let word = |at: usize| Some(u64::from_le_bytes(*stack.get(at..length)?.first_chunk()?));

    for buffer in (registers.rsp.wrapping_neg() as usize % ALIGNMENT..length).step_by(ALIGNMENT) {
        let header = buffer + HEADER.start;
        let resumes_at = buffer.checked_sub(8).map_or(Some(registers.rip), word);
        if let Some(address) = resumes_at.filter(|address| linker.contains(address))
            && let Some(format) = word(header).zip(word(header + 8)).and_then(local_format)
            && read::<32>(memory, address)?
                .windows(5)
                .any(|bytes| bytes == RESTORE)
        {
            memory.write_all_at(&format.to_le_bytes(), registers.rsp + header as u64 + 8)?;
        }
    }
    Ok(())
}

/// Given `XSTATE_BV` and `XCOMP_BV`, returns an `XCOMP_BV` with which the local CPU finds the same data.
fn local_format((in_use, format): (u64, u64)) -> Option<u64> {
    const X87: u64 = 1;
    const UP_TO_AVX: u64 = 0b111;
    /// MPX, AVX-512, AMX and APX.
    const EXTENSIONS: [u64; 4] = [1 << 3, 0b111 << 5, 0b11 << 17, 1 << 19];

    let whole: u64 = EXTENSIONS.into_iter().filter(|bits| format & bits == *bits).sum();
    let is_header = format | X87 == COMPACTED | UP_TO_AVX | whole;

    // Up to AVX, the standard format has the same layout.
    let cpu = local_cpu();
    let local = if cpu.features.has("xsavec") {
        format & (COMPACTED | cpu.components)
    } else {
        0
    };
    let dropped = format & !local & !UP_TO_AVX;
    (is_header && in_use.checked_shr(dropped.trailing_zeros()) == Some(0)).then_some(local)
}

fn read<const BYTES: usize>(memory: &File, address: u64) -> io::Result<[u8; BYTES]> {
    let mut bytes = [0; BYTES];
    memory.read_exact_at(&mut bytes, address).map(|()| bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unknown_linker_is_refused() {
        let memory = File::open("/proc/self/mem").unwrap();
        let search = |parts: &[&[u8]]| {
            let code = std::hint::black_box(parts.concat());
            let start = code.as_ptr() as u64;
            find_prologues(&memory, start..start + code.len() as u64).map(|found| found.len())
        };
        let middle = b"\0\0\0\0\xb8\xee\0\0\0\x31\xd2";

        assert!(matches!(search(&[SUBTRACT, middle, SAVES[0], RESTORE]), Ok(1)));
        assert!(matches!(search(&[SUBTRACT, middle]), Ok(0)));
        assert!(matches!(
            search(&[middle, SAVES[0], RESTORE]),
            Err(Error::Refused(Refusal::DynamicLinker))
        ));
    }

    #[test]
    fn only_a_complete_prologue_is_recognized() {
        let code = [
            SUBTRACT,
            b"\xf0\xff\xff\xff\x90\xb8\xee\0\x0e\0\x31\xd2\x90",
            SAVES[1],
        ]
        .concat();
        let expected = Prologue {
            size_address: 0xff7,
            components: 0xe00ee,
            unfilled: 0x1007..=0x1010,
        };
        assert_eq!(Prologue::parse(&code, 0x1000), Some(expected));

        afield_fuzz::run(&[code], |_, code| {
            if let Some(prologue) = Prologue::parse(code, 0) {
                assert!(SAVES.contains(&&code[*prologue.unfilled.end() as usize..][..5]));
            }
        });
    }
}
