//! Restores a process from an image.
//!
//! Restoring starts from a *skeleton*, a process stopped right after `execve`. Everything in it is unmapped
//! except the vDSO, which is moved to its address in the image. It then receives the image's mappings
//! ([`Restore::begin`]), their pages ([`Filler::fill`], from any thread), and finally the process and thread
//! state ([`Restore::finish`]).

mod bindings;
mod clocks;
mod copies;
mod files;
mod memory;
mod process;
mod renew;
mod template;
mod threads;
mod vdso;

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

use afield_linux::Pid;

use crate::error::{Error, Step};
use crate::image::{Image, ThreadId};
use crate::maps::{self, Content, MappedFile, Maps};
use crate::pages;
use crate::reuse;
use afield_linux::arch::{Call, nr, page_bytes};
use afield_linux::inject::{ALL_BUT_TRAP, Caller, Injector, wait_for_stop};
use afield_linux::memory::{self as process_memory, Span};
use afield_linux::ptrace::{self, Resume};
use layout::Layout;

pub use bindings::Binding;
pub use skeleton::SKELETON;
pub use template::Template;

mod layout;
mod skeleton;

/// A process that is being restored.
#[derive(Debug)]
pub struct Restore {
    leader: ThreadId,
    caller: Caller,
    injector: Injector,
    layout: Layout,
    image: Image,
    /// The restored process's descriptor for each of the image's mapped files.
    files: Vec<i32>,
    /// Descriptors of mapped files that stay open after the restore.
    kept_files: Vec<i32>,
    /// The ranges that the process has inherited from a [`Template`], in ascending order.
    inherited: Vec<Span>,
    may_unshare_time: bool,
    is_adapted: bool,
}

impl Restore {
    /// The ptrace options that a restore requires. A partly restored process is killed if its tracer exits.
    pub const TRACE_OPTIONS: i32 = crate::hold::OPTIONS | libc::PTRACE_O_EXITKILL;

    /// Starts restoring a process by recreating the memory mappings in `image`. The calling thread must have
    /// stopped the process at `PTRACE_EVENT_EXEC`.
    ///
    /// `files` holds the process's descriptor for each entry of `image.files`. It holds -1 for shared
    /// [memory](crate::MappedFile::memory) that must be recreated.
    ///
    /// # Errors
    ///
    /// After an error the process is unusable.
    pub fn begin(leader: ThreadId, image: Image, files: &[i32]) -> Result<Self, Error> {
        if files.len() != image.files.len() {
            return Err(Error::Malformed("count of descriptors"));
        }
        if image.origin.cpu.page_bytes() != page_bytes() {
            return Err(Error::Malformed("another page size"));
        }

        leave_exec(leader.outer)?;
        let caller = Caller::prepare(leader.outer)?;
        let mut injector = Injector::new(leader.outer)?;
        let layout = layout::clear(&mut injector, &caller, &image)?;
        let mut restore = Self {
            leader,
            caller,
            injector,
            layout,
            image,
            files: files.to_vec(),
            kept_files: Vec::new(),
            inherited: Vec::new(),
            may_unshare_time: false,
            is_adapted: false,
        };

        restore.map_foreign_vdso()?;
        let has_memory = |(file, number): (&MappedFile, &i32)| file.memory && *number >= 0;
        let is_shared = restore.image.files.iter().zip(files).any(has_memory);
        restore.open_memory()?;
        if is_shared {
            restore.extend_memory()?;
        }

        restore.map()?;
        Ok(restore)
    }

    /// Injects a system call into the process being restored. A negative result is a negated errno.
    /// [`Restore::scratch`] provides memory for arguments.
    ///
    /// # Errors
    /// Fails if the process has exited.
    pub fn call(&mut self, call: Call) -> Result<i64, Error> {
        Ok(self.injector.call(&self.caller, call)?)
    }

    /// Marks a descriptor of the process close-on-exec.
    pub fn set_cloexec(&mut self, number: u32) -> Result<(), Error> {
        let arguments = [number.into(), libc::F_SETFD as u64, libc::FD_CLOEXEC as u64];
        self.call(Call::new(nr::FCNTL, arguments)).map(drop)
    }

    /// Marks descriptor `number` of a mapped file to stay open in the restored process. Closing the
    /// descriptor would release the process's record locks on the file.
    pub fn keep_file(&mut self, number: i32) {
        self.kept_files.push(number);
    }

    /// Returns the address of [`SCRATCH_BYTES`] of memory in the process, for the arguments of injected
    /// calls.
    pub fn scratch(&self) -> u64 {
        self.layout.data()
    }

    /// Returns the saved process state that is being restored, for modification. Changes take effect in
    /// [`Restore::finish`], except for changes to mappings.
    pub fn image_mut(&mut self) -> &mut Image {
        &mut self.image
    }

    /// Adapts the filled memory to this machine's CPU. [`Restore::finish`] does this unless it has been done. It
    /// reads mapped files, which a node's tracer must leave to another thread.
    ///
    /// # Errors
    /// Fails if the dynamic linker's code cannot be read.
    pub fn adapt_to_cpu(&mut self) -> Result<(), Error> {
        if !self.is_adapted {
            crate::arch::adapt_program(self.leader.outer, &mut self.image)?;
            self.is_adapted = true;
        }
        Ok(())
    }

    /// Returns a handle that writes pages into the process.
    pub fn filler(&self) -> Filler {
        Filler {
            tid: self.leader.outer,
        }
    }

    fn write(&self, address: u64, bytes: &[u8], step: &str) -> Result<(), Error> {
        process_memory::write(self.leader.outer, address, bytes).step(step)
    }
}

/// Size of the memory at [`Restore::scratch`].
pub const SCRATCH_BYTES: u64 = 64 << 10;

/// Completes the `execve` in which a process is stopped, and stops it again before its first instruction.
pub(crate) fn leave_exec(tid: Pid) -> Result<(), Error> {
    ptrace::set_blocked(tid, ALL_BUT_TRAP).step("blocking signals")?;
    loop {
        // Any other stop cancels the interrupt, so retry.
        ptrace::interrupt(tid).step("interrupting the new process")?;
        ptrace::resume(tid, Resume::Run, 0).step("continuing the new process")?;
        if wait_for_stop(tid)? >> 16 == ptrace::EVENT_STOP {
            return Ok(());
        }
    }
}

/// Writes pages into a process that is being restored.
#[derive(Debug, Clone, Copy)]
pub struct Filler {
    pub(crate) tid: Pid,
}

impl Filler {
    /// Writes a chunk of pre-copied pages into the process being restored, skipping stale pages.
    ///
    /// The source process may have freed pages after they were copied. `within` lists the ranges still
    /// populated at its final stop, in ascending order ([`Image::present`]). Only pages in those ranges are
    /// written.
    ///
    /// # Errors
    /// Same as [`Filler::fill`].
    pub fn fill_within(&self, piece: &[u8], within: &[Span]) -> io::Result<()> {
        let (spans, mut bytes) = pages::parse(piece).ok_or(io::ErrorKind::InvalidData)?;
        for span in spans {
            let (of_span, rest) = bytes.split_at(span.length() as usize);
            bytes = rest;
            for part in reuse::common(span, within) {
                let from = (part.start - span.start) as usize;
                self.write(&[part], &of_span[from..from + part.length() as usize])?;
            }
        }
        Ok(())
    }

    /// Writes a chunk of memory pages, produced by [`crate::Pages`], into the process being restored.
    ///
    /// # Errors
    /// Fails if the chunk is malformed or refers to memory that is not in the image.
    pub fn fill(&self, piece: &[u8]) -> io::Result<()> {
        if let Some(written) = crate::memory_file::fill(self.tid, piece) {
            return written;
        }
        let (spans, mut bytes) = pages::parse(piece).ok_or(io::ErrorKind::InvalidData)?;
        for spans in spans.chunks(process_memory::PIECES_MAX) {
            let length = spans.iter().map(|span| span.length() as usize).sum();
            let (of_spans, rest) = bytes.split_at(length);
            bytes = rest;
            self.write(spans, of_spans)?;
        }
        Ok(())
    }

    fn write(&self, spans: &[Span], bytes: &[u8]) -> io::Result<()> {
        if process_memory::write_spans(self.tid, spans, bytes).unwrap_or_default() == bytes.len() {
            return Ok(());
        }

        // Some pages are write-protected; `/proc/PID/mem` bypasses that.
        let memory = File::options()
            .write(true)
            .open(format!("/proc/{}/mem", self.tid))?;
        let mut at = 0;
        for span in spans {
            let end = at + span.length() as usize;
            memory
                .write_all_at(&bytes[at..end], span.start)
                .map_err(|error| self.name_mapping(*span, &error))?;
            at = end;
        }
        Ok(())
    }

    /// Adds the address and mapped file's name to an error from writing a process's memory. The kernel
    /// reports only `EIO` whatever the cause, such as a truncated or unreadable file.
    fn name_mapping(&self, span: Span, error: &io::Error) -> io::Error {
        let Maps { mappings, files } = maps::read(self.tid).unwrap_or_default();
        let mapping = mappings.iter().find(|mapping| mapping.span.overlaps(&span));
        let name = match mapping.map(|mapping| &mapping.content) {
            Some(&Content::File { file, .. }) => String::from_utf8_lossy(&files[file as usize].path),
            Some(_) => "anonymous memory".into(),
            None => "not mapped".into(),
        };
        io::Error::new(
            error.kind(),
            format!("address {:#x} ({name}): {error}", span.start),
        )
    }
}
