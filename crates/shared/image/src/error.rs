//! Errors from checkpointing or restoring a process. Their messages are written for the user who requested
//! the migration.

use std::io;

use afield_abi::state::Row;
use afield_abi::state::memory::{KERNEL_MEMORY, NO_VDSO};
use afield_linux::inject;

/// A reason for refusing to migrate a process, such as unsupported state, as opposed to a failure during
/// migration.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Refusal {
    /// The process has kernel state that cannot be migrated; the message says which.
    #[error("{0}")]
    State(String),
    /// The caller is not permitted to trace the process.
    #[error("it cannot be stopped: {why}")]
    NotAllowed { why: &'static str },
    /// The threads need their original IDs, but the user lacks the privilege to choose IDs. New IDs would not
    /// work, because the program stores the old ones where afield cannot patch them.
    #[error(
        "its threads must keep their ids (as in Go programs, or with a C library whose thread layout afield does not know), \
         which requires a capability that you lack (cap_checkpoint_restore)"
    )]
    ThreadIds,
    /// Likewise, because the owners of its locks cannot be corrected.
    #[error(
        "its threads must keep their ids, because afield does not know the layout of the locks in {library:?}; \
         use a newer afield, or the capability cap_checkpoint_restore"
    )]
    LockLayout { library: std::path::PathBuf },
    /// The dynamic linker's buffer for registers may be too small for the target's CPU, and cannot be enlarged.
    #[error(
        "its dynamic linker saves registers in a way that afield does not know, and the target's CPU has more of them; \
         choose a machine with the same kind of CPU"
    )]
    DynamicLinker,
    /// A thread runs 32-bit code.
    #[error("it runs 32-bit code")]
    NotNative,
    /// The process has a mapping that cannot be recreated on another machine, such as one of a device or
    /// kernel object.
    #[error("{}", KERNEL_MEMORY.refusal(.what))]
    KernelMemory { what: &'static str },
    /// The process cannot migrate because it has a System V shared memory segment attached. Other processes
    /// may attach the same segment.
    #[error("{}", afield_abi::state::shared::SYSTEM_V.refusal(format_args!("shared memory segment {id}")))]
    SharedSegment { id: u64 },
    /// A thread uses registers that the target's CPU lacks.
    #[error("the target's processor lacks part {part} of the extended registers, which a thread uses")]
    ExtendedState { part: u8 },
    /// The source kernel's vDSO functions cannot be redirected to the target's.
    #[error("its vDSO is damaged or has an unknown layout")]
    Vdso,
    /// A thread is inside a vDSO function and could not be single-stepped out. The move can be retried once
    /// the process has run again.
    #[error("a thread is inside a vDSO function")]
    InVdso,
    #[error("it has chosen an SELinux label for new files; try again when it has created them")]
    ChosenLabel,
    /// A signal handler may return into vDSO code that would not work on another machine.
    #[error(
        "a signal handler appears to have interrupted a clock read in the vDSO; try again after the program has made progress"
    )]
    InterruptedVdso,
    /// A thread is in `restart_syscall`, which would fail with `EINTR` in a restored process.
    #[error(
        "its thread {thread} is in a timed wait that cannot be identified, because a stop has interrupted it; try again when the wait has ended"
    )]
    UnknownWait { thread: afield_linux::Pid },
}

impl Refusal {
    /// Builds the error that refuses a move because of unsupported kernel state. `row` describes the kind of
    /// state, and `detail` adds specifics to the message.
    pub(crate) fn state(row: Row, detail: impl std::fmt::Display) -> Error {
        Self::State(row.refusal(detail)).into()
    }
}

/// An error while capturing or restoring a process.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The process has state or restrictions that rule out this migration. It continues on its current
    /// machine.
    #[error(transparent)]
    Refused(#[from] Refusal),
    /// A thread exited or was signalled while its process was being captured or restored.
    #[error(transparent)]
    Thread(inject::Error),
    /// A system call failed during a checkpoint or restore. `step` describes what was being done.
    #[error("{step}: {source}")]
    Kernel { step: String, source: io::Error },
    /// The image is invalid or has another format version.
    #[error("invalid or unsupported process image: {0}")]
    Malformed(&'static str),
}

impl From<inject::Error> for Error {
    fn from(error: inject::Error) -> Self {
        match error {
            inject::Error::NoVdso => Refusal::state(NO_VDSO, ""),
            inject::Error::Kernel { step, source } => Self::Kernel { step, source },
            other => Self::Thread(other),
        }
    }
}

impl Error {
    /// Returns whether retrying the failed capture may succeed after the process has run for a moment.
    pub fn is_temporary(&self) -> bool {
        matches!(
            self,
            Self::Refused(
                Refusal::InVdso
                    | Refusal::ChosenLabel
                    | Refusal::InterruptedVdso
                    | Refusal::UnknownWait { .. }
            )
        )
    }
}

/// Adds context to an I/O error: the name of the capture or restore step that failed.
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
