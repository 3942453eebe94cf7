//! Restores mappings and their attributes.

use afield_abi::state::memory as rows;
use afield_abi::state::process::DENY_WRITE_EXECUTE;
use afield_linux::arch::{Call, nr};
use afield_linux::inject::succeeded;
use afield_linux::memory::Span;

use crate::error::{Error, Refusal, Step};
use crate::image::Image;
use crate::maps::{Content, Mapping, flags};
use crate::restore::Restore;
use crate::restore::layout::Layout;
use crate::settings::Setting;

/// `MAP_DROPPABLE`, since Linux 6.11.
const MAP_DROPPABLE: i32 = 8;
/// `MADV_GUARD_INSTALL`, since Linux 6.13.
const GUARD_INSTALL: u64 = 102;
/// `PR_SET_VMA`, used with `PR_SET_VMA_ANON_NAME`.
const SET_VMA: u64 = 0x5356_4d41;
/// `MLOCK_ONFAULT`
const LOCK_ON_FAULT: u64 = 1;
/// Maximum size of a mapping's name, including the NUL.
const NAME_BYTES_MAX: usize = 80;

/// The `madvise` advice that restores each mapping flag.
const ADVICE: [(u32, i32); 8] = [
    (flags::HUGE_PAGES, libc::MADV_HUGEPAGE),
    (flags::NO_HUGE_PAGES, libc::MADV_NOHUGEPAGE),
    (flags::NOT_FORKED, libc::MADV_DONTFORK),
    (flags::WIPED_ON_FORK, libc::MADV_WIPEONFORK),
    (flags::NOT_DUMPED, libc::MADV_DONTDUMP),
    (flags::MERGEABLE, libc::MADV_MERGEABLE),
    (flags::SEQUENTIAL, libc::MADV_SEQUENTIAL),
    (flags::RANDOM, libc::MADV_RANDOM),
];

impl Image {
    /// Returns whether `PR_SET_MDWE` forbids the process to make memory executable.
    pub(super) fn denies_new_code(&self) -> bool {
        self.threads
            .first()
            .is_some_and(|leader| leader.settings.get(&Setting::DenyWriteExecute) > Some(&0))
    }
}

/// Returns whether a mapping is temporarily made writable, and not executable, while its pages are filled.
fn is_temporarily_writable(layout: &Layout, image: &Image, mapping: &Mapping) -> bool {
    if mapping.protection & libc::PROT_EXEC as u32 != 0 && !layout.may_add_code {
        return false;
    }
    let opens_without_pages = match mapping.content {
        Content::File { file, .. } => image.files.get(file as usize).is_some_and(|file| file.memory),
        // `mprotect` split this mapping from writable memory. If its neighbours were filled as separate
        // mappings, the kernel would never merge them again, and `mremap` of the whole range would fail with
        // `EFAULT`.
        Content::Anonymous { .. } => mapping.flags & flags::ACCOUNTED != 0,
        _ => false,
    };
    match mapping.protection & libc::PROT_WRITE as u32 {
        0 => mapping.written || opens_without_pages,
        // The kernel flushes a page when it becomes executable.
        _ => mapping.needs_cache_flush() && (mapping.is_private() || opens_without_pages),
    }
}

/// Returns the `PROT_*` bits that a mapping has while its contents are being restored.
pub(super) fn first_protection(layout: &Layout, image: &Image, mapping: &Mapping) -> u32 {
    match is_temporarily_writable(layout, image, mapping) {
        true => (libc::PROT_READ | libc::PROT_WRITE) as u32,
        false => mapping.full_protection(),
    }
}

impl Restore {
    /// Builds the `mmap` call that creates `part` of a mapping.
    pub(super) fn mapping_call(&self, mapping: &Mapping, part: Span) -> Call {
        let mut kind = libc::MAP_FIXED_NOREPLACE;
        let protection = first_protection(&self.layout, &self.image, mapping);
        if is_temporarily_writable(&self.layout, &self.image, mapping)
            && mapping.flags & flags::ACCOUNTED == 0
        {
            // The range may be a mostly unused reservation. The kernel merges only mappings that agree in
            // this flag, and `mremap` needs them merged.
            kind |= libc::MAP_NORESERVE;
        }

        let (file, offset) = match mapping.content {
            Content::File { file, offset, shared } => {
                kind |= if shared {
                    libc::MAP_SHARED
                } else {
                    libc::MAP_PRIVATE
                };
                (
                    self.files[file as usize] as u64,
                    offset + (part.start - mapping.span.start),
                )
            }
            _ => {
                let droppable = mapping.flags & flags::DROPPABLE != 0;
                kind |= libc::MAP_ANONYMOUS
                    | if droppable {
                        MAP_DROPPABLE
                    } else {
                        libc::MAP_PRIVATE
                    };
                (u64::MAX, 0)
            }
        };
        if mapping.flags & flags::GROWS_DOWN != 0 {
            kind |= libc::MAP_GROWSDOWN;
        }
        if mapping.flags & flags::NOT_RESERVED != 0 {
            kind |= libc::MAP_NORESERVE;
        }

        Call::new(
            nr::MMAP,
            [
                part.start,
                part.length(),
                protection.into(),
                kind as u64,
                file,
                offset,
            ],
        )
    }

    /// Fails if the process may not add code, and one of its executable mappings therefore cannot be created
    /// or filled. On the way home, a later failure to fill it would lose the process.
    fn check_code(&mut self) -> Result<(), Error> {
        if self.layout.may_add_code {
            return Ok(());
        }

        let refuse = |what| {
            Refusal::state(
                DENY_WRITE_EXECUTE,
                format!("this or a similar policy forbids recreating its {what} code"),
            )
        };
        let mut needs_forced_writes = false;
        let is_code =
            |mapping: &&Mapping| mapping.protection & libc::PROT_EXEC as u32 != 0 && !mapping.is_kernel();
        for mapping in self.image.mappings.iter().filter(is_code) {
            let is_writable = mapping.protection & libc::PROT_WRITE as u32 != 0;
            let is_shared = matches!(mapping.content, Content::File { file, shared: true, .. } if self.image.files[file as usize].memory);
            if is_writable || is_shared {
                return Err(refuse("shared or writable"));
            }
            needs_forced_writes |= mapping.written;
        }

        if needs_forced_writes {
            // The first scratch page is unused, since it could not be made executable.
            let start = self.layout.scratch.start;
            let protect = Call::new(nr::MPROTECT, [start, 1, libc::PROT_READ as u64]);
            self.injector
                .call_checked(&self.caller, "protecting memory", protect)?;
            self.filler()
                .write(
                    &[Span {
                        start,
                        end: start + 1,
                    }],
                    &[0],
                )
                .map_err(|_| refuse("generated"))?;
        }
        Ok(())
    }

    /// Creates those of the image's mappings that the process has not inherited.
    pub(super) fn map(&mut self) -> Result<(), Error> {
        let mappings = self.image.mappings.iter().enumerate();
        let parts = mappings.filter(|(_, mapping)| {
            !mapping.is_kernel() && !crate::reuse::contains(&self.inherited, mapping.span)
        });
        let parts: Vec<(usize, Span)> = parts.map(|(index, mapping)| (index, mapping.span)).collect();
        self.map_parts(&parts)?;
        self.advise()
    }

    /// Maps address ranges in the process being restored. Each item of `parts` is an index into the image's
    /// mappings and the part of that mapping to create.
    pub(super) fn map_parts(&mut self, parts: &[(usize, Span)]) -> Result<(), Error> {
        self.check_code()?;
        let call = |&(index, part): &(usize, Span)| self.mapping_call(&self.image.mappings[index], part);
        let calls: Vec<Call> = parts.iter().map(call).collect();
        let results = self.injector.run(&self.caller, &calls)?;

        for ((&(index, part), mut call), result) in parts.iter().zip(calls).zip(results) {
            let mapping = &self.image.mappings[index];
            let mut made = succeeded(result);
            if made.is_err() && mapping.flags & flags::DROPPABLE != 0 {
                // Older kernels lack `MAP_DROPPABLE`; private memory is a valid substitute.
                call.arguments[3] = call.arguments[3] & !(MAP_DROPPABLE as u64) | libc::MAP_PRIVATE as u64;
                made = succeeded(self.injector.call(&self.caller, call)?);
            }
            let what = match &mapping.content {
                Content::File { file, .. } => {
                    String::from_utf8_lossy(&self.image.files[*file as usize].path).into_owned()
                }
                _ => "memory".to_owned(),
            };
            made.step(&format!("mapping {} KiB of {what}", part.length() >> 10))?;
        }
        Ok(())
    }

    /// Injects a system call for each mapping that satisfies `flags & mask == value`. The arguments are the
    /// mapping's address, its length and `argument`. Returns whether all calls succeeded.
    fn call_where(&mut self, mask: u32, value: u32, call: u32, argument: u64) -> Result<bool, Error> {
        let mappings = self.image.mappings.iter();
        let calls: Vec<Call> = mappings
            .filter(|mapping| mapping.flags & mask == value && !mapping.is_kernel())
            .map(|Mapping { span, .. }| Call::new(call, [span.start, span.length(), argument]))
            .collect();
        Ok(self
            .injector
            .run(&self.caller, &calls)?
            .iter()
            .all(|&result| result == 0))
    }

    /// Reapplies the `madvise` settings for the mapping flags in `mask`. Failures are ignored, since a kernel
    /// may be built without some of them.
    fn give_advice(&mut self, mask: u32) -> Result<(), Error> {
        for &(flag, advice) in ADVICE.iter().filter(|(flag, _)| flag & mask != 0) {
            self.call_where(flag, flag, nr::MADVISE, advice as u64)?;
        }
        Ok(())
    }

    /// Restores huge page advice and mapping names. This runs before the memory contents are
    /// written. Other `madvise` settings are restored later, because the program may still revoke them during
    /// pre-copy.
    pub(super) fn advise(&mut self) -> Result<(), Error> {
        self.give_advice(flags::HUGE_PAGES | flags::NO_HUGE_PAGES)?;
        self.name_mappings()
    }

    fn install_guards(&mut self) -> Result<(), Error> {
        let guards = self.image.mappings.iter().flat_map(|mapping| &mapping.guards);
        let guards: Vec<Call> = guards
            .map(|guard| Call::new(nr::MADVISE, [guard.start, guard.length(), GUARD_INSTALL]))
            .collect();
        let results = self.injector.run(&self.caller, &guards)?;
        // Older kernels lack guard regions. `PROT_NONE` has the same effect but costs a mapping.
        let failed = guards.iter().zip(results).filter(|(_, result)| *result < 0);
        let protect: Vec<Call> = failed
            .map(|(guard, _)| Call::new(nr::MPROTECT, [guard.arguments[0], guard.arguments[1], 0]))
            .collect();
        for result in self.injector.run(&self.caller, &protect)? {
            succeeded(result).step("guard pages")?;
        }
        Ok(())
    }

    fn name_mappings(&mut self) -> Result<(), Error> {
        let mut names = Vec::new();
        let mut calls = Vec::new();
        for mapping in &self.image.mappings {
            let Content::Anonymous { name: Some(name) } = &mapping.content else {
                continue;
            };
            let place = self.layout.data() + names.len() as u64;
            if names.len() + NAME_BYTES_MAX > super::SCRATCH_BYTES as usize {
                // Names are only informational (`/proc/PID/maps`), so drop the rest.
                break;
            }
            names.extend(name.bytes().take(NAME_BYTES_MAX - 1).chain([0]));
            let span = mapping.span;
            calls.push(Call::new(
                nr::PRCTL,
                [SET_VMA, 0, span.start, span.length(), place],
            ));
        }

        if names.is_empty() {
            return Ok(());
        }
        self.write(self.layout.data(), &names, "names of mappings")?;
        self.injector.run(&self.caller, &calls)?;
        Ok(())
    }

    /// Allocates the image's memory protection keys and assigns them to mappings. The CPU need not support
    /// keys if no mapping uses one.
    fn protect_by_keys(&mut self) -> Result<(), Error> {
        // The key of execute-only memory is the kernel's own, and is not among these.
        let keys = self.image.keys | 1;
        let keyed = self
            .image
            .mappings
            .iter()
            .filter(|mapping| mapping.key != 0 && keys >> mapping.key & 1 != 0);
        let calls: Vec<Call> = keyed
            .map(|mapping| {
                let (span, protection) = (mapping.span, mapping.full_protection().into());
                Call::new(
                    nr::PKEY_MPROTECT,
                    [span.start, span.length(), protection, mapping.key.into()],
                )
            })
            .collect();

        let highest = keys.ilog2();
        // The kernel allocates the lowest free key.
        let mut allocate = vec![Call::new(nr::PKEY_ALLOC, [0, 0]); highest as usize];
        let unused = (1..highest).filter(|key| keys >> key & 1 == 0);
        allocate.extend(unused.map(|key| Call::new(nr::PKEY_FREE, [key.into()])));
        self.injector.run(&self.caller, &allocate)?;

        match self
            .injector
            .run(&self.caller, &calls)?
            .iter()
            .all(|&result| result == 0)
        {
            true => Ok(()),
            false => Err(Refusal::state(rows::PROTECTION_KEYS, "")),
        }
    }

    /// Applies final protections, protection keys, NUMA policies and advice, once the pages are filled.
    pub(super) fn finalize_mappings(&mut self) -> Result<(), Error> {
        self.back_copies()?;

        let protect: Vec<Call> = self
            .image
            .mappings
            .iter()
            .filter(|mapping| is_temporarily_writable(&self.layout, &self.image, mapping))
            .map(|mapping| {
                let (span, protection) = (mapping.span, mapping.full_protection().into());
                Call::new(nr::MPROTECT, [span.start, span.length(), protection])
            })
            .collect();
        for result in self.injector.run(&self.caller, &protect)? {
            succeeded(result).step("protecting memory")?;
        }

        self.protect_by_keys()?;
        // An earlier `PROT_NONE` guard would be undone by the two steps above.
        self.install_guards()?;

        for mapping in &self.image.mappings {
            if let Some(policy) = mapping.memory_policy {
                policy.apply(
                    &mut self.injector,
                    &self.caller,
                    Some(mapping.span),
                    self.layout.data(),
                )?;
            }
        }
        self.give_advice(u32::MAX)
    }

    /// Locks and seals mappings. Nothing is mapped or changed after this.
    pub(super) fn lock_mappings(&mut self) -> Result<(), Error> {
        let future = Call::new(nr::MLOCKALL, [self.image.future_locks.into()]);
        if !self.call_where(flags::LOCKED, flags::LOCKED, nr::MLOCK2, LOCK_ON_FAULT)?
            || self.image.future_locks != 0 && self.injector.call(&self.caller, future)? != 0
        {
            return Err(Refusal::state(rows::LOCKS_BEYOND_LIMIT, ""));
        }

        // This fails for inaccessible pages, but sets their flags nonetheless.
        self.call_where(
            flags::LOCKED | flags::LOCKED_ON_FAULT,
            flags::LOCKED,
            nr::MLOCK2,
            0,
        )?;

        match self.call_where(flags::SEALED, flags::SEALED, nr::MSEAL, 0)? {
            true => Ok(()),
            false => Err(Refusal::state(rows::SEALS, "")),
        }
    }
}
