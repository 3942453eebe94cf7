//! Redirects a migrated process's vDSO calls to its new kernel.
//!
//! A program keeps pointers into the vDSO that it started with, so that vDSO stays in place as ordinary
//! memory. The first migration patches each function that reads kernel data to jump to a trampoline, which
//! leads to the current kernel's vDSO. The trampolines are in [a page that afield adds to the
//! process](crate::origin), and later migrations update them there. Other functions (SGX, robust futexes)
//! keep their code, even if the new kernel lacks them.
//!
//! A signal handler or system call may still return into the vDSO of the machine that the process has just
//! left. Each migration therefore copies that vDSO's code too. Its data pages are left zeroed, which makes
//! the code fall back to system calls. Coarse clocks have no such fallback, so a migration waits for a handler
//! that may have interrupted reading one.

use std::ops::Range;

use afield_linux::arch::{Call, nr, page_bytes};
use afield_linux::memory::{self, Span};
use object::read::elf::{FileHeader, Sym};
use object::{LittleEndian, elf};
use zerocopy::IntoBytes;

use crate::arch::{self, TRAMPOLINE_BYTES, VDSO_CALLS};
use crate::cpu_clocks::{self, ClockOffsets};
use crate::error::{Error, Refusal, Step};
use crate::image::Image;
use crate::origin;
use crate::restore::Restore;

const STEP: &str = "connecting the vDSO";

/// Maximum number of symbols read from a vDSO, which bounds the work for a corrupt one from a peer. A real
/// vDSO has a few dozen.
const SYMBOLS_MAX: usize = 1024;

/// Names and byte ranges of the functions that a vDSO exports.
fn functions(vdso: &[u8]) -> Option<impl Iterator<Item = (&str, Range<u64>)>> {
    let header = elf::FileHeader64::<LittleEndian>::parse(vdso).ok()?;
    let endian = header.endian().ok()?;
    let sections = header.sections(endian, vdso).ok()?;
    let table = sections.symbols(endian, vdso, elf::SHT_DYNSYM).ok()?;
    let symbols = table.symbols().iter().take(SYMBOLS_MAX);
    Some(symbols.filter_map(move |symbol| {
        let name = str::from_utf8(table.symbol_name(endian, symbol).ok()?).ok()?;
        let is_function = symbol.st_type() == elf::STT_FUNC && !symbol.is_undefined(endian);
        let start = symbol.st_value(endian);
        is_function.then_some((name, start..start.saturating_add(symbol.st_size(endian))))
    }))
}

/// The byte range of a function in a vDSO.
fn function(vdso: &[u8], name: &str) -> Option<Range<u64>> {
    let found = functions(vdso)?.find(|(other, _)| other.trim_start_matches(arch::VDSO_PREFIX) == name);
    found.map(|(_, range)| range)
}

/// Patches `vdso`, a copy of another kernel's vDSO, so that its functions call this kernel's instead. Each
/// patched function jumps through a trampoline in the page below the copy.
fn redirect(vdso: &mut [u8]) -> Option<()> {
    functions(vdso)?.next()?;
    for (index, (name, _)) in VDSO_CALLS.iter().enumerate() {
        let Some(Range { start: offset, .. }) = function(vdso, name) else {
            continue;
        };
        let trampoline = match index {
            0 => cpu_clocks::CODE,
            _ => origin::TRAMPOLINES + (index * TRAMPOLINE_BYTES) as u64,
        };
        let jump = arch::jump(offset.checked_add(page_bytes())?, trampoline);
        vdso.get_mut(offset as usize..)?
            .get_mut(..jump.len())?
            .copy_from_slice(&jump);
    }
    Some(())
}

impl Image {
    /// Returns whether migrating now would break a vDSO call that a signal handler has interrupted.
    /// `return_addresses` are the addresses at which the process's handlers may return.
    pub(crate) fn breaks_vdso_return(&self, vdso_start: u64, return_addresses: &[u64]) -> bool {
        let breaks = |offset: u64| {
            let called = VDSO_CALLS.iter().find_map(|&(name, _)| {
                let code = function(&self.vdso, name).filter(|code| code.contains(&offset))?;
                Some((name, (offset - code.start) as usize))
            });
            match called {
                // The first move overwrites these bytes with a jump.
                Some((_, at)) if self.origin.page.is_none() && at < arch::jump(0, 0).len() => at != 0,
                Some(("gettimeofday" | "getcpu" | "getrandom", _)) => false,
                Some(("time", _)) => true,
                _ => !arch::is_at_precise_clock(&self.vdso, offset as usize),
            }
        };

        let offsets = return_addresses
            .iter()
            .map(|address| address.wrapping_sub(vdso_start));
        offsets
            .filter(|&offset| offset < self.vdso.len() as u64)
            .any(breaks)
    }
}

impl Restore {
    /// Maps memory for a copy of the source machine's vDSO. Does nothing if this kernel's vDSO is identical
    /// and is used instead.
    pub(super) fn map_foreign_vdso(&mut self) -> Result<(), Error> {
        let Some((area, _)) = self.layout.foreign else {
            return Ok(());
        };
        let access = match self.layout.may_add_code {
            true => libc::PROT_READ | libc::PROT_WRITE,
            false => libc::PROT_READ | libc::PROT_EXEC,
        } as u64;
        let kind = (libc::MAP_PRIVATE | libc::MAP_ANONYMOUS | libc::MAP_FIXED_NOREPLACE) as u64;
        let call = Call::new(nr::MMAP, [area.start, area.length(), access, kind, u64::MAX, 0]);
        self.injector.call_checked(&self.caller, STEP, call)?;
        Ok(())
    }

    /// Copies the source machine's vDSO into the restored process, if the process needs it. The first time
    /// that a program gets such a copy, the copy's functions are patched to call the running kernel's vDSO.
    ///
    /// May be called before the rest of the process's memory is restored.
    pub(super) fn connect_vdso(&mut self) -> Result<(), Error> {
        let mut origin = self.image.origin;
        if let Some((area, address)) = self.layout.foreign {
            let mut code = self.image.vdso.clone();
            if origin.page.is_some() {
                // Without a free slot the copy stays for good.
                if let Some(slot) = origin.retired_vdsos.iter_mut().find(|slot| slot.is_none()) {
                    *slot = Some(area);
                }
            } else {
                redirect(&mut code)
                    .filter(|()| area.start < address)
                    .ok_or(Refusal::Vdso)?;
                *origin::vdso_entry(&mut self.image.memory.auxiliary).ok_or(Refusal::Vdso)? =
                    address.to_ne_bytes();
                origin.page = Some(address - page_bytes());
            }
            self.write_code(area, &[(address, &code)])?;
        }
        self.image.origin = origin;
        Ok(())
    }

    /// Fills in the [page that migration adds to a process](crate::origin), if there is one. The page holds
    /// vDSO trampolines, a description of the program's original CPU, and CPU-time clock offsets.
    ///
    /// The offsets are keyed by thread ID, so the restored threads must already have their final IDs.
    pub(super) fn write_origin_page(&mut self) -> Result<(), Error> {
        let origin = self.image.origin;
        let Some(start) = origin.page else {
            return Ok(());
        };
        let page = Span {
            start,
            end: start
                .checked_add(page_bytes())
                .ok_or(Error::Malformed("origin page"))?,
        };

        let vdso = self.layout.vdso;
        let mut code = vec![0; vdso.length() as usize];
        memory::read(self.leader.outer, vdso.start, &mut code).step(STEP)?;

        let mut trampolines = Vec::new();
        for (name, number) in VDSO_CALLS {
            let address = start + origin::TRAMPOLINES + trampolines.len() as u64;
            let target = function(&code, name).map(|range| vdso.start + range.start);
            trampolines.extend(arch::trampoline(address, target, number));
        }

        let leader = self.caller;
        let process_ns = self.read_clock(&leader, libc::CLOCK_PROCESS_CPUTIME_ID)?;
        let leader_ns = self.read_clock(&leader, libc::CLOCK_THREAD_CPUTIME_ID)?;
        let offsets = ClockOffsets::new(&self.image, process_ns, leader_ns);

        self.write_code(
            page,
            &[
                (start + cpu_clocks::TABLE, offsets.as_bytes()),
                (start + cpu_clocks::CODE, &arch::CPU_CLOCK_CODE),
                (start + origin::RECORD, &origin.encode()),
                (start + origin::SPIN, &arch::jump(0, 0)),
                (start + origin::TRAMPOLINES, &trampolines),
            ],
        )
    }

    /// Writes each of `parts` at its address in `area`, and leaves `area` executable.
    fn write_code(&mut self, area: Span, parts: &[(u64, &[u8])]) -> Result<(), Error> {
        // Writing to protected pages is the last resort, because hardened kernels forbid it.
        if self.layout.may_add_code {
            self.protect(area, libc::PROT_WRITE)?;
        }
        for &(start, bytes) in parts {
            let end = start.saturating_add(bytes.len() as u64);
            self.filler().write(&[Span { start, end }], bytes).step(STEP)?;
        }
        self.protect(area, libc::PROT_EXEC)
    }

    fn protect(&mut self, span: Span, access: i32) -> Result<(), Error> {
        let call = Call::new(
            nr::MPROTECT,
            [span.start, span.length(), (libc::PROT_READ | access) as u64],
        );
        self.injector.call_checked(&self.caller, STEP, call)?;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::maps;

    /// A corrupt vDSO must not cause a panic, since images come from other machines.
    #[test]
    fn a_damaged_vdso_is_refused_or_redirected() {
        let own = afield_linux::Pid::current();
        let span = maps::vdso_of(own).unwrap().expect("a vDSO");
        let mut intact = vec![0; span.length() as usize];
        memory::read(own, span.start, &mut intact).unwrap();
        let refused = (0..intact.len()).filter(|&at| {
            let mut damaged = intact.clone();
            damaged[at] = !damaged[at];
            redirect(&mut damaged).is_none()
        });
        assert!((1..intact.len() / 8).contains(&refused.count()));
    }
}
