//! What can go wrong, in words for the user who moves a process.

use std::io;

use afield_abi::state::Row;
use afield_abi::state::memory::KERNEL_MEMORY;

/// Why a process cannot be moved, although nothing has failed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    /// It has state that the state table refuses.
    #[error("{0}")]
    State(String),
    /// The caller may not trace it.
    #[error("it cannot be stopped: {why}")]
    NotAllowed { why: &'static str },
    /// Threads whose ids the program has noted where nobody can correct them.
    #[error(
        "its threads must keep their ids (as in Go programs), which requires a capability that you lack \
         (cap_checkpoint_restore)"
    )]
    ThreadIds,
    /// A thread runs code of another kind.
    #[error("it runs 32-bit code")]
    NotNative,
    /// It has memory that belongs to something in its kernel.
    #[error("{}", KERNEL_MEMORY.refusal(.what))]
    KernelMemory { what: &'static str },
    /// It shares memory by an identifier that others may attach to.
    #[error("{}", afield_abi::state::shared::SYSTEM_V.refusal(format_args!("shared memory segment {id}")))]
    SharedSegment { id: u64 },
    /// A thread uses registers that the target's processor has not.
    #[error("the target's processor lacks part {part} of the extended registers, which a thread uses")]
    ExtendedState { part: u8 },
    /// The functions of the former kernel's vDSO cannot be led to the target's.
    #[error("its vDSO is damaged or has an unknown layout")]
    Vdso,
}

impl Refusal {
    /// The refusal of a row of the state table.
    pub(crate) fn state(row: Row, detail: impl std::fmt::Display) -> Error {
        Self::State(row.refusal(detail)).into()
    }
}

/// An error of this crate.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The process cannot be moved, and continues where it is.
    #[error(transparent)]
    Refused(#[from] Refusal),
    /// A thread has ended meanwhile; its wait status.
    #[error("thread {tid} has ended (wait status {status:#x})")]
    Ended { tid: i32, status: i32 },
    /// A thread has stopped where it should not.
    #[error("thread {tid} stopped with signal {signal} during an injected system call")]
    Signalled { tid: i32, signal: i32 },
    /// The kernel refused something.
    #[error("{step}: {source}")]
    Kernel { step: String, source: io::Error },
    /// An image that no capture makes, or another version's.
    #[error("invalid or unsupported process image: {0}")]
    Malformed(&'static str),
}

/// Names the step that an I/O error belongs to.
pub(crate) trait Step<T> {
    fn step(self, step: &str) -> Result<T, Error>;
}

impl<T> Step<T> for io::Result<T> {
    fn step(self, step: &str) -> Result<T, Error> {
        self.map_err(|source| Error::Kernel {
            step: step.to_owned(),
            source,
        })
    }
}
