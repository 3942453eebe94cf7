//! Updates a partly restored process to match a newer image. The source process keeps running during
//! pre-copy, so its mappings may have changed since the restore began.

use std::fs::File;

use afield_linux::arch::{Call, nr};
use afield_linux::inject::succeeded;
use afield_linux::memory::Span;

use crate::error::{Error, Step};
use crate::image::Image;
use crate::maps::{Content, MappedFile, Mapping};
use crate::pages;
use crate::restore::Restore;
use crate::restore::memory::first_protection;
use crate::reuse;

/// How the mapping of an address range has changed since pre-copying began.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Change {
    /// The source process has unmapped this address range since pre-copying began.
    Unmap,
    /// The address range now belongs to a new mapping, `Image::mappings[mapping]`. If `replaces` is set, the
    /// range was mapped before and must be unmapped first.
    Map { mapping: usize, replaces: bool },
    /// The address range has new `PROT_*` bits, but its mapping is otherwise unchanged.
    Protect { protection: u32 },
}

impl Restore {
    /// Returns the partly restored process's descriptor for `file`, if it has one. A read-only descriptor is
    /// ignored if `file` must be writable.
    pub fn descriptor_of(&self, file: &MappedFile) -> Option<i32> {
        let is_it = |known: &MappedFile| {
            (known.device, known.inode, &known.path) == (file.device, file.inode, &file.path)
                && known.writable >= file.writable
        };
        let index = self.image.files.iter().position(is_it)?;
        self.files.get(index).copied()
    }

    /// Updates a partly restored process's mappings to match a newer `image`. The source process kept running
    /// during pre-copy, so its mappings may have changed. Pre-copied pages that are still valid are kept.
    ///
    /// [`crate::Tracking::finish`] must have recorded the populated ranges in `image`.
    ///
    /// As in [`Restore::begin`], `files` holds the process's descriptor for each entry of `image.files`, or
    /// -1 for shared memory to recreate. Reuse the descriptors from [`Restore::descriptor_of`] where
    /// available.
    ///
    /// # Errors
    ///
    /// After an error the process is unusable.
    pub fn renew(&mut self, image: Image, files: &[i32]) -> Result<(), Error> {
        if files.len() != image.files.len() {
            return Err(Error::Malformed("count of descriptors"));
        }
        if !has_same_kernel(&self.image, &image) {
            return Err(Error::Malformed("the vDSO, which has moved"));
        }

        let former = std::mem::replace(&mut self.image, image);
        let unused = std::mem::replace(&mut self.files, files.to_vec());
        self.open_memory()?;
        self.extend_memory()?;

        let changes = self.changes(&former);
        let (mut first, mut parts) = (Vec::new(), Vec::new());
        for &(span, change) in &changes {
            let unmap = Call::new(nr::MUNMAP, [span.start, span.length()]);
            match change {
                Change::Unmap => first.push(unmap),
                Change::Map { mapping, replaces } => {
                    first.extend(replaces.then_some(unmap));
                    parts.push((mapping, span));
                }
                Change::Protect { protection } => {
                    let (start, length) = (span.start, span.length());
                    first.push(Call::new(nr::MPROTECT, [start, length, protection.into()]));
                }
            }
        }
        for result in self.injector.run(&self.caller, &first)? {
            succeeded(result).step("changing mappings")?;
        }

        self.map_parts(&parts)?;
        self.advise()?;

        let close = unused.iter().filter(|file| !self.files.contains(file));
        let close: Vec<Call> = close.map(|&file| Call::new(nr::CLOSE, [file as u64])).collect();
        self.injector.run(&self.caller, &close)?;

        self.check_inherited()?;
        match self.image.present.take() {
            Some(present) => self.discard_except(&present),
            None => Ok(()),
        }
    }

    /// Returns the address ranges whose mappings have changed since the earlier image `former`, in ascending
    /// order.
    fn changes(&self, former: &Image) -> Vec<(Span, Change)> {
        let ends = |mappings: &[Mapping]| -> Vec<u64> {
            let ours = mappings.iter().filter(|mapping| !mapping.is_kernel());
            ours.flat_map(|mapping| [mapping.span.start, mapping.span.end])
                .collect()
        };
        let mut ends = [ends(&former.mappings), ends(&self.image.mappings)].concat();
        ends.sort_unstable();
        ends.dedup();

        let at = |mappings: &[Mapping], address: u64| {
            let index = mappings.partition_point(|mapping| mapping.span.end <= address);
            let mapping = mappings.get(index)?;
            (mapping.span.start <= address && !mapping.is_kernel()).then_some(index)
        };
        let kept = reuse::kept(&former.mappings, &self.image.mappings);
        let stays = |mapping: &Mapping, span: Span| match mapping.content {
            Content::Anonymous { .. } => reuse::contains(&kept, span),
            _ => true,
        };

        let mut changes: Vec<(Span, Change)> = Vec::new();
        for pair in ends.windows(2) {
            let span = Span {
                start: pair[0],
                end: pair[1],
            };
            let (old, new) = (
                at(&former.mappings, span.start),
                at(&self.image.mappings, span.start),
            );
            let change = match (old, new) {
                (None, None) => continue,
                (Some(_), None) => Change::Unmap,
                (None, Some(mapping)) => Change::Map {
                    mapping,
                    replaces: false,
                },
                (Some(old), Some(mapping)) => {
                    let (old, new) = (&former.mappings[old], &self.image.mappings[mapping]);
                    let protection = first_protection(&self.layout, &self.image, new);
                    if !is_same((former, old), (&self.image, new)) || !stays(new, span) {
                        Change::Map {
                            mapping,
                            replaces: true,
                        }
                    } else if first_protection(&self.layout, former, old) != protection {
                        Change::Protect { protection }
                    } else {
                        continue;
                    }
                }
            };
            match changes.last_mut() {
                Some((last, same)) if last.end == span.start && *same == change => last.end = span.end,
                _ => changes.push((span, change)),
            }
        }
        changes
    }

    /// Discards the process's private pages outside the sorted ranges `present`.
    ///
    /// # Errors
    /// After an error the process is unusable.
    pub fn discard_except(&mut self, present: &[Span]) -> Result<(), Error> {
        const STEP: &str = "scanning pages";
        let pagemap = File::open(format!("/proc/{}/pagemap", self.leader.outer)).step(STEP)?;
        let mut here = Vec::new();
        for mapping in self.image.mappings.iter().filter(|mapping| mapping.is_private()) {
            pages::find_present(&pagemap, mapping, &mut here).step(STEP)?;
        }

        let calls: Vec<Call> = without(&here, present)
            .iter()
            .map(|span| {
                Call::new(
                    nr::MADVISE,
                    [span.start, span.length(), libc::MADV_DONTNEED as u64],
                )
            })
            .collect();
        for result in self.injector.run(&self.caller, &calls)? {
            succeeded(result).step("discarding pages")?;
        }
        Ok(())
    }
}

/// Returns whether two images of a process have the same vDSO at the same address. They differ if the process
/// has called `execve` in between.
pub(super) fn has_same_kernel(one: &Image, other: &Image) -> bool {
    let parts = |image: &Image| -> Vec<(Span, Content)> {
        let parts = image.mappings.iter().filter(|mapping| mapping.is_kernel());
        parts
            .map(|mapping| (mapping.span, mapping.content.clone()))
            .collect()
    };
    parts(one) == parts(other) && one.vdso == other.vdso && one.origin.cpu == other.origin.cpu
}

/// Returns whether two mappings have the same backing where their addresses overlap. They come from an
/// earlier and a later image of one process. Both must map the same kind of anonymous memory, or the same
/// part of the same file.
fn is_same((former, old): (&Image, &Mapping), (later, new): (&Image, &Mapping)) -> bool {
    match (&old.content, &new.content) {
        (Content::Anonymous { .. }, Content::Anonymous { .. }) => {
            let kind = crate::flags::DROPPABLE | crate::flags::GROWS_DOWN;
            old.flags & kind == new.flags & kind
        }
        (
            &Content::File { file, offset, shared },
            &Content::File {
                file: new_file,
                offset: new_offset,
                shared: new_shared,
            },
        ) => {
            let begins = |mapping: &Mapping, offset: u64| mapping.span.start.wrapping_sub(offset);
            let (one, other) = (&former.files[file as usize], &later.files[new_file as usize]);
            shared == new_shared
                && (one.device, one.inode) == (other.device, other.inode)
                // A mapping that is still tracked has not been replaced, even if its file was renamed.
                && (one.path == other.path || new.flags & crate::flags::TRACKED != 0)
                && begins(old, offset) == begins(new, new_offset)
        }
        _ => false,
    }
}

/// Returns the parts of the address ranges `spans` that lie outside `others`. Both inputs and the result are
/// in ascending order.
pub(super) fn without(spans: &[Span], others: &[Span]) -> Vec<Span> {
    let mut rest = Vec::new();
    let mut others = others.iter().peekable();

    for &span in spans {
        let mut start = span.start;
        while let Some(other) = others.peek() {
            if other.start >= span.end {
                break;
            }
            if other.start > start {
                let end = other.start;
                rest.push(Span { start, end });
            }
            start = start.max(other.end);
            if other.end > span.end {
                break;
            }
            others.next();
        }
        if start < span.end {
            rest.push(Span { start, ..span });
        }
    }
    rest
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn spans_are_subtracted() {
        let spans = |pairs: &[(u64, u64)]| -> Vec<Span> {
            pairs.iter().map(|&(start, end)| Span { start, end }).collect()
        };
        let cases = [
            (spans(&[(1, 5), (7, 9)]), spans(&[]), spans(&[(1, 5), (7, 9)])),
            (
                spans(&[(1, 5), (7, 9)]),
                spans(&[(0, 2), (3, 8)]),
                spans(&[(2, 3), (8, 9)]),
            ),
            (spans(&[(1, 5), (7, 9)]), spans(&[(0, 20)]), spans(&[])),
            (
                spans(&[(4, 9)]),
                spans(&[(1, 2), (5, 6), (8, 12)]),
                spans(&[(4, 5), (6, 8)]),
            ),
        ];
        for (from, others, expected) in cases {
            assert_eq!(without(&from, &others), expected);
        }
    }
}
