//! Making a process of an image.
//!
//! A *skeleton* is a process that has just executed a program and has not begun to run it. All that it has is unmapped but the kernel's own
//! code, which is moved to where the image has it; then it gets the image's mappings ([`Restore::begin`]), their pages
//! ([`Filler::fill`], from any thread), and last all that belongs to the process and its threads ([`Restore::finish`]).

mod bindings;
mod clocks;
mod copies;
mod files;
mod memory;
mod process;
mod renew;
mod threads;
mod vdso;

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;

use crate::arch::Call;
use crate::error::{Error, Step};
use crate::image::{Image, ThreadId};
use crate::injector::{Caller, Injector};
use crate::maps::MappedFile;
use crate::pages;
use crate::reuse;
use crate::sys::memory::{self as process_memory, Span};
use crate::sys::ptrace::{self, Resume};
use layout::Layout;

pub use bindings::Binding;
pub use skeleton::SKELETON;

mod layout;
mod skeleton;

/// A process that is being made.
#[derive(Debug)]
pub struct Restore {
    leader: ThreadId,
    caller: Caller,
    injector: Injector,
    layout: Layout,
    image: Image,
    /// Descriptors of mapped files.
    files: Vec<i32>,
    /// Those of them that stay open.
    kept_files: Vec<i32>,
    may_unshare_time: bool,
}

impl Restore {
    /// Gives a skeleton the image's address space. It is traced by the calling thread and stopped at its exec event, and each of the
    /// image's files is open in it, under the number in `files` (-1 for [memory](crate::MappedFile::memory) that is to be made anew).
    ///
    /// # Errors
    /// After any of them the skeleton is of no use any more.
    pub fn begin(leader: ThreadId, image: Image, files: &[i32]) -> Result<Self, Error> {
        if files.len() != image.files.len() {
            return Err(Error::Malformed("count of descriptors"));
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
            may_unshare_time: false,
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

    /// Has the skeleton make a system call; a negative result is a negated errno. Memory for arguments is at [`Restore::scratch`].
    ///
    /// # Errors
    /// If the skeleton has ended.
    pub fn call(&mut self, number: u64, arguments: [u64; 6]) -> Result<i64, Error> {
        let number = number as i64;
        self.injector.call(&self.caller, Call { number, arguments })
    }

    /// A descriptor of a mapped file stays open: to close it would drop the process's record locks on the file.
    pub fn keep_file(&mut self, number: i32) {
        self.kept_files.push(number);
    }

    /// Address of [`SCRATCH_BYTES`] in the skeleton that the caller may write and name in arguments.
    pub fn scratch(&self) -> u64 {
        self.layout.data()
    }

    /// The image, of which [`Restore::finish`] restores everything but the mappings.
    pub fn image_mut(&mut self) -> &mut Image {
        &mut self.image
    }

    /// What writes pages into the process.
    pub fn filler(&self) -> Filler {
        Filler {
            tid: self.leader.outer,
        }
    }

    fn write(&self, address: u64, bytes: &[u8], step: &str) -> Result<(), Error> {
        process_memory::write(self.leader.outer, address, bytes).step(step)
    }
}

/// Bytes of [`Restore::scratch`].
pub const SCRATCH_BYTES: u64 = 64 << 10;

/// Lets a process leave the `execve` in which it is stopped, but not begin to run its program.
pub(crate) fn leave_exec(tid: i32) -> Result<(), Error> {
    ptrace::set_blocked(tid, crate::injector::ALL_BUT_TRAP).step("blocking signals")?;
    loop {
        // Any other stop cancels the request.
        ptrace::interrupt(tid).step("interrupting the new process")?;
        ptrace::resume(tid, Resume::Run, 0).step("continuing the new process")?;
        let status = ptrace::wait(tid).step("waiting for the new process")?;
        if !libc::WIFSTOPPED(status) {
            return Err(Error::Ended { tid, status });
        }
        if status >> 16 == ptrace::EVENT_STOP {
            return Ok(());
        }
    }
}

/// Writes pages into a process that is being made.
#[derive(Debug, Clone, Copy)]
pub struct Filler {
    tid: i32,
}

impl Filler {
    /// Writes what is within some spans, which are ascending, of a piece that was read while the process still ran: those that it had in the end
    /// ([`Image::present`]).
    ///
    /// # Errors
    /// As [`Filler::fill`].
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

    /// Writes a piece that [`crate::Pages`] has read.
    ///
    /// # Errors
    /// If it is damaged, or names memory that the image does not have.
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
        // The program itself may not write some of them: here it is done as debuggers do.
        let memory = File::options()
            .write(true)
            .open(format!("/proc/{}/mem", self.tid))?;
        let mut at = 0;
        for span in spans {
            let end = at + span.length() as usize;
            memory.write_all_at(&bytes[at..end], span.start)?;
            at = end;
        }
        Ok(())
    }
}
