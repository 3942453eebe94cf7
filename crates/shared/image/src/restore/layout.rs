//! Clears the address space of the process being restored and moves its vDSO to the image's address.

use afield_linux::Pid;
use afield_linux::arch::{Call, RECORD_BYTES, nr, page_bytes};
use afield_linux::inject::{Caller, Injector};
use afield_linux::memory::{self, Span};

use crate::error::{Error, Refusal, Step};
use crate::image::Image;
use crate::maps::{self, Content, Mapping};
use crate::restore::SCRATCH_BYTES;

/// Maximum number of injected calls per batch.
const RECORDS: usize = 1024;
const RECORDS_BYTES: u64 = (RECORDS * RECORD_BYTES) as u64;

/// The address ranges that a restore sets up separately from a process's saved mappings. They hold working
/// memory for injected system calls, this kernel's vDSO, and possibly a copy of the source machine's vDSO.
#[derive(Debug, Clone, Copy)]
pub(super) struct Layout {
    /// Scratch memory for injected system calls: the code that runs a batch, its list of calls, and their
    /// buffers.
    pub(super) scratch: Span,
    /// Location of this kernel's vDSO.
    pub(super) vdso: Span,
    /// Where to place a copy of the source machine's vDSO, if one is needed. The `Span` covers the code and
    /// data pages, and the `u64` is the address of the code.
    pub(super) foreign: Option<(Span, u64)>,
    /// Whether the process can make existing memory executable. At home, `PR_SET_MDWE` may already forbid
    /// this during the restore.
    pub(super) may_add_code: bool,
}

impl Layout {
    pub(super) fn data(&self) -> u64 {
        self.scratch.start + page_bytes() + RECORDS_BYTES
    }
}

/// Returns the name and range of each kernel-provided mapping.
fn kernel_parts(mappings: &[Mapping]) -> Vec<(&str, Span)> {
    let mut parts = Vec::new();
    for mapping in mappings {
        if let Content::Kernel { name } = &mapping.content {
            parts.push((name.as_str(), mapping.span));
        }
    }
    parts
}

/// Finds an address range of `length` bytes that overlaps no mapping in either list of `spaces`.
fn find_free_range(length: u64, spaces: [&[Mapping]; 2]) -> Span {
    // Start above non-PIE executables and far below the kernel's mmap area.
    let mut free_range = Span {
        start: 0x2_0000_0000,
        end: 0x2_0000_0000 + length,
    };

    let mut taken: Vec<Span> = spaces.into_iter().flatten().map(|mapping| mapping.span).collect();
    taken.sort_unstable_by_key(|span| span.start);
    for span in taken {
        // The gap keeps the kernel from merging copies of the vDSO with their neighbours.
        let end = span.end + page_bytes();
        if (Span { end, ..span }).overlaps(&free_range) {
            free_range = Span {
                start: end,
                end: end + length,
            };
        }
    }
    free_range
}

/// Returns whether a restored process needs a new [page of migration data](crate::origin) for its CPU
/// description or its clocks. The page records which CPU the program started on. It also holds offsets that
/// keep the CPU-time clocks from restarting at zero.
pub(super) fn needs_origin_page(image: &Image, may_add_code: bool) -> bool {
    // The clocks alone are no reason to fail a move.
    let continues_clocks = image.cpu_time_ns > 0
        && may_add_code
        && !image.denies_new_code()
        && crate::origin::vdso_entry(&mut image.memory.auxiliary.clone()).is_some();
    image.origin.page.is_none() && (continues_clocks || image.origin.cpu != crate::arch::local_cpu())
}

pub(super) fn clear(injector: &mut Injector, caller: &Caller, image: &Image) -> Result<Layout, Error> {
    let present = maps::read(caller.tid)?.mappings;
    let (ours, wanted) = (kernel_parts(&present), kernel_parts(&image.mappings));
    let extent = |parts: &[(&str, Span)]| Span {
        start: parts.first().map_or(0, |(_, span)| span.start),
        end: parts.last().map_or(0, |(_, span)| span.end),
    };
    let (from, to) = (extent(&ours), extent(&wanted));
    let is_same = has_matching_vdso(caller.tid, image, (&ours, from), (&wanted, to))?;

    let scratch_bytes = page_bytes() + RECORDS_BYTES + SCRATCH_BYTES;
    // Leave one unmapped page between the vDSO and the scratch memory.
    let free_range = find_free_range(
        from.length() + page_bytes() + scratch_bytes,
        [&present, &image.mappings],
    );
    let move_kernel = |injector: &mut Injector, from: u64, to: u64| -> Result<(), Error> {
        const FLAGS: u64 = (libc::MREMAP_MAYMOVE | libc::MREMAP_FIXED) as u64;
        let first = ours.first().map_or(0, |(_, span)| span.start);
        for (name, span) in &ours {
            let (at, length) = (span.start - first, span.length());
            let call = Call::new(nr::MREMAP, [from + at, length, length, FLAGS, to + at]);
            injector.call_checked(caller, &format!("moving {name}"), call)?;
            if (from + at..from + at + length).contains(&injector.instruction()) {
                injector.set_instruction(injector.instruction() - from + to);
            }
        }
        Ok(())
    };
    move_kernel(injector, from.start, free_range.start)?;
    let kept = Span {
        start: free_range.start,
        end: free_range.start + from.length(),
    };
    for span in [
        Span {
            start: 0,
            end: kept.start,
        },
        Span {
            start: kept.end,
            end: crate::arch::local_cpu().address_end(),
        },
    ] {
        let call = Call::new(nr::MUNMAP, [span.start, span.length()]);
        injector.call_checked(caller, "emptying the new process", call)?;
    }
    let scratch = Span {
        start: kept.end + page_bytes(),
        end: free_range.end,
    };
    let access = (libc::PROT_READ | libc::PROT_WRITE) as u64;
    let kind = (libc::MAP_PRIVATE | libc::MAP_ANONYMOUS | libc::MAP_FIXED_NOREPLACE) as u64;
    let call = Call::new(
        nr::MMAP,
        [scratch.start, scratch.length(), access, kind, u64::MAX, 0],
    );
    injector.call_checked(caller, "memory for calls", call)?;
    injector.place_stub(caller, scratch.start, RECORDS)?;
    let is_known = is_same && !needs_origin_page(image, injector.has_stub());
    let code = |parts: &[(&str, Span)]| {
        parts
            .iter()
            .find(|(name, _)| *name == VDSO)
            .map(|(_, span)| *span)
    };
    let vdso = code(&ours).ok_or(Refusal::Vdso)?;
    let place = if is_known { to.start } else { kept.start };
    if is_known {
        move_kernel(injector, kept.start, place)?;
    }
    let start = place + (vdso.start - from.start);
    Ok(Layout {
        scratch,
        may_add_code: injector.has_stub(),
        vdso: Span {
            start,
            end: start + vdso.length(),
        },
        foreign: code(&wanted).filter(|_| !is_known).map(|code| (to, code.start)),
    })
}

/// Prepares to inject calls into the stopped fork `tid` of a process that has `layout`.
pub(super) fn inherit(tid: Pid, layout: &Layout) -> Result<(Injector, Caller), Error> {
    let (mut injector, caller) = (Injector::new(tid)?, Caller::prepare(tid)?);
    let access = (libc::PROT_READ | libc::PROT_WRITE) as u64;
    let call = Call::new(nr::MPROTECT, [layout.scratch.start, page_bytes(), access]);
    injector.call_checked(&caller, "memory for calls", call)?;
    injector.place_stub(&caller, layout.scratch.start, RECORDS)?;
    Ok((injector, caller))
}

/// The layout of a vDSO. The slice holds the name and address range of each code or data mapping. The final
/// `Span` covers them all.
type Parts<'a> = (&'a [(&'a str, Span)], Span);

const VDSO: &str = "[vdso]";

/// Returns whether the image has the same vDSO as this kernel, with the same layout of data pages.
fn has_matching_vdso(tid: Pid, image: &Image, here: Parts<'_>, there: Parts<'_>) -> Result<bool, Error> {
    let shape = |(parts, whole): Parts<'_>| -> Vec<(String, u64, u64)> {
        let part =
            |(name, span): &(&str, Span)| ((*name).to_owned(), span.start - whole.start, span.length());
        parts.iter().map(part).collect()
    };
    let code = here.0.iter().find(|(name, _)| *name == VDSO);
    let mut bytes = vec![0; code.map_or(0, |(_, span)| span.length() as usize)];
    memory::read(tid, code.map_or(0, |(_, span)| span.start), &mut bytes).step("reading the vDSO")?;
    Ok(shape(here) == shape(there) && bytes == image.vdso)
}
