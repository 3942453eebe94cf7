//! Walks a stopped thread's call stack, using the `.eh_frame` tables in its memory.
//!
//! Only the needed table entries are read, because a node may have to fetch each page from home.
//!
//! A finished handler may count as running if the stack cannot be unwound, as with generated code, Go, musl,
//! DWARF expressions, or `gcc -static` without `-Wl,--eh-frame-hdr`.

use afield_linux::arch::PAGE_BYTES_MIN;
use afield_linux::{Pid, memory};
use gimli::{BaseAddresses, CfaRule, EhFrame, RegisterRule, UnwindContext, UnwindSection, X86_64};
use object::read::elf::{FileHeader, ProgramHeader};
use object::{LittleEndian, elf};
use zerocopy::{FromBytes, IntoBytes};

use super::Registers;
use crate::image::Image;
use crate::maps::{Content, Mapping};

/// These limits bound the work for a corrupt program.
const ENTRY_BYTES_MAX: u32 = 16 << 10;
const SEGMENTS_MAX: usize = 16;

/// The version and pointer encodings with which linkers start `.eh_frame_hdr`. All values have four bytes.
const INDEX_FORMAT: u32 = u32::from_le_bytes([1, 0x1b, 0x03, 0x3b]);

/// The state of one function call.
struct Frame {
    /// An address within the instruction that the function is executing.
    position: u64,
    /// Register values by DWARF number, where known.
    registers: [Option<u64>; 17],
}

/// Returns a thread's stack pointer, and then that of each caller, in ascending order.
///
/// The walk ends early at a signal frame, and at code without a usable table, such as generated code.
pub(super) fn stack_pointers(tid: Pid, image: &Image, r: &Registers) -> impl Iterator<Item = u64> {
    let registers = [
        r.rax, r.rdx, r.rcx, r.rbx, r.rsi, r.rdi, r.rbp, r.rsp, r.r8, r.r9, r.r10, r.r11, r.r12, r.r13,
        r.r14, r.r15, r.rip,
    ];
    let mut frame = Frame {
        position: r.rip,
        registers: registers.map(Some),
    };

    // Older compilers describe no epilogues, so their tables are wrong between `pop %rbp` or `leave` and the
    // final `ret` or `jmp`.
    let code = read::<[u8; 2]>(tid, r.rip.wrapping_sub(1));
    let is_in_epilogue = matches!(code, Some([0x5d | 0xc9, 0xc3 | 0xe9 | 0xeb | 0xff]));

    let callers = std::iter::from_fn(move || {
        frame = frame.caller(tid, image).filter(|_| !is_in_epilogue)?;
        frame.register(X86_64::RSP)
    });
    std::iter::once(r.rsp).chain(callers)
}

impl Frame {
    fn register(&self, register: gimli::Register) -> Option<u64> {
        *self.registers.get(usize::from(register.0))?
    }

    fn caller(&self, tid: Pid, image: &Image) -> Option<Self> {
        let index = find_index(tid, elf_header(image, self.position)?)?;
        let rules = read_rules(tid, find_entry(tid, index, self.position)?, self.position)?;
        let &CfaRule::RegisterAndOffset { register, offset } = rules.cfa() else {
            return None;
        };
        let stack_pointer = self.register(register)?.checked_add_signed(offset)?;

        let mut registers = self.registers;
        registers[usize::from(X86_64::RA.0)] = None;
        registers[usize::from(X86_64::RSP.0)] = Some(stack_pointer);
        for &(register, ref rule) in rules.registers() {
            *registers.get_mut(usize::from(register.0))? = match *rule {
                RegisterRule::Offset(offset) => read(tid, stack_pointer.wrapping_add_signed(offset)),
                RegisterRule::SameValue => self.register(register),
                _ => None,
            };
        }

        // A return address can lie beyond the calling function, if the call is its last instruction.
        let position = registers[usize::from(X86_64::RA.0)]?.checked_sub(1)?;
        // Tables for assembly code are sometimes wrong.
        code_mapping(image, position)?;
        let caller = Self { position, registers };
        (caller.register(X86_64::RSP) > self.register(X86_64::RSP)).then_some(caller)
    }
}

fn read<T: FromBytes + IntoBytes>(tid: Pid, address: u64) -> Option<T> {
    let mut value = T::new_zeroed();
    memory::read(tid, address, value.as_mut_bytes()).ok()?;
    Some(value)
}

/// Returns the index of the executable mapping that contains `address`.
fn code_mapping(image: &Image, address: u64) -> Option<usize> {
    let index = image
        .mappings
        .partition_point(|mapping| mapping.span.end <= address);
    let mapping = image.mappings.get(index)?;
    (mapping.span.start <= address && mapping.protection & libc::PROT_EXEC as u32 != 0).then_some(index)
}

/// Returns the path of the mapped file.
fn path<'a>(image: &'a Image, mapping: &'a Mapping) -> Option<&'a [u8]> {
    match &mapping.content {
        Content::File { file, .. } => Some(&image.files.get(*file as usize)?.path),
        // Copies of deleted files are named after the original.
        Content::Anonymous { name } => name.as_deref().map(str::as_bytes),
        Content::Kernel { .. } => None,
    }
}

/// Returns the address of the ELF header of the file that contains the code at `position`.
fn elf_header(image: &Image, position: u64) -> Option<u64> {
    let index = code_mapping(image, position)?;
    let file = path(image, &image.mappings[index])?;
    let segments = image.mappings[..=index].iter().rev().take(SEGMENTS_MAX);
    let first = segments
        .take_while(|mapping| path(image, mapping) == Some(file))
        .last()?;
    Some(first.span.start)
}

/// Returns the address of `.eh_frame_hdr` in the ELF file that is loaded at `start`.
fn find_index(tid: Pid, start: u64) -> Option<u64> {
    let page: [u8; PAGE_BYTES_MIN as usize] = read(tid, start)?;
    let header = elf::FileHeader64::<LittleEndian>::parse(&page[..]).ok()?;
    let segments = header.program_headers(LittleEndian, &page[..]).ok()?;
    let address = |kind| {
        let segment = segments
            .iter()
            .find(|segment| segment.p_type(LittleEndian) == kind)?;
        Some(segment.p_vaddr(LittleEndian))
    };
    start.checked_add(address(elf::PT_GNU_EH_FRAME)?.checked_sub(address(elf::PT_LOAD)?)?)
}

/// Returns the address of the frame description entry (FDE) for the last function that starts at or before
/// `position`.
fn find_entry(tid: Pid, index: u64, position: u64) -> Option<u64> {
    let [INDEX_FORMAT, _, count] = read::<[u32; 3]>(tid, index)? else {
        return None;
    };
    let (mut low, mut high, mut found) = (0, u64::from(count), None);
    while low < high {
        let middle = low.midpoint(high);
        let offsets: [i32; 2] = read(tid, index + 12 + 8 * middle)?;
        let [function, entry] = offsets.map(|offset| index.wrapping_add_signed(offset.into()));
        match function <= position {
            true => (low, found) = (middle + 1, Some(entry)),
            false => high = middle,
        }
    }
    found
}

/// Reads an `.eh_frame` entry, including its length field.
fn read_entry(tid: Pid, address: u64) -> Option<Vec<u8>> {
    let length = read::<u32>(tid, address).filter(|&length| length <= ENTRY_BYTES_MAX)?;
    let mut entry = vec![0; 4 + length as usize];
    memory::read(tid, address, &mut entry).ok()?;
    Some(entry)
}

/// Evaluates the FDE at `address`, to find where the caller's registers are when the code is at `position`.
fn read_rules(tid: Pid, address: u64, position: u64) -> Option<gimli::UnwindTableRow<usize>> {
    // gimli needs a whole section, so build one from the FDE and its common information entry (CIE).
    let mut entry = read_entry(tid, address)?;
    let cie_distance = entry.get_mut(4..)?.first_chunk_mut()?;
    let mut bytes = read_entry(
        tid,
        (address + 4).checked_sub(u32::from_le_bytes(*cie_distance).into())?,
    )?;
    let offset = bytes.len();
    *cie_distance = (offset as u32 + 4).to_le_bytes();
    bytes.extend(entry);

    let section = EhFrame::new(&bytes, gimli::LittleEndian);
    let bases = BaseAddresses::default().set_eh_frame(address.checked_sub(offset as u64)?);
    let entry = section.fde_from_offset(&bases, offset.into(), EhFrame::cie_from_offset);
    let entry = entry.ok().filter(|entry| !entry.is_signal_trampoline())?;
    let mut context = UnwindContext::new();
    let rules = entry.unwind_info_for_address(&section, &bases, &mut context, position);
    rules.ok().cloned()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The tables are in a guest's memory, so they may contain anything.
    #[test]
    fn damaged_tables_cause_no_panic() {
        // An index with one function of 16 bytes at offset 256, its CIE and its FDE.
        let mut intact = [INDEX_FORMAT, 0, 1, 256, 44, 20, 0].as_bytes().to_vec();
        intact.extend(b"\x01zR\0\x01\x78\x10\x01\x1b\x0c\x07\x08\x90\x01\0\0");
        intact.extend([16u32, 28, 256 - 52, 16].as_bytes());
        // The function's first instruction pushes a register.
        intact.extend(b"\0\x41\x0e\x10");
        let frame_bytes = |tables: &[u8], offset: u64| {
            let (tid, index) = (Pid::current(), tables.as_ptr() as u64);
            match read_rules(tid, find_entry(tid, index, index + offset)?, index + offset)?.cfa() {
                &CfaRule::RegisterAndOffset { offset, .. } => Some(offset),
                _ => None,
            }
        };
        assert_eq!(
            [255, 256, 257, 271, 272].map(|offset| frame_bytes(&intact, offset)),
            [None, Some(8), Some(16), Some(16), None]
        );
        for at in 0..intact.len() {
            for byte in (0..=u8::MAX).filter(|&byte| byte != intact[at]) {
                let mut damaged = intact.clone();
                damaged[at] = byte;
                assert!(frame_bytes(&damaged, 257).is_none() || at >= size_of_val(&INDEX_FORMAT));
            }
        }
    }
}
