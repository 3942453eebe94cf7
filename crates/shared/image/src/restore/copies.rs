//! Restores mappings of [deleted files](crate::removed) as mappings of memfds with the same contents.
//!
//! Anonymous memory would not do: after `MADV_DONTNEED` a program expects the file's contents, not zeros.

use afield_linux::arch::{Call, nr};
use afield_linux::memory::Span;

use crate::error::Error;
use crate::maps::{Content, Mapping, flags};
use crate::removed::copy_name;
use crate::restore::Restore;

const STEP: &str = "restoring a removed file";

impl Restore {
    /// Recreates a migrated process's mappings of deleted files, using memfds in place of the files. The
    /// contents have already been restored as anonymous memory. Each range is copied into a new memfd, which
    /// is then mapped privately at the same address.
    pub(super) fn back_copies(&mut self) -> Result<(), Error> {
        let copied = self
            .image
            .mappings
            .iter()
            .filter(|mapping| mapping.flags & flags::COPIED != 0);
        let copied: Vec<Mapping> = copied.cloned().collect();

        for mapping in copied {
            let (span, protection) = (mapping.span, mapping.full_protection());
            let Content::Anonymous { name: Some(path) } = mapping.content else {
                return Err(Error::Malformed("a copy without a path"));
            };
            let file = self.store(&path, span)?;
            let kind = (libc::MAP_PRIVATE | libc::MAP_FIXED) as u64;
            let map = Call::new(
                nr::MMAP,
                [span.start, span.length(), protection.into(), kind, file, 0],
            );
            self.injector.call_checked(&self.caller, STEP, map)?;
            self.injector
                .call_checked(&self.caller, STEP, Call::new(nr::CLOSE, [file]))?;
        }
        Ok(())
    }

    /// Copies a range of the restored process's memory into a new memfd, and returns its descriptor.
    fn store(&mut self, path: &str, mut span: Span) -> Result<u64, Error> {
        let place = self.scratch();
        self.write(place, &[copy_name(path), vec![0]].concat(), STEP)?;
        let create = Call::new(nr::MEMFD_CREATE, [place, libc::MFD_CLOEXEC.into()]);
        let file = self.injector.call_checked(&self.caller, STEP, create)?;
        while span.start < span.end {
            let write = Call::new(nr::WRITE, [file, span.start, span.length()]);
            span.start += self.injector.call_checked(&self.caller, STEP, write)?;
        }
        Ok(file)
    }
}
