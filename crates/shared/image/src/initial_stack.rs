//! Edits the arguments and the environment of a process that is stopped at its ptrace exec event.
//!
//! Its stack then holds `argc`, `argv`, `envp` and the auxiliary vector, and above them the strings. The vectors move down,
//! and new strings go into the gap. `/proc/PID/cmdline` and `environ` keep showing the original strings.

use std::io;

use afield_linux::arch::{Registers, page_bytes};
use afield_linux::{Pid, memory, ptrace};

const WORD_BYTES: usize = size_of::<u64>();

/// Limit on the size of the vectors, above the kernel's own for arguments and environment.
const VECTOR_BYTES_MAX: usize = 8 << 20;

/// The space below the initial stack pointer that the kernel has already mapped, at least.
pub(crate) const GROWTH_BYTES_MAX: usize = 64 << 10;

/// An element of `argv` or `envp`.
#[derive(Debug)]
pub enum Entry {
    /// The address of a string that the kernel has put on the stack.
    Original(u64),
    /// A string to add, without its terminator.
    New(Vec<u8>),
}

/// A copy of a new program's vectors.
#[derive(Debug)]
pub struct InitialStack {
    /// `argv`, without its terminator.
    pub arguments: Vec<Entry>,
    /// `envp`, without its terminator.
    pub environment: Vec<Entry>,
    pub(crate) auxiliary: Vec<u64>,
    pid: Pid,
    registers: Registers,
    /// The address above the vectors.
    end: u64,
}

impl InitialStack {
    /// Reads the vectors of a tracee of the calling thread.
    ///
    /// # Errors
    /// If the process has been killed, or runs a program for another architecture.
    pub fn read(pid: Pid) -> io::Result<Self> {
        let registers = ptrace::registers(pid)?;
        if !registers.is_native() {
            return Err(io::ErrorKind::Unsupported.into());
        }

        let (start, mut words) = (registers.stack_pointer(), Vec::new());
        while words.len() * WORD_BYTES < VECTOR_BYTES_MAX {
            let address = start + (words.len() * WORD_BYTES) as u64;
            let mut page = vec![0; (page_bytes() - address % page_bytes()) as usize];
            memory::read(pid, address, &mut page)?;
            words.extend(
                page.as_chunks::<WORD_BYTES>()
                    .0
                    .iter()
                    .copied()
                    .map(u64::from_ne_bytes),
            );

            if let Some([arguments, environment, auxiliary]) = split(&words) {
                let entries = |addresses: &[u64]| addresses.iter().copied().map(Entry::Original).collect();
                let count = 3 + arguments.len() + environment.len() + auxiliary.len();
                return Ok(Self {
                    arguments: entries(arguments),
                    environment: entries(environment),
                    auxiliary: auxiliary.to_vec(),
                    pid,
                    registers,
                    end: start + (count * WORD_BYTES) as u64,
                });
            }
        }
        Err(io::ErrorKind::InvalidData.into())
    }

    /// Replaces the process's vectors.
    ///
    /// # Errors
    /// If the process has been killed, or the additions do not fit. It is then unchanged.
    pub fn write(self) -> io::Result<()> {
        let entries = || self.arguments.iter().chain(&self.environment);
        let text_bytes = |entry: &Entry| match entry {
            Entry::Original(_) => 0,
            Entry::New(text) => text.len() + 1,
        };
        let vector_bytes = (3 + entries().count() + self.auxiliary.len()) * WORD_BYTES;
        let bytes = vector_bytes + entries().map(text_bytes).sum::<usize>();
        let start = self.end.saturating_sub(bytes as u64) & !15;
        if self.registers.stack_pointer().saturating_sub(start) > GROWTH_BYTES_MAX as u64 {
            return Err(io::ErrorKind::ArgumentListTooLong.into());
        }

        let (mut words, mut texts) = (vec![self.arguments.len() as u64], Vec::new());
        for vector in [&self.arguments, &self.environment] {
            for entry in vector {
                match entry {
                    Entry::Original(address) => words.push(*address),
                    Entry::New(text) => {
                        words.push(start + (vector_bytes + texts.len()) as u64);
                        texts.extend(text.iter().chain(&[0]));
                    }
                }
            }
            words.push(0);
        }
        words.extend(&self.auxiliary);

        let image: Vec<u8> = words
            .into_iter()
            .flat_map(u64::to_ne_bytes)
            .chain(texts)
            .collect();
        memory::write(self.pid, start, &image)?;
        ptrace::set_registers(self.pid, &self.registers.with_stack_pointer(start))
    }
}

/// Returns `argv`, `envp` and the auxiliary vector, of which only the last has its terminator, if `words` holds them all.
fn split(words: &[u64]) -> Option<[&[u64]; 3]> {
    let (&count, rest) = words.split_first()?;
    let (arguments, rest) = rest.split_at_checked(count as usize)?;
    let rest = rest.get(1..)?;
    let (environment, rest) = rest.split_at(rest.iter().position(|&word| word == 0)?);
    let rest = rest.get(1..)?;
    let pairs = rest.as_chunks().0.iter().position(|[key, _]| *key == 0)? + 1;
    Some([arguments, environment, &rest[..2 * pairs]])
}
