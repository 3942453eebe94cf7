//! Checkpoints a process into an image and restores it.
//!
//! This crate never classifies descriptors, or knows about links, guests or deputies.
//!
//! An image covers the user mode of a process: threads, memory, and the related kernel state. The caller
//! handles descriptors, the working directory, the parent process and groups.
//!
//! The thread that traces the process does all of this from outside, through ptrace(2) and `/proc`, without
//! privilege.
//!
//! * Source: [`capture()`] returns an [`Image`] of a process whose threads are all stopped, and leaves them
//!   as they were. [`Pages`] then reads the memory contents to transfer.
//! * Home: [`StoppedProcess`] stops an untraced process, and [`replace()`] makes it execute the deputy
//!   program.
//! * Target: [`Restore`] rebuilds the captured process inside one that is stopped right after `execve`.
//!
//! # Differences from Linux
//!
//! After a move, `/proc/PID/maps` shows the original vDSO as anonymous memory. If the agent dies during a
//! capture at home, the process may keep a scratch mapping and close-on-exec sockets, and a call such as
//! `epoll_wait` may fail with `EINTR`. It survives only if the kernel lets debuggers write to code, as it
//! does by default.
//!
//! A process that has called `PR_SET_MDWE` at home cannot return there with executable memory that is
//! writable or shared. With code from an earlier move, home's kernel must also allow forced writes to
//! `/proc/PID/mem`, as it does by default.
//!
//! Under Yama, when afield first reaches a descendant, one of its ancestors is stopped for a moment. An
//! ancestor that reads `SIGCHLD` from a signalfd sees an extra one.
//!
//! A process can leave home if it has no more seccomp filters than the agent. The kernel shows only their
//! number, so afield assumes that they are those of a container around both.
//!
//! These conditions also prevent a move:
//!
//! | route | reason |
//! |---|---|
//! | to home | A thread that would get another id awaits a robust mutex in shared memory, or holds a lock there whose owner cannot be corrected. The move waits for that. |
//! | all | A stop has interrupted a timed wait, and neither its code nor its arguments identify the call. The move waits for it to end. |
//! | all | It has called `PR_SET_MDWE`, and the target is older than Linux 6.3 or cannot restore its code under that rule. |
//!
//! On x86-64, these rules apply to a target with other registers:
//!
//! | the target | the move |
//! |---|---|
//! | has more registers | is refused if a signal stack is smaller than the target's `Cpu::signal_stack_bytes_min`, or the dynamic linker is not recognized |
//! | saves registers in another layout | may wait for a signal handler to return; with Go, musl or generated code, a finished one can seem to be running |
//!
//! Such a move can damage a program that has stored the size of the `XSAVE` area, or a thread that has used AVX-512 and
//! is binding a symbol. It can also damage a running signal handler that has switched to another coroutine, or lies
//! deeper than 8 MiB in its thread's stack or 256 KiB in another. On Arm, a handler that is suspended in another
//! coroutine can crash at its return after several moves.
//!
//! A process cannot leave home if it may share memory with one that may not be inspected. It cannot return while its
//! deputy is being traced, or if home's kernel denies a step such as executing the program. Its threads must keep their
//! ids if its glibc's threads or locks have an unknown layout.

pub mod affinity;
mod arch;
mod capture;
mod checks;
pub mod chunks;
mod clocks;
mod compatibility;
mod cpu_clocks;
mod credentials;
mod error;
mod exit_watch;
mod hold;
mod ids;
mod image;
pub mod initial_stack;
mod lock_layout;
mod mapped_locks;
mod maps;
mod memory_file;
pub mod monitor;
mod native;
mod numa;
mod origin;
mod page_buffer;
mod pages;
mod procfs;
pub mod python;
mod removed;
mod replace;
mod restore;
mod reuse;
mod search;
mod settings;
mod swap;
pub mod sys;
mod system_v;
mod throttle;
mod tracking;
pub mod transfers;
mod waits;
pub mod yama;

pub use afield_linux::inject::Injection;
pub use afield_linux::memory::Span;
pub use arch::{ExtendedState, IllegalInstruction, hide_features, local_cpu, local_cpu_model};
pub use capture::{capture, capture_signal_frames};
pub use clocks::Clocks;
pub use compatibility::CpuMismatch;
pub use credentials::{Credentials, Privileges};
pub use error::{Error, Refusal};
pub use exit_watch::ExitWatch;
pub use hold::StoppedProcess;
pub use ids::{find_ids, has_patchable_tids};
pub use image::{Disposition, Image, Memory, Signal, Thread, ThreadId, Timer, Wait};
pub use mapped_locks::{MappedLocks, RobustMutex};
pub use maps::{Content, MappedFile, Mapping, flags};
pub use memory_file::open_memory_file;
pub use native::check_confinement;
pub use numa::MemoryPolicy;
pub use origin::Origin;
pub use page_buffer::PageBuffer;
pub use pages::Pages;
pub use removed::COPY_PREFIX;
pub use replace::{ExecArguments, replace};
pub use restore::{Binding, Filler, Restore, SCRATCH_BYTES, SKELETON, Template};
pub use search::{Stacks, find_words};
pub use settings::{NodePriorities, OwnPriorities};
pub use swap::Swap;

pub use system_v::{IpcKind, IpcObject};
pub use throttle::Throttle;
pub use tracking::Tracking;
pub use waits::SleepSamples;
