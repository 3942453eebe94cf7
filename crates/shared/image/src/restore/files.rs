//! Recreates a restored process's shared memory. Memory that has no backing file is placed in a new `memfd`.

use afield_linux::arch::{Call, nr, page_bytes};

use crate::error::Error;
use crate::maps::{Content, MappedFile, Mapping};
use crate::restore::Restore;

/// Maximum size of a `memfd` name, including the NUL.
const NAME_BYTES_MAX: usize = 250;

impl Restore {
    /// Recreates the restored process's shared memory objects as memfds. Objects for which the process
    /// already has a descriptor are skipped.
    pub(super) fn open_memory(&mut self) -> Result<(), Error> {
        for index in 0..self.files.len() {
            if self.files[index] >= 0 {
                continue;
            }
            let file = &self.image.files[index];
            if !file.memory {
                return Err(Error::Malformed("a file that is not open"));
            }

            let length = if file.is_copied() {
                self.mapped_end(index)
            } else {
                0
            };
            let name = file.path.strip_prefix(b"/memfd:").unwrap_or(b"shared");
            let mut name = name[..name.len().min(NAME_BYTES_MAX - 1)].to_vec();
            name.push(0);
            let place = self.scratch();
            self.write(place, &name, "memory's name")?;

            let make = Call::new(nr::MEMFD_CREATE, [place, libc::MFD_CLOEXEC.into()]);
            let made = self
                .injector
                .call_checked(&self.caller, "creating shared memory", make)?;
            let extend = Call::new(nr::FTRUNCATE, [made, length]);
            self.injector
                .call_checked(&self.caller, "creating shared memory", extend)?;
            self.files[index] = made as i32;
        }
        Ok(())
    }

    /// Returns the file offset up to which the process maps `image.files[index]`, or 0 if it does not map
    /// that file.
    fn mapped_end(&self, index: usize) -> u64 {
        let end_of = |mapping: &Mapping| match mapping.content {
            Content::File { file, offset, .. } if file as usize == index => {
                offset.saturating_add(mapping.span.length())
            }
            _ => 0,
        };
        self.image.mappings.iter().map(end_of).max().unwrap_or_default()
    }

    /// Grows the restored process's shared memory files to cover their mappings. A mapping may have grown
    /// since its file was created.
    pub(super) fn extend_memory(&mut self) -> Result<(), Error> {
        let memory = self
            .image
            .files
            .iter()
            .enumerate()
            .filter(|(_, file)| file.is_copied());
        let extend = |(index, _): (usize, &MappedFile)| {
            // Allocating the last page extends the file but never truncates it.
            let start = self.mapped_end(index).saturating_sub(page_bytes());
            let file = self.files[index] as u64;
            Call::new(nr::FALLOCATE, [file, 0, start, page_bytes()])
        };
        let calls: Vec<Call> = memory.map(extend).collect();
        self.injector.run(&self.caller, &calls)?;
        Ok(())
    }

    /// Closes the descriptors that were opened only to create mappings.
    pub(super) fn close_files(&mut self) -> Result<(), Error> {
        let calls: Vec<Call> = self
            .files
            .iter()
            .filter(|file| !self.kept_files.contains(file))
            .map(|&file| Call::new(nr::CLOSE, [file as u64]))
            .collect();
        self.injector.run(&self.caller, &calls)?;
        Ok(())
    }
}
